//! The archive of an ended run: written to a staging directory, synced, verified, then renamed into
//! place.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use dagmar_api::{RunLog, RunLogEntries};
use dagmar_common::envelope::{self, EnvelopeKind};
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::Graph;
use dagmar_common::ids::RunId;
use dagmar_common::limits::ARCHIVE_SEGMENTS_MAX;
use dagmar_common::record::archive_format::{
    ArchiveDecodeError, ArchiveManifest, SegmentInfo, SegmentWriter, open_manifest, read_segment,
    seal_manifest, verify_segment,
};
use dagmar_common::record::{FrameFolder, RunLogEntry, RunSummary};
use dagmar_common::step_metrics::ReadAttemptLog;
use dagmar_integrations::sinks::{BlobLocator, EndedRun};
use dagmar_storage::{files, prerelease};

use super::{RunHistory, deletion_hint};
use crate::logs::{LogReader, read_attempt};

/// The directory of the log segments in an archive.
const LOGS_DIR: &str = "logs";

const GRAPH_VERSION: u16 = 1;
/// The name of the manifest in the directory of a generation.
pub const MANIFEST_FILE: &str = "manifest";

/// Data in an archive besides the run log.
#[derive(Debug)]
pub struct ArchiveExtras<'a> {
    /// Name of the pipeline, or its file.
    pub pipeline: &'a str,
    /// Directory of the log segments, which are hard-linked into the archive; None if the run's
    /// output is kept elsewhere.
    pub logs: Option<&'a Path>,
}

/// Writes one generation of a run. When this returns, the archive is complete and verified, or
/// absent.
///
/// An existing archive is kept: an earlier owner wrote it and died before removing the live
/// directory.
pub fn write(
    history: &RunHistory,
    run_log: RunLog,
    extras: ArchiveExtras<'_>,
) -> Result<ArchiveManifest, Error> {
    let generation = run_log.record.generation;
    let run_directory = history.run_directory(&run_log.record.run_id)?;
    let target = run_directory.join(generation.to_string());
    if target.exists() {
        match Archive::open_verified(&target).map(|archive| archive.manifest) {
            // Damaged since it was written; the live directory still has everything to write it
            // again.
            Err(error) if error.code == Code::Damaged => move_damaged(&target)?,
            existing => return existing,
        }
    }
    let staging = run_directory.join(format!(".{generation}.new"));
    if staging.exists() {
        fs::remove_dir_all(&staging).map_err(|e| Error::storage("remove", &staging, &e))?;
    }
    let segments = staging.join("segments");
    files::create_dir_all(&segments)?;

    let graph = envelope::seal(EnvelopeKind::Graph, GRAPH_VERSION, &run_log.graph);
    files::write_new(&staging.join("graph"), &graph)?;
    let names = write_segments(&segments, run_log.entries)?;
    let logs =
        extras.logs.map_or(Ok(Vec::new()), |logs| link_logs(logs, &staging.join(LOGS_DIR)))?;
    let manifest = ArchiveManifest {
        record: run_log.record,
        pipeline: extras.pipeline.to_owned(),
        segments: names,
        logs,
        binary_version: env!("CARGO_PKG_VERSION").to_owned(),
    };
    let sealed = seal_manifest(&manifest);
    files::write_new(&staging.join(MANIFEST_FILE), &sealed)?;
    let names = manifest.segments.iter().map(|name| segments.join(name.digest.to_string()));
    let mut written: Vec<PathBuf> = names.collect();
    written.extend([staging.join("graph"), staging.join(MANIFEST_FILE), segments, staging.clone()]);
    files::sync_all(&written)?;

    Archive::open_verified(&staging)?;
    fs::rename(&staging, &target).map_err(|error| Error::storage("create", &target, &error))?;
    files::sync_all(&[run_directory, history.runs_dir()])?;
    Ok(manifest)
}

/// Renames a damaged archive instead of deleting it, so that it can be examined.
fn move_damaged(target: &Path) -> Result<(), Error> {
    let mut names = (0..).map(|number| target.with_extension(format!("damaged-{number}")));
    let unused = names.find(|name| !name.exists());
    let renamed = unused.map_or(Ok(()), |name| fs::rename(target, name));
    renamed.map_err(|error| Error::storage("rename", target, &error))
}

/// Writes entries as segments, equal frames folded into one; holds one segment in memory.
fn write_segments(dir: &Path, entries: RunLogEntries) -> Result<Vec<SegmentInfo>, Error> {
    let (mut folder, mut folded) = (FrameFolder::default(), Vec::new());
    let (mut writer, mut names) = (SegmentWriter::default(), Vec::new());
    let mut write_segment = |full: Option<(SegmentInfo, Vec<u8>)>| -> Result<(), Error> {
        let Some((name, bytes)) = full else { return Ok(()) };
        let path = dir.join(name.digest.to_string());
        // Segments are named by their hash, so an existing file has the same content.
        if !path.exists() {
            files::write_new(&path, &bytes)?;
        }
        names.push(name);
        if names.len() > ARCHIVE_SEGMENTS_MAX {
            let limit = ARCHIVE_SEGMENTS_MAX;
            return Err(Error::new(
                Code::Storage,
                format!("the run is too large to archive: more than {limit} segments"),
            ));
        }
        Ok(())
    };
    for entry in entries {
        folder.push(entry?, &mut folded);
        for entry in folded.drain(..) {
            write_segment(writer.push(&entry))?;
        }
    }
    folder.finish(&mut folded);
    for entry in folded {
        write_segment(writer.push(&entry))?;
    }
    write_segment(writer.finish())?;
    Ok(names)
}

/// Hard-links all files of `from` into `to` and returns their names.
fn link_logs(from: &Path, to: &Path) -> Result<Vec<String>, Error> {
    let mut names = Vec::new();
    if !from.is_dir() {
        return Ok(names);
    }
    files::create_dir_all(to)?;
    let entries = fs::read_dir(from).map_err(|error| Error::storage("read", from, &error))?;
    for entry in entries {
        let entry = entry.map_err(|error| Error::storage("read", from, &error))?;
        let (source, name) = (entry.path(), entry.file_name());
        if !source.is_file() {
            continue;
        }
        let target = to.join(&name);
        // Other file systems, and some without links, need a copy.
        let linked =
            fs::hard_link(&source, &target).or_else(|_| fs::copy(&source, &target).map(|_| ()));
        linked
            .and_then(|()| fs::File::open(&target)?.sync_all())
            .map_err(|error| Error::storage("archive", &source, &error))?;
        names.push(name.to_string_lossy().into_owned());
    }
    names.sort();
    files::sync(to)?;
    Ok(names)
}

/// The generations of a run that are archived in its directory, in order.
fn generations(run_directory: &Path) -> Result<Vec<u32>, Error> {
    let entries = match fs::read_dir(run_directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(Error::storage("read", run_directory, &error)),
    };
    let names = entries.flatten().map(|entry| entry.file_name());
    let mut numbers: Vec<u32> = names.filter_map(|name| name.to_str()?.parse().ok()).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

/// A readable archive. Every byte is verified before use.
#[derive(Clone, Debug)]
pub struct Archive {
    dir: PathBuf,
    pub manifest: ArchiveManifest,
    /// The contents of an archive that exists only in memory.
    draft: Option<Arc<Draft>>,
}

#[derive(Debug)]
struct Draft {
    graph: Bytes,
    entries: Vec<RunLogEntry>,
}

impl Archive {
    /// An in-memory archive of a run as it is now. Retry plans treat unfinished steps as cancelled.
    pub fn draft(history: &RunHistory, run_log: RunLog) -> Result<Archive, Error> {
        let (mut folder, mut entries) = (FrameFolder::default(), Vec::new());
        for entry in run_log.entries {
            folder.push(entry?, &mut entries);
        }
        folder.finish(&mut entries);
        let record = run_log.record;
        let dir =
            history.runs_dir().join(record.run_id.as_str()).join(record.generation.to_string());
        let (pipeline, segments, logs, binary_version) = Default::default();
        let manifest = ArchiveManifest { record, pipeline, segments, logs, binary_version };
        let draft = Some(Arc::new(Draft { graph: run_log.graph, entries }));
        Ok(Archive { dir, manifest, draft })
    }

    /// Opens the newest generation of a run; None if the run has no archive.
    pub fn newest(history: &RunHistory, run: &RunId) -> Result<Option<Archive>, Error> {
        let run_directory = history.run_directory(run)?;
        match generations(&run_directory)?.last() {
            Some(newest) => Archive::open_at(run_directory.join(newest.to_string())).map(Some),
            None => Ok(None),
        }
    }

    /// Opens all generations of a run, newest first.
    pub fn all_generations(history: &RunHistory, run: &RunId) -> Result<Vec<Archive>, Error> {
        let Some(newest) = Archive::newest(history, run)? else { return Ok(Vec::new()) };
        let earlier = newest.earlier_generations()?;
        Ok([vec![newest], earlier].concat())
    }

    /// Opens the earlier generations of the run, newest first.
    pub fn earlier_generations(&self) -> Result<Vec<Archive>, Error> {
        let Some(run_directory) = self.dir.parent() else { return Ok(Vec::new()) };
        let earlier = generations(run_directory)?.into_iter().rev();
        let earlier = earlier.filter(|generation| *generation < self.manifest.record.generation);
        earlier
            .map(|generation| Archive::open_at(run_directory.join(generation.to_string())))
            .collect()
    }

    /// Opens an archive that was copied to `dir`, every byte verified.
    pub fn open_verified(dir: &Path) -> Result<Archive, Error> {
        let archive = Archive::open_at(dir.to_owned())?;
        archive.verify().map(|()| archive)
    }

    fn open_at(dir: PathBuf) -> Result<Archive, Error> {
        let path = dir.join(MANIFEST_FILE);
        let bytes = fs::read(&path).map_err(|error| Error::storage("read", &path, &error))?;
        let manifest = open_manifest(&bytes).map_err(|error| damaged(&path, &error))?;
        Ok(Archive { dir, manifest, draft: None })
    }

    pub fn logs(&self) -> PathBuf {
        self.dir.join(LOGS_DIR)
    }

    pub fn summary(&self) -> RunSummary {
        RunSummary::of(&self.manifest.record, &self.manifest.pipeline)
    }

    /// The run as sinks read it.
    pub fn for_sinks<'a>(
        &'a self,
        locate_blob: &'a BlobLocator,
        logs: &'a dyn LogReader,
    ) -> Result<EndedRun<'a>, Error> {
        let ArchiveManifest { record, pipeline, .. } = &self.manifest;
        let code = &record.context.code_identities[..];
        let (graph, entries) = (self.graph()?, Box::new(|| self.entries()));
        let read_log: Box<ReadAttemptLog<'a>> =
            Box::new(move |attempt, visit| read_attempt(logs, attempt, visit));
        Ok(EndedRun { record, pipeline, code, graph, entries, locate_blob, read_log })
    }

    /// Hard-links the log segments into the directory of a later generation, whose worker numbers
    /// its own segments after them.
    pub fn link_logs_into(&self, directory: &Path) -> Result<(), Error> {
        link_logs(&self.logs(), directory).map(|_| ())
    }

    pub fn graph(&self) -> Result<Bytes, Error> {
        if let Some(draft) = &self.draft {
            return Ok(draft.graph.clone());
        }
        let path = self.dir.join("graph");
        let bytes = fs::read(&path).map_err(|error| Error::storage("read", &path, &error))?;
        let opened = envelope::open(EnvelopeKind::Graph, GRAPH_VERSION, &bytes);
        let (_, graph) = opened.map_err(|error| damaged(&path, &error.into()))?;
        let actual = Graph::hash(graph);
        let expected = self.manifest.record.graph;
        if actual != expected {
            return Err(damaged(
                &path,
                &ArchiveDecodeError::DigestMismatch { expected, found: actual },
            ));
        }
        Ok(Bytes::copy_from_slice(graph))
    }

    /// Streams all entries; holds one segment in memory.
    pub fn entries(&self) -> RunLogEntries {
        if let Some(draft) = self.draft.clone() {
            return Box::new((0..draft.entries.len()).map(move |at| Ok(draft.entries[at].clone())));
        }
        let (archive, names) = (self.clone(), self.manifest.segments.clone());
        Box::new(names.into_iter().flat_map(move |name| match archive.segment(&name) {
            Ok(entries) => entries.into_iter().map(Ok).collect::<Vec<_>>(),
            Err(error) => vec![Err(error)],
        }))
    }

    pub fn run_log(&self) -> Result<RunLog, Error> {
        Ok(RunLog {
            record: self.manifest.record.clone(),
            graph: self.graph()?,
            entries: self.entries(),
        })
    }

    fn segment(&self, name: &SegmentInfo) -> Result<Vec<RunLogEntry>, Error> {
        let (path, bytes) = self.segment_bytes(name)?;
        let mut entries = Vec::new();
        let read = read_segment(name, &bytes, &mut |entry| {
            entries.push(entry);
            Ok::<(), ArchiveDecodeError>(())
        });
        read.map_err(|error| damaged(&path, &error))?;
        Ok(entries)
    }

    fn segment_bytes(&self, name: &SegmentInfo) -> Result<(PathBuf, Vec<u8>), Error> {
        let path = self.dir.join("segments").join(name.digest.to_string());
        match fs::read(&path) {
            Ok(bytes) => Ok((path, bytes)),
            Err(error) => Err(Error::storage("read", &path, &error)),
        }
    }

    pub fn verify_segments(&self) -> Result<(), Error> {
        for name in &self.manifest.segments {
            let (path, bytes) = self.segment_bytes(name)?;
            verify_segment(name, &bytes).map_err(|error| damaged(&path, &error))?;
        }
        Ok(())
    }

    /// Verifies every file of the archive.
    pub fn verify(&self) -> Result<(), Error> {
        self.graph()?;
        self.verify_segments()?;
        match self.manifest.logs.iter().find(|name| !self.logs().join(name).is_file()) {
            None => Ok(()),
            Some(name) => {
                let path = self.logs().join(name);
                Err(Error::new(Code::Damaged, format!("{} not found", path.display())))
            }
        }
    }
}

fn damaged(path: &Path, error: &ArchiveDecodeError) -> Error {
    let code = match error {
        ArchiveDecodeError::Envelope(envelope::EnvelopeError::UnsupportedVersion { .. }) => {
            Code::Newer
        }
        ArchiveDecodeError::Envelope(envelope::EnvelopeError::Prerelease) => {
            return prerelease::error("the archived run").at(path.display().to_string());
        }
        _ => Code::Damaged,
    };
    let error = Error::new(code, format!("{} {error}", path.display()));
    // The run's directory is the parent of the generation's.
    let is_generation = |ancestor: &&Path| {
        ancestor.file_name().and_then(|name| name.to_str()?.parse::<u32>().ok()).is_some()
    };
    let run_directory = path.ancestors().find(is_generation).and_then(Path::parent);
    match (code, run_directory) {
        (Code::Newer, _) => error
            .with_detail(
                "the archive was written by a newer version of dagmar and was left unchanged",
            )
            .with_help("use the version that wrote it, or a newer one"),
        (_, Some(run_directory)) => error
            .with_detail("this run is ignored; other runs are not affected")
            .with_help(format!("restore {} from a backup", run_directory.display()))
            .with_help(deletion_hint(run_directory)),
        (_, None) => error,
    }
}

#[cfg(test)]
mod tests;
