//! Manages the working directory and the inputs of a resident process.
//!
//! A resident process runs many trials, so it cannot get a fresh workspace for each. Unless the run
//! uses the project directory itself, the process has one directory for all of its trials, which
//! take turns in it.
//!
//! A trial that needs preparation gets a workspace as usual. The first such workspace becomes the
//! directory. From later ones, only the artifacts that the step names under `catalog` are moved
//! there. Trials with `concurrency` have no such files, and use the directory together.
//!
//! Short calls must not see each other's files. They keep a directory only while it is unchanged,
//! because deleting what a call has added could also delete what the import has created.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::{fs, io};

use dagmar_environment::host::error_text::single_line;
use dagmar_environment::host::run_as;
use dagmar_environment::python::virtual_environment::ResolvedEnvironment;
use dagmar_environment::task::location::task_directory;
use dagmar_environment::task::resident_functions::resident_kind;
use dagmar_storage::files::if_exists;
use dagmar_storage::tree::{Found, Tree};
use dagmar_supervisor::protocol::ResidentKind;
use dagmar_supervisor::sync::lock;
use dagmar_types::artifact::PathPattern;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::Task;
use dagmar_types::ids::Fence;
use dagmar_types::lease::StartTrial;

use super::job_queue::JobQueue;
use super::jobs::Job;
use super::matches::{Match, Matches};
use super::project_copy::ProjectCopy;
use super::shared_inputs::InputGuard;
use super::workspaces::{PreparedWorkspace, Workspaces};
use super::{Stages, Workspace, changed_files};

/// The files of one set of resident processes. Dropping this removes the directory and releases the
/// inputs.
pub struct ResidentFiles {
    pub process_set: u64,
    pub(super) kind: ResidentKind,
    /// None if the trials run in place.
    pub(super) directory: Option<PathBuf>,
    /// None until the directory exists.
    contents: Mutex<Option<Contents>>,
    /// Held while a trial moves in. Trials with `concurrency` are prepared by several threads at once.
    moving: Mutex<()>,
    /// The files and directories that a constructor was given.
    inputs: Mutex<SortedMap<PathBuf, InputGuard>>,
    is_abandoned: AtomicBool,
    /// For short calls: the copy of the project that the directory is.
    copy: Mutex<Option<Box<ProjectCopy>>>,
    /// What the latest short call has done to the directory.
    condition: Mutex<Condition>,
    jobs: JobQueue,
}

#[derive(Clone, Copy, PartialEq)]
enum Condition {
    Pristine,
    Changed,
    /// The call is running, has failed, or may have left a process behind.
    Unknown,
}

struct Contents {
    snapshot: Option<Arc<Tree>>,
    python: ResolvedEnvironment,
    /// The patterns of the files that belong to the latest trial.
    patterns: SortedSet<String>,
}

impl ResidentFiles {
    pub fn has_directory(&self) -> bool {
        self.directory.is_some()
    }

    /// Whether no further trial may use the directory.
    pub fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::Relaxed) || *lock(&self.condition) != Condition::Pristine
    }

    pub(super) fn abandon(&self) {
        self.is_abandoned.store(true, Ordering::Relaxed);
    }

    pub(super) fn hold(&self, inputs: Vec<InputGuard>) {
        lock(&self.inputs).extend(inputs.into_iter().map(|guard| (guard.path.clone(), guard)));
    }

    pub(super) fn snapshot(&self) -> Option<Arc<Tree>> {
        lock(&self.contents).as_ref()?.snapshot.clone()
    }

    /// Removes the project files that steps have changed since the directory was made.
    fn remove_outdated(&self, start: &StartTrial) -> io::Result<()> {
        let (Some(directory), Some(snapshot)) = (&self.directory, self.snapshot()) else {
            return Ok(());
        };
        let outdated = changed_files::outdated(&snapshot, start);
        if outdated.is_empty() {
            return Ok(());
        }
        run_as::impersonate(|| changed_files::remove(&outdated, directory))
    }

    /// If a task can start in the directory without preparation, returns its virtual environment.
    /// This requires that neither it nor the previous trial has catalog files, which must be
    /// swapped.
    fn ready_for(&self, task: &Task) -> Option<ResolvedEnvironment> {
        let contents = lock(&self.contents);
        let Contents {
            python, patterns, ..
        } = contents.as_ref()?;
        let is_ready = patterns.is_empty()
            && catalog_patterns(task).is_empty()
            && task.replay.is_none()
            && python.as_ref().is_ok_and(|resolved| {
                resolved
                    .as_ref()
                    .is_none_or(|environment| environment.is_built)
            });
        is_ready.then(|| python.clone())
    }
}

impl std::fmt::Debug for ResidentFiles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ResidentFiles")
            .field("process_set", &self.process_set)
            .finish_non_exhaustive()
    }
}

impl Drop for ResidentFiles {
    fn drop(&mut self) {
        if let Some(copy) = lock(&self.copy).take()
            && *lock(&self.condition) != Condition::Unknown
        {
            self.jobs.send(Job::Recycle(copy));
        } else if let Some(directory) = self.directory.take() {
            self.jobs.send(Job::Remove(directory));
        }
    }
}

impl Workspace {
    /// Whether the next trial of a resident process finds the files that this one leaves.
    pub fn keeps_files(&self) -> bool {
        let resident = self.resident.as_ref();
        resident.is_some_and(|files| files.kind != ResidentKind::ShortCalls)
    }

    /// After a short call, decides whether the next one may use the directory.
    pub(super) fn check_after_short_call(&mut self) {
        let Some(files) = &self.resident else {
            return;
        };
        if self.keeps_files() || !self.is_reusable {
            return;
        }
        self.is_pristine = lock(&files.copy)
            .as_deref()
            .is_some_and(ProjectCopy::is_pristine);
        *lock(&files.condition) = if self.is_pristine {
            Condition::Pristine
        } else {
            Condition::Changed
        };
    }
}

impl Stages {
    /// Whether a fresh process of this trial would have a workspace.
    pub fn uses_workspace(&self, start: &StartTrial) -> bool {
        !self.workspaces.is_in_place(start) && self.always_needs_preparation(start)
    }

    pub fn resident_files(
        &self,
        process_set: u64,
        kind: ResidentKind,
        has_directory: bool,
    ) -> Arc<ResidentFiles> {
        let directory = has_directory.then(|| {
            self.workspaces
                .directory
                .join(format!("resident-{process_set:x}"))
        });
        Arc::new(ResidentFiles {
            process_set,
            kind,
            directory,
            contents: Mutex::default(),
            moving: Mutex::default(),
            inputs: Mutex::default(),
            is_abandoned: AtomicBool::new(false),
            copy: Mutex::default(),
            condition: Mutex::new(Condition::Pristine),
            jobs: self.jobs.clone(),
        })
    }

    /// Gives a trial the files of its resident process. Call it before its preparation.
    pub fn assign_resident(&self, start: &StartTrial, files: &Arc<ResidentFiles>) {
        if files.kind == ResidentKind::ShortCalls && files.has_directory() {
            *lock(&files.condition) = Condition::Unknown;
        }
        self.workspaces
            .attempts
            .register(start)
            .resident
            .get_or_init(|| Arc::downgrade(files));
    }

    /// The workspace of a trial that can start in the directory of its resident process as it is.
    pub fn ready_workspace(&self, start: &StartTrial) -> Option<Workspace> {
        let files = self.workspaces.resident_with_directory(start.fence)?;
        let python = files.ready_for(&start.task)?;
        files.remove_outdated(start).ok()?;
        if self.needs_inputs(start) || self.workspaces.may_have_checkpoint(start) {
            return None;
        }

        let mut workspace = self.workspace(PreparedWorkspace::new(PathBuf::new(), python));
        workspace.resident = Some(files);
        Some(workspace)
    }

    /// The workspace of a trial that an earlier daemon started in the directory of a process set.
    pub fn adopt_resident(&self, start: &StartTrial, process_set: u64) -> Workspace {
        let has_directory = true;
        // With `concurrency`, the directory must stay until the last adopted trial has ended.
        let adopted = self.workspaces.attempts.resident_files(process_set);
        let kind = resident_kind(start).unwrap_or(ResidentKind::Stateful);
        let files =
            adopted.unwrap_or_else(|| self.resident_files(process_set, kind, has_directory));
        self.assign_resident(start, &files);
        let path = self.workspaces.workspace_of(start.fence);
        let mut workspace = self.workspace(PreparedWorkspace::new(path, Ok(None)));
        workspace.resident = Some(files);
        workspace
    }

    pub fn is_short_call(&self, fence: Fence) -> bool {
        let files = self
            .workspaces
            .attempts
            .get(fence)
            .and_then(|attempt| attempt.resident());
        files.is_some_and(|files| files.kind == ResidentKind::ShortCalls)
    }

    /// Whether it is this trial's turn in the directory of a resident process.
    pub fn has_resident_directory(&self, fence: Fence) -> bool {
        self.workspaces.resident_with_directory(fence).is_some()
    }
}

impl Workspaces {
    pub(super) fn resident_with_directory(&self, fence: Fence) -> Option<Arc<ResidentFiles>> {
        self.attempts
            .get(fence)?
            .resident()
            .filter(|files| files.has_directory())
    }

    /// The directory in which a trial will run, if it exists and the trial has nothing to add to it.
    pub(super) fn shared_directory(&self, start: &StartTrial) -> Option<PathBuf> {
        let files = self.resident_with_directory(start.fence)?;
        // A replay compares the recorded files with those of a fresh workspace.
        if files.kind == ResidentKind::Stateful || start.task.replay.is_some() {
            return None;
        }
        lock(&files.contents).as_ref()?;
        files.directory.clone()
    }

    /// Moves a prepared trial to the directory of its resident process, if it has one.
    pub(super) fn move_to_resident(
        &self,
        start: &StartTrial,
        workspace: &mut PreparedWorkspace,
    ) -> Result<(), Error> {
        let Some(files) = self.resident_with_directory(start.fence) else {
            return Ok(());
        };
        let Some(directory) = &files.directory else {
            return Ok(());
        };

        let task = &*start.task;
        let _moving = lock(&files.moving);
        if let Err(error) = files.remove_outdated(start) {
            files.abandon();
            return Err(Error::storage("write to", directory, &error));
        }
        // This trial has nothing to add.
        if files.kind != ResidentKind::Stateful && lock(&files.contents).is_some() {
            *workspace.python = self.virtual_environment(task, directory);
            return Ok(());
        }

        let previous = lock(&files.contents).take();
        let patterns = catalog_patterns(task);
        let snapshot = match previous {
            None => {
                let moved = match &mut workspace.copy {
                    Some(copy) => copy.move_to(directory.clone()),
                    None => fs::rename(&workspace.path, directory),
                };
                if let Err(error) = moved {
                    files.abandon();
                    return Err(Error::storage("move", &workspace.path, &error));
                }
                let copy = workspace.copy.take();
                let snapshot = copy.as_ref().map(|copy| copy.snapshot.clone());
                if files.kind == ResidentKind::ShortCalls {
                    *lock(&files.copy) = copy;
                }
                snapshot
            }
            Some(previous) => {
                let from = task_directory(task, &workspace.path);
                let to = task_directory(task, directory);
                // Include the previous trial's patterns, so that its files do not leak into this
                // one.
                let replaced: Vec<_> = previous
                    .patterns
                    .union(&patterns)
                    .flat_map(|text| PathPattern::new(text))
                    .collect();
                if let Err(error) = replace_matches(&replaced, &from, &to) {
                    // An earlier trial is at fault, so this one is tried again in a new directory.
                    files.abandon();
                    return Err(Error::new(Code::Storage, single_line(&error)));
                }
                previous.snapshot
            }
        };
        let python = self.virtual_environment(task, directory);
        *workspace.python = python.clone();
        *lock(&files.contents) = Some(Contents {
            snapshot,
            python,
            patterns,
        });
        Ok(())
    }
}

fn catalog_patterns(task: &Task) -> SortedSet<String> {
    task.catalog
        .get
        .iter()
        .chain(&task.catalog.put)
        .cloned()
        .collect()
}

/// Deletes the matching files in `to`, then moves the matching files of `from` there. Directories
/// are not deleted, since the process may rely on one that it has made.
fn replace_matches(patterns: &[PathPattern], from: &Path, to: &Path) -> Result<(), Error> {
    // An earlier trial may have left links, which root must not follow.
    let change = |path: &Path, action: &dyn Fn() -> io::Result<()>| {
        run_as::impersonate(action).map_err(|error| Error::storage("replace", path, &error))
    };
    for pattern in patterns {
        for Match { path, found } in collect_matches(pattern, to)? {
            let path = to.join(path);
            if !matches!(found, Found::EmptyDir) {
                change(&path, &|| if_exists(fs::remove_file(&path)).map(drop))?;
            }
        }
    }

    for pattern in patterns {
        for Match { path, found } in collect_matches(pattern, from)? {
            let source = from.join(&path);
            let target = to.join(&path);
            change(&target, &|| {
                if matches!(found, Found::EmptyDir) {
                    return fs::create_dir_all(&target);
                }
                fs::create_dir_all(target.parent().unwrap_or(to))?;
                // Through a link, one file can match twice.
                if_exists(fs::rename(&source, &target)).map(drop)
            })?;
        }
    }
    Ok(())
}

/// All matches at once, since the caller changes the directory.
fn collect_matches(pattern: &PathPattern, directory: &Path) -> Result<Vec<Match>, Error> {
    if !run_as::impersonate(|| directory.is_dir()) {
        return Ok(Vec::new());
    }
    Matches::new(pattern, directory)?.collect()
}
