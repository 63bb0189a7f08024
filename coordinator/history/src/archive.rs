//! The archive of an ended run: a manifest, the graph, and the run log in segments.
//!
//! In a project it is a directory, which is staged, synced, verified, then renamed into place. On a
//! cluster the same files are packed into a history segment.
//!
//! Each generation of a run (the first execution, and one more for each retry) has its own archive,
//! `runs/RUN/GENERATION/`. Its `segments/` hold the records of the steps, and its `logs/` what the
//! steps printed.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use dagmar_api::{RunLog, RunLogEntries, StoredRunLog};
use dagmar_run_log::archive_format::{
    ArchiveDecodeError, ArchiveManifest, SegmentInfo, SegmentWriter, open_manifest, read_segment,
    seal_manifest, verify_segment,
};
use dagmar_run_log::{FrameFolder, RunLogEntry, RunRecord, RunSummary};
use dagmar_storage::files;
use dagmar_types::envelope::{self, EnvelopeKind};
use dagmar_types::error::{Code, Error};
use dagmar_types::footprint;
use dagmar_types::graph::Graph;
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::limits::ARCHIVE_SEGMENTS_MAX;

use crate::store::RunHistory;
use crate::store::directory::{ArchiveDirectory, deletion_hint};
use crate::store::segment::{PackedArchive, PutFile, decode_error};

/// The directory of the log segments in an archive.
const LOGS_DIR: &str = "logs";

const SEGMENTS_DIR: &str = "segments";
const GRAPH_FILE: &str = "graph";

const GRAPH_VERSION: u16 = 2;
/// The name of the manifest in the directory of a generation.
pub const MANIFEST_FILE: &str = "manifest";

/// Writes one generation of a run. When this returns, the archive is complete and verified, or
/// absent.
///
/// The log segments in the directory `logs` are hard-linked into the archive.
///
/// An existing archive is kept: an earlier owner wrote it and died before removing the live
/// directory.
pub fn write(
    history: &ArchiveDirectory,
    run_log: RunLog,
    logs: &Path,
) -> Result<ArchiveManifest, Error> {
    let RunLog {
        record,
        graph,
        entries,
    } = run_log;
    let run = record.run_id.clone();
    install(history, &run, record.generation, |staging, put| {
        // The segments must come before the logs: if the run is being downloaded, its log files
        // arrive only while its entries are read.
        let segments = write_segments(entries, put)?;
        let pipeline = record.context.pipeline().to_owned();
        let mut manifest = new_manifest(record, &pipeline, segments);
        manifest.logs = link_logs(logs, &staging.join(LOGS_DIR))?;
        put_graph_and_manifest(&graph, &manifest, put)?;
        Ok(manifest)
    })
}

/// Copies an archive into a directory, with the same guarantees as [`write`].
pub fn copy_into(history: &ArchiveDirectory, archive: &Archive) -> Result<ArchiveManifest, Error> {
    let record = &archive.manifest.record;
    install(history, &record.run_id, record.generation, |_, put| {
        archive.copy_files(put)
    })
}

/// Creates the directory of a generation atomically. `fill` produces the files in a staging
/// directory.
fn install(
    history: &ArchiveDirectory,
    run: &RunId,
    generation: u32,
    fill: impl FnOnce(&Path, &mut PutFile<'_>) -> Result<ArchiveManifest, Error>,
) -> Result<ArchiveManifest, Error> {
    let run_directory = history.run_directory(run)?;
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
    let manifest = stage(&staging, fill)?;

    // Read the archive back before publishing it: it is about to become the only copy of the run.
    Archive::open_verified(&staging)?;
    fs::rename(&staging, &target).map_err(|error| Error::storage("create", &target, &error))?;
    files::sync_all(&[run_directory, history.runs_dir()])?;
    Ok(manifest)
}

/// Creates the staging directory, lets `fill` produce the files, and makes them durable.
fn stage(
    staging: &Path,
    fill: impl FnOnce(&Path, &mut PutFile<'_>) -> Result<ArchiveManifest, Error>,
) -> Result<ArchiveManifest, Error> {
    // An earlier writer may have crashed and left a partial archive here.
    if staging.exists() {
        fs::remove_dir_all(staging).map_err(|e| Error::storage("remove", staging, &e))?;
    }
    files::create_dir_all(&staging.join(SEGMENTS_DIR))?;
    let mut written = vec![staging.join(SEGMENTS_DIR), staging.to_owned()];
    let manifest = fill(staging, &mut |name, bytes| {
        let path = staging.join(name);
        if let Some(parent) = path.parent().filter(|parent| !parent.exists()) {
            files::create_dir_all(parent)?;
            written.push(parent.to_owned());
        }
        // Segments are named by their hash, so an existing file has the same content.
        if !path.exists() {
            files::write_new(&path, bytes)?;
            written.push(path);
        }
        Ok(())
    })?;
    files::sync_all(&written)?;
    Ok(manifest)
}

/// Renames a damaged archive instead of deleting it, so that it can be examined.
fn move_damaged(target: &Path) -> Result<(), Error> {
    let mut names = (0..).map(|number| target.with_extension(format!("damaged-{number}")));
    if let Some(unused) = names.find(|name| !name.exists()) {
        fs::rename(target, unused).map_err(|error| Error::storage("rename", target, &error))?;
    }
    Ok(())
}

/// Produces the files of an archive that has no log segments.
pub fn encode(
    record: RunRecord,
    graph: &[u8],
    entries: impl Iterator<Item = Result<RunLogEntry, Error>>,
    pipeline: &str,
    put: &mut PutFile<'_>,
) -> Result<ArchiveManifest, Error> {
    let segments = write_segments(entries, put)?;
    let manifest = new_manifest(record, pipeline, segments);
    put_graph_and_manifest(graph, &manifest, put)?;
    Ok(manifest)
}

fn new_manifest(record: RunRecord, pipeline: &str, segments: Vec<SegmentInfo>) -> ArchiveManifest {
    let pipeline = pipeline.to_owned();
    let binary_version = env!("CARGO_PKG_VERSION").to_owned();
    ArchiveManifest {
        record,
        pipeline,
        segments,
        logs: Vec::new(),
        binary_version,
    }
}

fn put_graph_and_manifest(
    graph: &[u8],
    manifest: &ArchiveManifest,
    put: &mut PutFile<'_>,
) -> Result<(), Error> {
    put(
        GRAPH_FILE,
        &envelope::seal(EnvelopeKind::Graph, GRAPH_VERSION, graph),
    )?;
    put(MANIFEST_FILE, &seal_manifest(manifest))
}

/// Whether an archive can have a file at this path. None of these names can be executed or imported.
pub fn is_archive_file(path: &str) -> bool {
    match path.split_once('/') {
        None => path == MANIFEST_FILE || path == GRAPH_FILE,
        Some((SEGMENTS_DIR, name)) => Digest::from_hex(name).is_some(),
        Some((LOGS_DIR, name)) => is_log_segment(name),
        Some(_) => false,
    }
}

fn is_log_segment(name: &str) -> bool {
    name.strip_suffix(".log")
        .is_some_and(|number| number.parse::<u64>().is_ok())
}

fn segment_file(segment: &SegmentInfo) -> String {
    format!("{SEGMENTS_DIR}/{}", segment.digest)
}

/// Writes entries as segments, with only one segment in memory at a time. Frames that repeat, such
/// as equal items of a map, are folded into one entry.
fn write_segments(
    entries: impl Iterator<Item = Result<RunLogEntry, Error>>,
    put: &mut PutFile<'_>,
) -> Result<Vec<SegmentInfo>, Error> {
    let mut folder = FrameFolder::default();
    let mut folded = Vec::new();
    let mut writer = SegmentWriter::default();
    let mut segments = Vec::new();

    for entry in entries {
        folder.push(entry?, &mut folded);
        for entry in folded.drain(..) {
            put_if_complete(writer.push(&entry), &mut segments, put)?;
        }
    }

    folder.finish(&mut folded);
    for entry in folded {
        put_if_complete(writer.push(&entry), &mut segments, put)?;
    }
    put_if_complete(writer.finish(), &mut segments, put)?;
    Ok(segments)
}

/// Stores the segment that a writer has completed, if any, and adds it to `segments`.
fn put_if_complete(
    completed: Option<(SegmentInfo, Vec<u8>)>,
    segments: &mut Vec<SegmentInfo>,
    put: &mut PutFile<'_>,
) -> Result<(), Error> {
    let Some((segment, bytes)) = completed else {
        return Ok(());
    };
    put(&segment_file(&segment), &bytes)?;
    segments.push(segment);
    if segments.len() > ARCHIVE_SEGMENTS_MAX {
        let limit = ARCHIVE_SEGMENTS_MAX;
        return Err(Error::new(
            Code::Storage,
            format!("the run is too large to archive: more than {limit} segments"),
        ));
    }
    Ok(())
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
        let source = entry.path();
        let name = entry.file_name();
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

/// A readable archive. Its manifest, graph and segments are verified when they are decoded.
#[derive(Clone)]
pub struct Archive {
    pub manifest: ArchiveManifest,
    contents: Contents,
    /// The history in which the earlier generations of the run are found.
    history: Option<Arc<dyn RunHistory>>,
}

#[derive(Clone)]
enum Contents {
    Stored(ArchiveFiles),
    Draft {
        graph: Bytes,
        entries: Arc<[RunLogEntry]>,
    },
}

#[derive(Clone)]
enum ArchiveFiles {
    Directory(PathBuf),
    Packed(Arc<PackedArchive>),
}

impl ArchiveFiles {
    fn read(&self, name: &str) -> Result<Vec<u8>, Error> {
        match self {
            ArchiveFiles::Directory(dir) => {
                let path = dir.join(name);
                fs::read(&path).map_err(|error| Error::storage("read", &path, &error))
            }
            ArchiveFiles::Packed(packed) => packed.read(name),
        }
    }

    /// The entries of a segment, or a single error if it cannot be read.
    fn entries_of(&self, segment: &SegmentInfo) -> Vec<Result<RunLogEntry, Error>> {
        let mut entries = Vec::new();
        let read = self.decode(&segment_file(segment), |bytes| {
            read_segment(segment, bytes, &mut |entry| {
                entries.push(Ok(entry));
                Ok(())
            })
        });
        match read {
            Ok(()) => entries,
            Err(error) => vec![Err(error)],
        }
    }

    fn decode<T>(
        &self,
        name: &str,
        decode: impl FnOnce(&[u8]) -> Result<T, ArchiveDecodeError>,
    ) -> Result<T, Error> {
        decode(&self.read(name)?).map_err(|error| match self {
            ArchiveFiles::Directory(dir) => unreadable_file_error(&dir.join(name), &error),
            ArchiveFiles::Packed(packed) => {
                (packed.on_damage)();
                decode_error(&packed.name, &error)
            }
        })
    }
}

impl Archive {
    /// An in-memory archive of a run as it is now. Retry plans treat unfinished steps as cancelled.
    pub fn draft(history: Arc<dyn RunHistory>, run_log: RunLog) -> Result<Archive, Error> {
        let mut folder = FrameFolder::default();
        let mut entries = Vec::new();
        for entry in run_log.entries {
            folder.push(entry?, &mut entries);
        }

        folder.finish(&mut entries);
        let manifest = ArchiveManifest {
            record: run_log.record,
            pipeline: String::new(),
            segments: Vec::new(),
            logs: Vec::new(),
            binary_version: String::new(),
        };
        let contents = Contents::Draft {
            graph: run_log.graph,
            entries: entries.into(),
        };
        Ok(Archive {
            manifest,
            contents,
            history: Some(history),
        })
    }

    /// Opens the newest generation of a run; None if the run has no archive.
    pub fn newest(history: &dyn RunHistory, run: &RunId) -> Result<Option<Archive>, Error> {
        history
            .generations(run)?
            .pop()
            .map(|newest| history.open(run, newest))
            .transpose()
    }

    /// Opens all generations of a run, newest first.
    pub fn all_generations(history: &dyn RunHistory, run: &RunId) -> Result<Vec<Archive>, Error> {
        history
            .generations(run)?
            .into_iter()
            .rev()
            .map(|generation| history.open(run, generation))
            .collect()
    }

    /// Opens the earlier generations of the run, newest first.
    pub fn earlier_generations(&self) -> Result<Vec<Archive>, Error> {
        let Some(history) = &self.history else {
            return Ok(Vec::new());
        };
        let record = &self.manifest.record;
        let generations = history.generations(&record.run_id)?.into_iter().rev();
        let earlier = generations.filter(|generation| *generation < record.generation);
        earlier
            .map(|generation| history.open(&record.run_id, generation))
            .collect()
    }

    /// Opens an archive that was copied to `dir`, and checks at once that it is complete and intact.
    pub fn open_verified(dir: &Path) -> Result<Archive, Error> {
        let archive = Archive::open_at(dir.to_owned())?;
        archive.verify()?;
        Ok(archive)
    }

    pub(crate) fn open_at(dir: PathBuf) -> Result<Archive, Error> {
        Archive::open(ArchiveFiles::Directory(dir))
    }

    pub fn packed(files: PackedArchive) -> Result<Archive, Error> {
        Archive::open(ArchiveFiles::Packed(Arc::new(files)))
    }

    fn open(files: ArchiveFiles) -> Result<Archive, Error> {
        let manifest = files.decode(MANIFEST_FILE, open_manifest)?;
        Ok(Archive {
            manifest,
            contents: Contents::Stored(files),
            history: None,
        })
    }

    pub fn in_history(self, history: Arc<dyn RunHistory>) -> Archive {
        Archive {
            history: Some(history),
            ..self
        }
    }

    /// See [`RunHistory::reserve`].
    pub fn reserve(&self, bytes: u64) -> Result<(), Error> {
        self.history
            .as_ref()
            .map_or(Ok(()), |history| history.reserve(bytes))
    }

    /// The directory of the log segments. The path is empty unless the archive is a directory.
    pub fn logs(&self) -> PathBuf {
        match &self.contents {
            Contents::Stored(ArchiveFiles::Directory(dir)) => dir.join(LOGS_DIR),
            _ => PathBuf::new(),
        }
    }

    /// Passes on every file, unverified, and returns the manifest.
    pub fn copy_files(&self, put: &mut PutFile<'_>) -> Result<ArchiveManifest, Error> {
        let Contents::Stored(files) = &self.contents else {
            return Err(Error::new(
                Code::Internal,
                "a draft of an archive has no files",
            ));
        };

        let ArchiveManifest {
            segments,
            logs,
            record,
            ..
        } = &self.manifest;

        // The names become paths, and an imported manifest is untrusted.
        if !logs.iter().all(|name| is_log_segment(name)) {
            let message = format!("the archive of {} has an invalid file name", record.run_id);
            return Err(Error::new(Code::Damaged, message));
        }
        let logs = logs.iter().map(|name| format!("{LOGS_DIR}/{name}"));
        let rest = [GRAPH_FILE, MANIFEST_FILE].map(str::to_owned);
        for name in logs.chain(segments.iter().map(segment_file)).chain(rest) {
            put(&name, &files.read(&name)?)?;
        }
        Ok(self.manifest.clone())
    }

    pub fn summary(&self) -> RunSummary {
        RunSummary::of(&self.manifest.record, &self.manifest.pipeline)
    }

    /// Hard-links the log segments into the directory of a later generation, whose worker numbers
    /// its own segments after them.
    pub fn link_logs_into(&self, directory: &Path) -> Result<(), Error> {
        link_logs(&self.logs(), directory).map(|_| ())
    }

    pub fn graph(&self) -> Result<Bytes, Error> {
        let files = match &self.contents {
            Contents::Stored(files) => files,
            Contents::Draft { graph, .. } => return Ok(graph.clone()),
        };
        let graph = files.decode(GRAPH_FILE, |bytes| {
            let graph = envelope::open(EnvelopeKind::Graph, GRAPH_VERSION, bytes)?;
            let expected = self.manifest.record.graph;
            let found = Graph::hash(graph);
            if found != expected {
                return Err(ArchiveDecodeError::DigestMismatch { expected, found });
            }
            Ok(Bytes::copy_from_slice(graph))
        })?;
        // Most callers decode it, which can take much more memory than its bytes.
        self.reserve(footprint::of_message(&graph))?;
        Ok(graph)
    }

    /// Streams all entries; holds one segment in memory.
    pub fn entries(&self) -> RunLogEntries {
        let files = match self.contents.clone() {
            Contents::Stored(files) => files,
            Contents::Draft { entries, .. } => {
                return Box::new((0..entries.len()).map(move |at| Ok(entries[at].clone())));
            }
        };
        let segments = self.manifest.segments.clone().into_iter();
        Box::new(segments.flat_map(move |segment| files.entries_of(&segment)))
    }

    pub fn run_log(&self) -> Result<RunLog, Error> {
        Ok(RunLog {
            record: self.manifest.record.clone(),
            graph: self.graph()?,
            entries: self.entries(),
        })
    }

    pub fn verify_segments(&self) -> Result<(), Error> {
        let Contents::Stored(files) = &self.contents else {
            return Ok(());
        };
        for segment in &self.manifest.segments {
            files.decode(&segment_file(segment), |bytes| {
                verify_segment(segment, bytes)
            })?;
        }
        Ok(())
    }

    /// Verifies the graph and the segments of a directory, and checks that its log files exist.
    fn verify(&self) -> Result<(), Error> {
        self.graph()?;
        self.verify_segments()?;
        for name in &self.manifest.logs {
            let path = self.logs().join(name);
            if !path.is_file() {
                let message = format!("{} not found", path.display());
                return Err(Error::new(Code::Damaged, message));
            }
        }
        Ok(())
    }
}

impl StoredRunLog for Archive {
    fn run_log(&self) -> Result<RunLog, Error> {
        Archive::run_log(self)
    }

    fn entries(&self) -> RunLogEntries {
        Archive::entries(self)
    }
}

fn unreadable_file_error(path: &Path, error: &ArchiveDecodeError) -> Error {
    let error = decode_error(&path.display().to_string(), error);

    // The path is below `runs/RUN/GENERATION`, and the generation is a number.
    let is_generation = |ancestor: &&Path| {
        ancestor
            .file_name()
            .and_then(|name| name.to_str()?.parse::<u32>().ok())
            .is_some()
    };

    let run_directory = path.ancestors().find(is_generation).and_then(Path::parent);
    match run_directory {
        Some(run_directory) if error.code == Code::Damaged => error
            .with_detail("this run is ignored; other runs are not affected")
            .with_help(format!("restore {} from a backup", run_directory.display()))
            .with_help(deletion_hint(run_directory)),
        _ => error,
    }
}

#[cfg(test)]
mod tests;
