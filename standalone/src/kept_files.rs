//! Brings back the files of the steps that a retry or `--use-cached` keeps, before other steps run
//! in the working tree.
//!
//! For example, a retry keeps `prepare`, but another run has since overwritten its `clean.csv`. The
//! file is restored from the catalog. A file that is in the way may also be the user's edit, so it
//! is replaced only if a step appears to have written it, and its content is stored first.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};

use dagmar_api::Notices;
use dagmar_cache::{Conflict, Restoration};
use dagmar_diff::recorded_run::{FileWrite, RecordedRun, WriteOrigin};
use dagmar_history::Archive;
use dagmar_history::store::RunHistory;
use dagmar_inputs::{FileView, LiveFiles};
use dagmar_interpreter::retry::RetryPlan;
use dagmar_run_log::AttemptRecord;
use dagmar_storage::BlobStore;
use dagmar_storage::credential_files::is_credential;
use dagmar_storage::trace::{FileHashes, FileState, TracedPath, Write};
use dagmar_storage::tree::{Entry, Existing, StoredContents, Tree, Unpacker};
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error, sanitize, shell_quote};
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::step_path::format_step_path;
use dagmar_types::time::WallTime;

use crate::Project;
use crate::overwrite_checks::{edited_error, modified_at};

/// If more files than this are restored, their top-level directories are locked instead of each
/// file.
const LOCKED_FILES_MAX: usize = 1_000;
/// How far the modification times of files can differ from the clock, in microseconds.
const FILE_TIME_SLACK_MICROS: i64 = 10_000;
/// How many of the latest runs are searched for the output that is in the way.
const SEARCHED_RUNS_MAX: usize = 100;

/// The changes that make the working tree look as the kept steps left it.
#[derive(Default)]
pub(crate) struct KeptFiles {
    /// The files that tracing saw the steps write.
    traced: Restoration,
    /// The files that steps have `put`, by the working directory of those steps.
    artifacts: SortedMap<PathBuf, Vec<Entry>>,
    /// Files that are overwritten, and whose content the catalog lacks.
    unsaved: Vec<TracedPath>,
}

/// What to do with a file that is in the way, and that no archived run has written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum UnknownFile {
    /// It may be the user's work.
    Refuse,
    /// It has appeared while this run waited for its locks, so a step of a live run probably wrote
    /// it. It is replaced after a copy is stored.
    Save,
}

impl KeptFiles {
    /// Compares the working tree with what the kept steps wrote, and changes nothing. Fails if a
    /// file cannot be restored, or only by losing its current content.
    pub fn plan(
        project: &Project,
        hashes: &FileHashes,
        recorded: &RecordedRun<'_>,
        plan: &RetryPlan,
        unknown: UnknownFile,
    ) -> Result<KeptFiles, Error> {
        let run = &recorded.record.run_id;
        let all_writes = recorded.writes()?;
        let kept_writes =
            all_writes.last_writes(|write| write.has_succeeded && !plan.discards(&write.step));
        if kept_writes.is_empty() {
            return Ok(KeptFiles::default());
        }

        let store = BlobStore::open(&project.catalog())?;
        let live = LiveFiles {
            project: project.root(),
            hashes,
        };
        let mut kept = KeptFiles::default();
        let mut traced_writes = Vec::new();
        let mut traced_contents = Vec::new();
        let mut policy = OverwritePolicy {
            project,
            recorded,
            plan,
            unknown,
            store: &store,
            contents: StoredContents::new(&store),
            outputs: all_writes
                .all()
                .filter_map(|write| write.state.hash())
                .collect(),
            unsearched: None,
            writers: HashMap::new(),
            unsaved: Vec::new(),
        };
        for (path, write) in kept_writes {
            if !is_step_output(path, write) {
                continue;
            }
            let current = live.state(path).unwrap_or(FileState::Unreadable);
            // A credential file cannot be compared without the salt of its hash, and is left alone.
            let has_changed = write.state.matches(&current, None) == Some(false);
            if !has_changed || !policy.should_restore(path, write, &current)? {
                continue;
            }

            match &write.origin {
                WriteOrigin::Put { directory, entry } => {
                    let entries = kept.artifacts.entry(project.root().join(directory));
                    entries.or_default().push(entry.clone());
                }
                WriteOrigin::Traced {
                    mode,
                    stored: entry,
                } => {
                    traced_writes.push(Write {
                        path: path.clone(),
                        state: write.state.clone(),
                        mode: *mode,
                    });
                    traced_contents.extend(entry.clone());
                }
                WriteOrigin::Update => {}
            }
        }

        kept.unsaved = policy.unsaved;
        // `should_restore` has made sure that each file is in the catalog before it is replaced.
        let is_in_catalog = |_: &TracedPath, _: Digest| true;
        let restoration = Restoration::plan(
            &traced_writes,
            &Tree::new(traced_contents)?,
            &live,
            None,
            &is_in_catalog,
        );
        kept.traced = restoration.map_err(|conflict| conflict_error(&conflict, run))?;
        Ok(kept)
    }

    /// The paths to lock, each with the directory to which it is relative.
    pub fn locked_paths<'a>(&'a self, root: &'a Path) -> Vec<(&'a Path, String)> {
        let traced = self.traced.paths().map(|path| (root, path.as_path()));
        let artifacts = self.artifacts.iter().flat_map(|(directory, entries)| {
            entries
                .iter()
                .map(move |entry| (&**directory, &*entry.path))
        });
        let mut paths: Vec<(&Path, &Path)> = traced.chain(artifacts).collect();
        if paths.len() > LOCKED_FILES_MAX {
            for (_, path) in &mut paths {
                let top_level = path.iter().next();
                *path = top_level.map_or(*path, Path::new);
            }
            paths.dedup();
        }

        paths
            .into_iter()
            .map(|(base, path)| (base, path.to_string_lossy().into_owned()))
            .collect()
    }

    pub fn restore(self, project: &Project, notices: &Notices) -> Result<(), Error> {
        let store = BlobStore::open(&project.catalog())?;
        self.save_overwritten(project.root(), &store, notices)?;
        self.traced.apply(&store, project.root())?;
        let unpacker = Unpacker::new(&store, Existing::ReplaceFiles);
        for (directory, entries) in self.artifacts {
            unpacker.unpack(&Tree::new(entries)?, &directory)?;
        }
        Ok(())
    }

    fn save_overwritten(
        &self,
        root: &Path,
        store: &BlobStore,
        notices: &Notices,
    ) -> Result<(), Error> {
        if self.unsaved.is_empty() {
            return Ok(());
        }
        let mut writer = store.writer()?;
        let mut blobs = Vec::new();
        for path in &self.unsaved {
            let (blob, _) = writer.add_file(&root.join(path.as_path()))?;
            blobs.push(blob);
        }
        writer.commit_durably()?;
        for (path, blob) in self.unsaved.iter().zip(blobs) {
            let copy = TracedPath::within(root, &store.path(blob));
            notices.info(format!(
                "restoring {path}; the replaced version is in {copy}"
            ));
        }
        Ok(())
    }
}

/// Only outputs are restored: not files outside the project, nor files that a step merely updated.
fn is_step_output(path: &TracedPath, write: &FileWrite) -> bool {
    match write.origin {
        WriteOrigin::Put { .. } => true,
        WriteOrigin::Traced { .. } => path.is_in_project(),
        WriteOrigin::Update => false,
    }
}

/// Decides what happens to a path that is not as a kept step left it.
struct OverwritePolicy<'a> {
    project: &'a Project,
    recorded: &'a RecordedRun<'a>,
    plan: &'a RetryPlan,
    unknown: UnknownFile,
    store: &'a BlobStore,
    contents: StoredContents<'a>,
    /// The contents that steps wrote, in this run and in those that were searched.
    outputs: HashSet<Digest>,
    /// The recent runs whose writes are not in `outputs` yet, oldest first. Loaded on first use.
    unsearched: Option<Vec<RunId>>,
    /// Caches the results of `writer_at`.
    writers: HashMap<WallTime, Writer>,
    unsaved: Vec<TracedPath>,
}

/// Who has probably written a file, judged by which steps were running when it was last modified.
/// If several steps were, the greatest variant applies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Writer {
    /// No step of this run.
    Unknown,
    /// A step whose result is kept.
    Kept,
    /// A step whose result is discarded, so the file may be invalid.
    Discarded,
}

impl OverwritePolicy<'_> {
    /// Whether to repeat `write` at a path that now has the state `current`. Adds the path to
    /// `unsaved` if it needs a copy first. Fails if the path can be neither restored nor left
    /// alone.
    fn should_restore(
        &mut self,
        path: &TracedPath,
        write: &FileWrite,
        current: &FileState,
    ) -> Result<bool, Error> {
        // If no file is in the way, nothing can be lost. A file that cannot be restored then stays
        // missing, which only matters to the steps that need it.
        let metadata = match fs::symlink_metadata(self.project.root().join(path.as_path())) {
            Ok(metadata) if *current != FileState::Directory => metadata,
            _ => return Ok(write.is_restorable()),
        };
        let run = &self.recorded.record.run_id;
        if write.is_restorable() && self.is_stored_output(current)? {
            if write.depends_on_earlier_files
                && !self.recorded.writes()?.has_left(path, current)
                && self.writer_at(modified_at(&metadata))? == Writer::Unknown
            {
                let detail = "the step looks at its files before it writes them, so restoring this \
                              one could roll back newer data";
                return Err(overwritten_error(path, &write.step, run).with_detail(detail));
            }
            return Ok(true);
        }

        let may_replace = match self.writer_at(modified_at(&metadata))? {
            // A later step that is also kept has changed the file without storing it.
            Writer::Kept => return Ok(false),
            Writer::Discarded => true,
            Writer::Unknown => self.unknown == UnknownFile::Save,
        };
        if !write.is_restorable() {
            let detail = "the catalog has only the hash of the file, so it cannot be restored";
            return Err(overwritten_error(path, &write.step, run).with_detail(detail));
        }
        if !may_replace {
            return Err(edited_error(&path.to_string(), run));
        }
        self.plan_to_save(path, current)?;
        Ok(true)
    }

    /// Arranges for a copy of a file before it is overwritten. Even a file that changed while a
    /// step ran may be the user's edit. Fails if its content cannot be stored.
    fn plan_to_save(&mut self, path: &TracedPath, current: &FileState) -> Result<(), Error> {
        match current {
            FileState::Link(_) => Ok(()),
            FileState::File { hash, .. } if self.contents.holds(*hash) => Ok(()),
            FileState::File { .. } if !is_credential(self.project.root(), path.as_path()) => {
                self.unsaved.push(path.clone());
                Ok(())
            }
            _ => Err(edited_error(
                &path.to_string(),
                &self.recorded.record.run_id,
            )),
        }
    }

    /// Whether a step has written this content, and the catalog has it. A copy in a code snapshot
    /// is not enough: each run takes one, with the user's edits in it.
    fn is_stored_output(&mut self, state: &FileState) -> Result<bool, Error> {
        let Some(hash) = state.hash().filter(|hash| self.contents.holds(*hash)) else {
            return Ok(false);
        };
        let history = self.project.history();
        if self.unsearched.is_none() {
            let runs = history
                .indexed()?
                .index
                .scan(&Default::default(), None, SEARCHED_RUNS_MAX)?
                .runs;
            self.unsearched = Some(runs.into_iter().rev().map(|run| run.run_id).collect());
        }

        // An empty file has no edits to lose, whoever has written it.
        if hash == Digest::of(b"") {
            return Ok(true);
        }

        // Reading the writes of a run is expensive, so go newest first, and stop at the first
        // match.
        while !self.outputs.contains(&hash) {
            let Some(run) = self.unsearched.as_mut().and_then(Vec::pop) else {
                return Ok(false);
            };
            // A damaged run must not prevent the retry of another.
            for archive in Archive::all_generations(&history, &run).unwrap_or_default() {
                if let Ok(other) = RecordedRun::open(self.store, &archive)
                    && let Ok(written) = other.writes()
                {
                    self.outputs
                        .extend(written.all().filter_map(|write| write.state.hash()));
                }
            }
        }
        Ok(true)
    }

    fn writer_at(&mut self, time: WallTime) -> Result<Writer, Error> {
        if let Some(known) = self.writers.get(&time) {
            return Ok(*known);
        }
        let mut writer = Writer::Unknown;
        self.recorded.for_each_step(|step| {
            if step
                .attempts
                .iter()
                .any(|attempt| was_running_at(attempt, time))
            {
                let is_discarded = self.plan.discards(&step.path);
                writer = writer.max(if is_discarded {
                    Writer::Discarded
                } else {
                    Writer::Kept
                });
            }
            Ok(())
        })?;
        self.writers.insert(time, writer);
        Ok(writer)
    }
}

fn was_running_at(attempt: &AttemptRecord, file_time: WallTime) -> bool {
    let start = attempt.started_at.0;
    let end = start.saturating_add_unsigned(attempt.duration.0);
    let earliest = start.saturating_sub(FILE_TIME_SLACK_MICROS);
    let latest = end.saturating_add(FILE_TIME_SLACK_MICROS);
    (earliest..=latest).contains(&file_time.0)
}

fn conflict_error(conflict: &Conflict, run: &RunId) -> Error {
    match conflict {
        Conflict::WouldLose(path) => edited_error(&path.to_string(), run),
        _ => Error::new(
            Code::Usage,
            format!("cannot restore the files of {run}: {conflict}"),
        ),
    }
}

fn overwritten_error(path: &TracedPath, step: &str, run: &RunId) -> Error {
    let path = sanitize(&path.to_string());
    let step = format_step_path(step);
    Error::new(
        Code::FilesMissing,
        format!("{path} has been overwritten since {run}/{step} wrote it"),
    )
    .with_help(format!(
        "dagmar retry {run} --step {}    writes it again",
        shell_quote(&step)
    ))
}
