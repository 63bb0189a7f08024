//! Brings back the files of the steps that a retry or `--use-cached` keeps, before other steps run
//! in the working tree.
//!
//! For example, a retry keeps `prepare`, but another run has since overwritten its `clean.csv`. The
//! file is restored from the catalog. A file that is in the way may also be the user's edit, so it
//! is replaced only if a step appears to have written it, and its content is stored first.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};

use dagmar_api::Notices;
use dagmar_common::error::{Code, Error, sanitize, shell_quote};
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::step_path::format_step_path;
use dagmar_common::time::WallTime;
use dagmar_coordinator_core::retry::RetryPlan;
use dagmar_runs::RunHistory;
use dagmar_runs::archive::Archive;
use dagmar_runs::recorded_run::{FileWrite, RecordedRun, WriteIndex, WriteOrigin};
use dagmar_storage::BlobStore;
use dagmar_storage::credential_files::is_credential;
use dagmar_storage::trace::{
    Conflict, FileHashes, FileState, FileView, LiveFiles, Restoration, TracedPath, Write,
};
use dagmar_storage::tree::{Entry, Existing, StoredContents, Tree, Unpacker};

use crate::Project;
use crate::overwrite_checks::{edited_error, modified_at};

/// More files are restored under the lock of their whole directories.
const LOCKED_FILES_MAX: usize = 1_000;
/// How far the modification times of files can differ from the clock, in microseconds.
const FILE_TIME_SLACK_MICROS: i64 = 10_000;
/// How many of the latest runs are searched for the output that is in the way.
const SEARCHED_RUNS_MAX: usize = 100;

/// The changes that make the working tree look as the kept steps left it.
#[derive(Default)]
pub(crate) struct KeptFiles {
    traced: Restoration,
    /// By the working directory of their steps.
    artifacts: BTreeMap<PathBuf, Vec<Entry>>,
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
    /// Fails if a file cannot be restored, or not without losing its current content.
    pub fn plan(
        project: &Project,
        hashes: &FileHashes,
        recorded: &RecordedRun<'_>,
        plan: &RetryPlan,
        unknown: UnknownFile,
    ) -> Result<KeptFiles, Error> {
        let run = &recorded.record.run_id;
        let written = recorded.writes()?;
        let writes =
            written.last_writes(|write| write.has_succeeded && !plan.discards(&write.step));
        if writes.is_empty() {
            return Ok(KeptFiles::default());
        }

        let store = BlobStore::open(&project.catalog())?;
        let live = LiveFiles {
            project: project.root(),
            hashes,
        };
        let mut kept = KeptFiles::default();
        let mut traced = Vec::new();
        let mut stored = Vec::new();
        let mut overwriting = Overwriting::new(project, recorded, written, plan, unknown, &store);
        for (path, write) in writes {
            if !is_restored(path, write) {
                continue;
            }
            let current = live.state(path).unwrap_or(FileState::Unreadable);
            if write.state.matches(&current, None) != Some(false)
                || !overwriting.should_restore(path, write, &current)?
            {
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
                    traced.push(Write {
                        path: path.clone(),
                        state: write.state.clone(),
                        mode: *mode,
                    });
                    stored.extend(entry.clone());
                }
                WriteOrigin::Update => {}
            }
        }

        kept.unsaved = overwriting.unsaved;
        let restoration =
            Restoration::plan(&traced, &Tree::new(stored)?, &live, None, &|_, _| true);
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
                *path = path.iter().next().map_or(*path, Path::new);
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

fn is_restored(path: &TracedPath, write: &FileWrite) -> bool {
    match write.origin {
        WriteOrigin::Put { .. } => true,
        WriteOrigin::Traced { .. } => path.is_in_project(),
        WriteOrigin::Update => false,
    }
}

/// Decides what happens to a path that is not as a kept step left it.
struct Overwriting<'a> {
    project: &'a Project,
    recorded: &'a RecordedRun<'a>,
    plan: &'a RetryPlan,
    unknown: UnknownFile,
    store: &'a BlobStore,
    contents: StoredContents<'a>,
    /// The contents that steps wrote, in this run and in those that were searched.
    outputs: HashSet<Digest>,
    /// The other runs, oldest first.
    unsearched: Option<Vec<RunId>>,
    writers: HashMap<WallTime, Writer>,
    unsaved: Vec<TracedPath>,
}

/// The steps of the run that were running when a file was last modified.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Writer {
    None,
    Kept,
    Discarded,
}

impl<'a> Overwriting<'a> {
    fn new(
        project: &'a Project,
        recorded: &'a RecordedRun<'a>,
        written: &WriteIndex,
        plan: &'a RetryPlan,
        unknown: UnknownFile,
        store: &'a BlobStore,
    ) -> Self {
        Overwriting {
            project,
            recorded,
            plan,
            unknown,
            store,
            contents: StoredContents::new(store),
            outputs: written
                .all()
                .filter_map(|write| write.state.hash())
                .collect(),
            unsearched: None,
            writers: HashMap::new(),
            unsaved: Vec::new(),
        }
    }

    fn should_restore(
        &mut self,
        path: &TracedPath,
        write: &FileWrite,
        current: &FileState,
    ) -> Result<bool, Error> {
        // A missing file that cannot be restored is noticed by the steps that need it.
        let metadata = match fs::symlink_metadata(self.project.root().join(path.as_path())) {
            Ok(metadata) if *current != FileState::Directory => metadata,
            _ => return Ok(write.is_restorable()),
        };
        let run = &self.recorded.record.run_id;
        if write.is_restorable() && self.is_stored_output(current)? {
            return Ok(true);
        }

        match self.writer_at(modified_at(&metadata))? {
            // A later step has changed the file without storing it.
            Writer::Kept => Ok(false),
            _ if !write.is_restorable() => Err(overwritten_error(path, &write.step, run)),
            Writer::Discarded if self.plan_to_save(path, current) => Ok(true),
            Writer::None
                if self.unknown == UnknownFile::Save && self.plan_to_save(path, current) =>
            {
                Ok(true)
            }
            Writer::Discarded | Writer::None => Err(edited_error(&path.to_string(), run)),
        }
    }

    /// Arranges for a copy of a file before it is overwritten. Even a file that changed while a
    /// step ran may be the user's edit. Returns false if its content cannot be stored.
    fn plan_to_save(&mut self, path: &TracedPath, current: &FileState) -> bool {
        match current {
            FileState::Link(_) => true,
            FileState::File { hash, .. } if self.contents.holds(*hash) => true,
            FileState::File { .. } if !is_credential(self.project.root(), path.as_path()) => {
                self.unsaved.push(path.clone());
                true
            }
            _ => false,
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

        // Reading the writes of a run is expensive, so go newest first, and stop at the first
        // match.
        while !self.outputs.contains(&hash) && hash != Digest::of(b"") {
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
        let mut writer = Writer::None;
        self.recorded.for_each_step(|step| {
            let was_running = step.attempts.iter().any(|attempt| {
                let start = attempt.started_at.0.saturating_sub(FILE_TIME_SLACK_MICROS);
                let end = attempt
                    .started_at
                    .0
                    .saturating_add_unsigned(attempt.duration.0);
                (start..=end.saturating_add(FILE_TIME_SLACK_MICROS)).contains(&time.0)
            });
            if was_running {
                let is_discarded = self.plan.discards(&step.path);
                // If kept and discarded steps overlapped, `Discarded` wins: the file may be
                // invalid.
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
    .with_detail("the catalog has only the hash of the file, so it cannot be restored")
    .with_help(format!(
        "dagmar retry {run} --step {}    writes it again",
        shell_quote(&step)
    ))
}
