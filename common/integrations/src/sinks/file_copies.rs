//! Copies an ended run to a directory or a bucket. The layout is that of Magnus and runnable, two
//! workflow tools whose pipelines Dagmar can run.
//!
//! The run log goes to `LOCATION/RUN.json`, and the artifacts and the output of the steps to
//! `LOCATION/RUN/`. This module decides what a copy contains. [`dagmar_storage::mirror`] writes it.

use std::fmt;
use std::fs::File;
use std::io::{BufWriter, Seek as _, Write as _};
use std::path::{Path, PathBuf};

use dagmar_run_log::{AttemptProcess, AttemptRecord};
use dagmar_storage::mirror::{
    BucketLocation, Mirror, MirrorBucket, MirrorDirectory, MirrorEntry, MirrorKind, MirrorOutcome,
    STEP_LOG_SUFFIX,
};
use dagmar_storage::portable_name::NameRules;
use dagmar_storage::tree::{EntryKind, Tree};
use dagmar_storage::{BlobPieces, BlobSource, bucket, files, hash};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::data::display_path;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use dagmar_types::namespace::Namespace;
use dagmar_types::step_path::format_step_path;

use super::{EndedRun, RunSink, linked_files};

/// No run id starts with an underscore, so the default namespace cannot write here.
const NAMESPACES_DIR: &str = "_namespaces";
/// How many paths an error lists.
const LISTED_PATHS_MAX: usize = 5;

/// The rules for the name of a step log, which leave room for its suffix.
const STEP_NAME_RULES: NameRules = NameRules {
    is_forbidden: NameRules::FILE.is_forbidden,
    bytes_max: NameRules::FILE.bytes_max - STEP_LOG_SUFFIX.len(),
};

#[derive(Clone, Debug)]
pub enum CopyLocation {
    Directory(PathBuf),
    Bucket(BucketLocation),
}

impl CopyLocation {
    const FILE_SCHEME: &str = "file://";

    pub fn is_url(text: &str) -> bool {
        bucket::is_url(text) || text.starts_with(Self::FILE_SCHEME)
    }

    /// Parses a URL, or the path of a directory.
    pub fn parse(text: &str) -> Option<CopyLocation> {
        if bucket::is_url(text) {
            return BucketLocation::parse(text).map(CopyLocation::Bucket);
        }
        let path = text.strip_prefix(Self::FILE_SCHEME).unwrap_or(text);
        Some(CopyLocation::Directory(path.into()))
    }

    fn for_namespace(&self, namespace: &Namespace) -> CopyLocation {
        let below = format!("{NAMESPACES_DIR}/{namespace}");
        match self {
            _ if namespace.is_default() => self.clone(),
            CopyLocation::Directory(path) => CopyLocation::Directory(path.join(below)),
            CopyLocation::Bucket(bucket) => CopyLocation::Bucket(bucket.join(&below)),
        }
    }

    fn update(&self, mirror: &Mirror<'_>) -> Result<MirrorOutcome, Error> {
        match self {
            CopyLocation::Directory(path) => {
                mirror.update(&mut MirrorDirectory::open(path, mirror.run_id, mirror.uid)?)
            }
            CopyLocation::Bucket(bucket) => mirror.update(&mut MirrorBucket::open(bucket)?),
        }
    }
}

impl fmt::Display for CopyLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CopyLocation::Directory(path) => f.write_str(&display_path(path)),
            CopyLocation::Bucket(bucket) => write!(f, "{bucket}"),
        }
    }
}

/// A run log store or a catalog in a directory or a bucket.
#[derive(Debug)]
pub struct FileCopies {
    pub(crate) kind: MirrorKind,
    pub(crate) location: CopyLocation,
}

impl RunSink for FileCopies {
    fn deliver(&self, run: &EndedRun<'_>) -> Result<(), Error> {
        let namespace = run.record.context.namespace()?;
        let location = self.location.for_namespace(&namespace);
        let uid = run.uid();
        let temp = files::private_temp_dir()?;
        let artifacts;
        let mut source = CatalogSource {
            run,
            temp: temp.path(),
            logs: SortedMap::new(),
        };
        let mut mirror = Mirror {
            kind: self.kind,
            run_id: run.record.run_id.as_str(),
            uid: &uid,
            generation: run.record.generation,
            entries: SortedMap::new(),
            unreadable: Vec::new(),
            inherited: SortedSet::new(),
            blobs: run,
        };

        let mut log_error = None;
        match self.kind {
            MirrorKind::RunLog => {
                let path = temp.path().join("run-log");
                let entry = local_entry(path, |file, path| run.write_run_log(file, path))?;
                mirror.entries.insert(PathBuf::new(), entry);
            }
            MirrorKind::Catalog => {
                artifacts = run.artifacts()?;
                add_artifacts(&mut mirror, &artifacts, &location)?;
                log_error = add_step_logs(&mut mirror, &mut source, &location)?;
                mirror.blobs = &source;
            }
        }

        let outcome = location.update(&mirror)?;
        if let Some(name) = outcome.other_name {
            run.remarks.borrow_mut().push(format!(
                "the name {} is taken in {location}, so this run is copied to {}",
                mirror.run_id,
                name.display()
            ));
        }
        if !outcome.blocked.is_empty() {
            return Err(blocked_error(mirror.run_id, &location, &outcome.blocked));
        }
        log_error.map_or(Ok(()), Err)
    }
}

fn add_artifacts<'a>(
    mirror: &mut Mirror<'a>,
    artifacts: &'a Tree,
    location: &CopyLocation,
) -> Result<(), Error> {
    if let CopyLocation::Bucket(bucket) = location {
        for (path, content) in linked_files::list(artifacts)? {
            let path = bucket.portable_path(mirror.run_id, mirror.uid, &path);
            mirror.entries.insert(path, MirrorEntry::Stored(content));
        }
        return Ok(());
    }

    for artifact in artifacts.entries() {
        let entry = match &artifact.kind {
            EntryKind::File(content) => MirrorEntry::Stored(content),
            EntryKind::Link(target) => MirrorEntry::Link(target),
            EntryKind::EmptyDir => MirrorEntry::EmptyDir,
        };
        mirror.entries.insert(artifact.path.to_path_buf(), entry);
    }
    Ok(())
}

/// The blobs and step logs of a run. All logs together may not fit into the temporary directory, so
/// each is read once for its hash, and again when its batch is written.
struct CatalogSource<'a, 'run> {
    run: &'a EndedRun<'run>,
    temp: &'a Path,
    logs: SortedMap<Digest, AttemptRecord>,
}

struct StagedLog {
    /// An unnamed temporary file, so closing it frees its space.
    file: File,
    hash: Digest,
    size: u64,
}

impl CatalogSource<'_, '_> {
    fn add_log(&mut self, attempt: &AttemptRecord) -> Result<MirrorEntry<'static>, Error> {
        let StagedLog { hash, size, .. } = self.stage(attempt)?;
        self.logs.insert(hash, attempt.clone());
        Ok(MirrorEntry::Staged { hash, size })
    }

    fn stage(&self, attempt: &AttemptRecord) -> Result<StagedLog, Error> {
        let to_error = |error| Error::storage("write to", self.temp, &error);
        let mut file = tempfile::tempfile_in(self.temp).map_err(to_error)?;
        write_output(self.run, attempt, &file, self.temp)?;
        let size = file.stream_position().map_err(to_error)?;
        file.rewind().map_err(to_error)?;
        let hash = hash(&file).map_err(to_error)?;
        file.rewind().map_err(to_error)?;
        Ok(StagedLog { file, hash, size })
    }
}

impl BlobSource for CatalogSource<'_, '_> {
    fn open_blob(&self, blob: Digest) -> Result<File, Error> {
        let Some(attempt) = self.logs.get(&blob) else {
            return self.run.open_blob(blob);
        };
        let staged = self.stage(attempt)?;
        // The manifest has the first hash, so other content would count as somebody else's file.
        if staged.hash != blob {
            let message = "the output of a step changed while it was copied";
            return Err(Error::new(Code::Busy, message).with_help("try again in a moment"));
        }
        Ok(staged.file)
    }

    fn stream_blob(&self, blob: Digest, size: u64) -> Result<Option<BlobPieces>, Error> {
        self.run.stream_blob(blob, size)
    }
}

struct StepLog {
    /// The path of the step, with dots between its parts.
    step: String,
    content: Result<MirrorEntry<'static>, Error>,
}

/// Adds the output of the last attempt of each step. A log that cannot be read must not keep the
/// rest of the run from its catalog, so its error is returned as a value.
fn add_step_logs(
    mirror: &mut Mirror<'_>,
    source: &mut CatalogSource<'_, '_>,
    location: &CopyLocation,
) -> Result<Option<Error>, Error> {
    let run = source.run;
    let mut logs = Vec::new();
    let mut sent_steps = Vec::new();
    run.for_each_node(|node| {
        let Some(attempt) = node.attempts.last() else {
            return Ok(());
        };
        for AttemptProcess { path, attempt } in attempt.processes(&node.path) {
            if attempt.log.is_some() {
                logs.push(StepLog {
                    step: path.to_string(),
                    content: source.add_log(&attempt),
                });
            } else if attempt.started_at.0 > 0 && attempt.started_at < run.record.submitted_at {
                // `dagmar send` has left the log behind, but the catalog may have it already.
                sent_steps.push(path);
            }
        }
        Ok(())
    })?;

    // The steps `a_b` and `a/b` both map to `a_b.execution.log`. Name the steps without a slash
    // first, so that `a_b` gets that name regardless of which step ended first.
    logs.sort_by_cached_key(|log| (log.step.contains('/'), log.step.clone()));

    let mut first_error = None;
    for StepLog { step, content } in logs {
        let name = step_log_name(mirror, location, &step);
        match content {
            Ok(entry) => {
                mirror.entries.insert(name, entry);
            }
            Err(error) => {
                mirror.unreadable.push(name);
                let detail = format!("the copy lacks the output of {}", format_step_path(&step));
                first_error.get_or_insert(error.with_detail(detail));
            }
        }
    }
    for step in sent_steps {
        let name = step_log_name(mirror, location, &step);
        mirror.inherited.insert(name);
    }
    Ok(first_error)
}

/// Returns `STEP.execution.log`. If the destination forbids that name, or an artifact or another
/// log has it, the name is made unique with [`NameRules::mark`].
fn step_log_name(mirror: &Mirror<'_>, location: &CopyLocation, step: &str) -> PathBuf {
    let name_of = |stem: &str| PathBuf::from(format!("{stem}{STEP_LOG_SUFFIX}"));
    let is_taken = |name: &PathBuf| {
        // The files of a directory directly follow its name.
        let next = mirror.entries.range(name.clone()..).next();
        next.is_some_and(|(path, _)| path.starts_with(name))
    };

    let plain_stem = step.replace('/', "_");
    let plain = name_of(&plain_stem);
    let is_allowed = match location {
        CopyLocation::Directory(_) => STEP_NAME_RULES.allows(&plain_stem),
        CopyLocation::Bucket(bucket) => {
            bucket.portable_path(mirror.run_id, mirror.uid, &plain) == plain
        }
    };
    if is_allowed && !is_taken(&plain) {
        return plain;
    }

    let mut stem = STEP_NAME_RULES.mark(step.as_bytes());
    while is_taken(&name_of(&stem)) {
        stem = STEP_NAME_RULES.mark(stem.as_bytes());
    }
    name_of(&stem)
}

fn write_output(
    run: &EndedRun<'_>,
    attempt: &AttemptRecord,
    file: &File,
    path: &Path,
) -> Result<(), Error> {
    let mut file = BufWriter::new(file);
    let mut written = Ok(());
    (run.read_log)(attempt, &mut |text| {
        if written.is_ok() && text.stream.is_output() {
            written = file.write_all(text.bytes);
        }
    })?;
    let write_error = |error| Error::storage("write", path, &error);
    written.map_err(write_error)?;
    file.flush().map_err(write_error)
}

/// Creates a file at `path`, fills it with `write`, and returns an entry for it.
fn local_entry(
    path: PathBuf,
    write: impl FnOnce(&File, &Path) -> Result<(), Error>,
) -> Result<MirrorEntry<'static>, Error> {
    let file = File::create(&path).map_err(|error| Error::storage("write", &path, &error))?;
    write(&file, &path)?;
    let hash = File::open(&path)
        .and_then(hash)
        .map_err(|error| Error::storage("read", &path, &error))?;
    Ok(MirrorEntry::Local { path, hash })
}

fn blocked_error(run: &str, location: &CopyLocation, paths: &[PathBuf]) -> Error {
    let listed = paths.iter().take(LISTED_PATHS_MAX);
    let mut names: Vec<_> = listed.map(|path| display_path(path)).collect();
    if paths.len() > names.len() {
        names.push(format!("and {} more", paths.len() - names.len()));
    }
    let names = names.join(", ");
    let message =
        format!("files that this run did not write are in its way in {location}: {names}");
    Error::new(Code::BadProject, message)
        .with_detail("they are unchanged, and the rest of the run was copied")
        .with_help(format!("dagmar deliver {run}    after moving them away"))
}
