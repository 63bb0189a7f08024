//! The stages around a trial: *preparing* brings its files, *publishing* stores what it hands on.
//!
//! Threads of this module touch disk and network, so that the worker's loop never waits for them.

mod copy;
mod get;
mod inputs;
mod jobs;
mod left;
mod overflow;
mod progress;
mod put;
mod recipe;
mod results;
mod site;
mod spares;
mod values;

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, unbounded};
use dagmar_common::data;
use dagmar_common::error::Error;
use dagmar_common::graph::Task;
use dagmar_common::ids::{Digest, Fence, RunId};
use dagmar_common::large;
use dagmar_common::lease::{Outcome, Start};
use dagmar_storage::BlobStore;
use dagmar_supervisor::masks::Masks;
use dagmar_worker_core::AgentInput;

use crate::path_locks::PathLocks;
use crate::task::vault::Vaults;
use crate::tenant::RunAs;
use crate::virtual_environment::Inspected;
use copy::ProjectCopy;
pub use get::{choose, place};
use jobs::{Done, Job, serve, thread};
use overflow::Overflow;
pub use progress::{key_of_sent, store_kept};
pub use results::Foreseen;
use site::{Made, Workspaces, trial_of};
pub use site::{is_staging_failure, lines_of, objects_of};

/// The time after which people are told that a trial is publishing.
const TOLD_AFTER: Duration = Duration::from_secs(3);
/// Threads that prepare and publish.
const THREADS: usize = 2;

/// The store of the cluster, from which workers get blobs and to which they bring them.
pub trait Remote: Send + Sync {
    fn fetch(&self, store: &BlobStore, blobs: &[Digest]) -> Result<(), Error>;

    /// Returns when the blobs are durable there.
    fn send(&self, store: &BlobStore, blobs: &[Digest]) -> Result<(), Error>;

    /// Notes the list of files that a trial of a run has kept so far; None: it needs them no more.
    fn keep(
        &self,
        _key: Digest,
        _trial: (&str, Fence),
        _list: Option<Digest>,
    ) -> Result<(), Error> {
        Ok(())
    }

    /// The list that was noted last under this key.
    fn kept(&self, _key: Digest) -> Result<Option<Digest>, Error> {
        Ok(None)
    }

    /// Keeps a note on the result of a step.
    fn keep_note(&self, _name: &str, _note: Vec<u8>) -> Result<(), Error> {
        Ok(())
    }

    fn find_note(&self, _name: &str) -> Result<Option<Vec<u8>>, Error> {
        Ok(None)
    }
}

/// The stages around the trials of one worker.
pub struct Stages {
    site: Arc<Workspaces>,
    jobs: Sender<Job>,
    done: Receiver<Done>,
    /// The ends of both channels for threads that have not started yet.
    idle: Option<(Receiver<Job>, Sender<Done>)>,
    overflow: Option<Overflow>,
    wake: Arc<dyn Fn() + Send + Sync>,
    preparing: HashSet<Fence>,
    publishing: HashMap<Fence, Publishing>,
    /// Whether the thread that stores folders of running trials has begun.
    keeps_progress: AtomicBool,
    /// Set if other runs use the same directory.
    pub locks: Option<PathLocks>,
}

/// A trial whose files are being stored.
struct Publishing {
    outcome: Outcome,
    /// False once nobody waits for the files.
    is_wanted: Arc<AtomicBool>,
    since: Instant,
}

/// The directory of one trial. On drop it is removed or kept for the next trial, by another thread.
#[derive(Debug)]
pub struct Workspace {
    path: PathBuf,
    /// The project that was copied there, as far as this daemon knows.
    copy: Option<Box<ProjectCopy>>,
    python: Box<Inspected>,
    /// No process of the trial is left, so the copy can serve another one.
    pub(crate) is_free: bool,
    run: Option<RunId>,
    jobs: Sender<Job>,
}

/// A trial whose process has ended, before its files are stored.
pub struct Ended {
    pub task: Arc<Task>,
    /// The directory in which the process ran.
    pub directory: PathBuf,
    /// The path of `$DAGMAR_OUTPUT`.
    pub output: PathBuf,
    pub workspace: Option<Workspace>,
    /// Masks the secrets in an executed notebook.
    pub masks: Option<Box<Masks>>,
}

/// A trial that has passed a stage.
pub enum Staged {
    /// The trial can start: in its workspace, or in place.
    Prepared(Start, Result<Option<Workspace>, Error>),
    Published(Outcome, Ended),
    /// The trial took the result of an earlier run.
    Known(Outcome),
}

impl Stages {
    /// Trials run in `directory`, those with a project in directories of their own in `workspaces`.
    /// The store in `blobs` has all files. Nothing is touched before the first trial that needs it.
    pub fn in_place(
        directory: &Path,
        workspaces: &Path,
        blobs: &Path,
        wake: impl Fn() + Send + Sync + 'static,
    ) -> Stages {
        Stages::new(Workspaces::in_place(directory, workspaces, blobs), wake)
    }

    /// Trials with a project or with files run in workspaces in `data`. `wake` is called when a
    /// trial has passed a stage.
    pub fn apart(
        data: &Path,
        remote: Box<dyn Remote>,
        tenant: Option<RunAs>,
        wake: impl Fn() + Send + Sync + 'static,
    ) -> Result<Stages, Error> {
        let root = data.join("workspaces");
        fs::create_dir_all(&root).map_err(|error| Error::storage("make", &root, &error))?;
        Ok(Stages::new(Workspaces::apart(&root, &data.join("blobs"), (remote, tenant))?, wake))
    }

    /// The workspace of a trial that an earlier daemon started; None if it runs in place.
    pub fn take_over(&self, fence: Fence, run: Option<RunId>) -> Option<Workspace> {
        let path = self.site.workspace_of(fence);
        if self.site.notes_of(fence).exists() {
            // Without the thread, what the trial has kept until now still counts.
            let _ = progress::watch(&self.site, &self.keeps_progress);
        }
        path.exists()
            .then(|| self.workspace(Made { path, copy: None, python: Box::new(Ok(None)) }, run))
    }

    fn workspace(&self, Made { path, copy, python }: Made, run: Option<RunId>) -> Workspace {
        Workspace { path, copy, python, is_free: false, run, jobs: self.jobs.clone() }
    }

    /// Removes the workspaces that an earlier daemon left, except for those of running trials.
    pub fn remove_others(&self, is_running: impl Fn(Fence) -> bool) {
        for path in self.site.workspaces() {
            if !trial_of(&path).is_some_and(&is_running) {
                // Done by the threads, which start with the first trial that needs them.
                let _ = self.jobs.send(Job::Remove(path, None));
            }
        }
    }

    /// Leaves everything to the next daemon.
    pub fn leave(&self) {
        self.site.leave();
    }

    fn new(site: Workspaces, wake: impl Fn() + Send + Sync + 'static) -> Stages {
        let ((jobs, orders), (sender, done)) = (unbounded(), unbounded());
        Stages {
            site: Arc::new(site),
            jobs,
            done,
            idle: Some((orders, sender)),
            overflow: None,
            wake: Arc::new(wake),
            preparing: HashSet::new(),
            publishing: HashMap::new(),
            keeps_progress: AtomicBool::new(false),
            locks: None,
        }
    }

    /// Whether something has to happen before the process starts.
    pub fn has_to_prepare(&self, start: &Start) -> bool {
        let has_files = match self.site.is_in_place(start) {
            true => {
                let get = &start.task.catalog.get;
                // Every function may get objects, and most runs have none.
                let has_objects = || start.scope.files().keys().any(|path| data::is_object(path));
                !start.task.catalog.asked.is_empty()
                    || !get.iter().all(|pattern| data::is_object(pattern))
                    || !get.is_empty() && has_objects()
            }
            false => {
                let has_python = start.task.surroundings.python.is_some();
                start.code.is_some() || !start.task.catalog.is_empty() || has_python
            }
        };
        start.task.cache
            || has_files
            || self.locks.is_some() && PathLocks::is_needed(start)
            || self.site.vaults.of(start).has_to_ask(&start.task)
            || self.site.lacks_texts(start)
    }

    /// Removes copies of files that removed runs have left. Without `is_idle` those that a trial
    /// may need right now stay. Returns whether all are gone.
    pub fn forget(&self, blobs: &[Digest], is_idle: bool) -> Result<bool, Error> {
        self.site.forget(blobs, is_idle)
    }

    /// Frees up to `bytes`. Without `is_idle` the files that a trial may need right now stay.
    pub fn evict_caches(&mut self, bytes: u64, is_idle: bool) -> Result<(), Error> {
        // The threads remove the workspaces of an earlier daemon, and no trial will start them.
        let started = self.start_threads();
        started.map_err(|error| Error::storage("clean up", &self.site.workspaces, &error))?;
        self.site.evict_caches(bytes, is_idle)
    }

    /// Why files of ended trials are not stored yet, if this takes long.
    pub fn stuck(&self) -> Option<String> {
        let is_long = self.publishing.values().any(|one| one.since.elapsed() > TOLD_AFTER);
        let stores = || "stores files of steps that have ended".to_owned();
        is_long.then(|| self.site.stuck().unwrap_or_else(stores))
    }

    /// Reads the texts of large values.
    pub fn texts(&self) -> large::Read {
        let site = self.site.clone();
        Arc::new(move |text| site.text(text))
    }

    /// The directory in which trials have their own.
    pub fn workspaces(&self) -> &Path {
        &self.site.workspaces
    }

    /// Takes the variables that trials inherit, and those with secrets. Once is enough.
    pub fn inherit(&self, environment: Vec<(OsString, OsString)>) {
        self.site.environment.get_or_init(|| environment);
    }

    /// The secrets that were asked for.
    pub fn vaults(&self) -> Arc<Vaults> {
        self.site.vaults.clone()
    }

    pub fn prepare(&mut self, start: Start) -> io::Result<()> {
        self.preparing.insert(start.fence);
        if !start.task.keep.is_empty() && !self.site.is_in_place(&start) {
            progress::watch(&self.site, &self.keeps_progress)?;
        }
        self.start_threads()?;
        let jobs = self.jobs.clone();
        // The threads end only after this sender.
        let order = move |start, lock| drop(jobs.send(Job::Prepare(start, lock)));
        if let Some(locks) = self.locks.as_mut().filter(|_| PathLocks::is_needed(&start)) {
            return locks.acquire(start, Box::new(move |start, lock| order(start, lock.map(Some))));
        }
        order(start, Ok(None));
        Ok(())
    }

    /// Stores the files that a trial hands on, and adds them to its outcome.
    pub fn publish(&mut self, outcome: Outcome, ended: Ended) -> io::Result<()> {
        let is_wanted = Arc::new(AtomicBool::new(true));
        let (since, wanted) = (Instant::now(), is_wanted.clone());
        let publishing = Publishing { outcome: outcome.clone(), is_wanted: wanted, since };
        self.publishing.insert(outcome.fence, publishing);
        let lock = self.locks.as_mut().and_then(|locks| locks.take(outcome.fence));
        self.start_threads()?;
        let _ = self.jobs.send(Job::Publish { outcome, ended, is_wanted, lock });
        Ok(())
    }

    fn start_threads(&mut self) -> io::Result<()> {
        if let Some((orders, done)) = self.idle.take() {
            for _ in 0..THREADS {
                let (site, wake) = (self.site.clone(), self.wake.clone());
                let (orders, done) = (orders.clone(), done.clone());
                let work = move || serve(&site, &orders, &done, &*wake);
                thread("stages").spawn(work)?;
            }
            self.overflow = Some(Overflow::new(orders, done));
        }
        Ok(())
    }

    /// Gives up a trial that is being prepared, and returns the input for the agent.
    pub fn take_back(&mut self, fence: Fence) -> Option<AgentInput> {
        self.locks.iter().for_each(|locks| locks.withdraw(fence));
        self.preparing.remove(&fence).then_some(AgentInput::ProcessNotStarted { fence })
    }

    /// Gives up a trial that is in one of the stages, and returns what the agent is told; None if
    /// it is in none.
    pub fn give_up(&mut self, fence: Fence) -> Option<AgentInput> {
        if let Some(input) = self.take_back(fence) {
            return Some(input);
        }
        let Publishing { outcome, is_wanted, .. } = self.publishing.remove(&fence)?;
        is_wanted.store(false, Ordering::Relaxed);
        Some(AgentInput::ProcessEnded(outcome))
    }

    /// The next trial that has passed a stage.
    pub fn take(&mut self) -> Option<Staged> {
        if let Some(overflow) = &mut self.overflow {
            overflow.check(&self.site, &self.wake);
        }
        loop {
            match self.done.try_recv().ok()? {
                Done::Prepared(start, made, lock) => {
                    // The workspace of a trial that was given up is removed here.
                    let run = Some(start.name.run_id.clone());
                    let made = made.map(|made| made.map(|made| self.workspace(made, run)));
                    if self.preparing.remove(&start.fence) {
                        if let Some((locks, lock)) = self.locks.as_mut().zip(lock) {
                            locks.hold(start.fence, lock);
                        }
                        return Some(Staged::Prepared(start, made));
                    }
                }
                Done::Known(outcome) => {
                    if self.preparing.remove(&outcome.fence) {
                        return Some(Staged::Known(outcome));
                    }
                }
                Done::Published(outcome, ended) => {
                    if self.publishing.remove(&outcome.fence).is_some() {
                        return Some(Staged::Published(outcome, ended));
                    }
                }
            }
        }
    }
}

impl Workspace {
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The virtual environment that the trial's task describes.
    pub fn python(&self) -> Inspected {
        (*self.python).clone()
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        // After the end of the worker, the next one removes it.
        let copy = self.copy.take().filter(|_| self.is_free);
        let _ = self.jobs.send(Job::Remove(std::mem::take(&mut self.path), copy));
    }
}

/// Tells whether a trial that this process started in `directory` would take an earlier result.
pub fn foresee(start: &Start, directory: &Path, blobs: &Path) -> Result<Foreseen, Error> {
    let site = Workspaces::in_place(directory, directory, blobs);
    site.environment.get_or_init(|| std::env::vars_os().collect());
    site.foresee(start)
}

fn workspace_in(root: &Path, fence: Fence) -> PathBuf {
    root.join(fence.to_string())
}

/// The directory in which a task runs.
pub fn directory_of(task: &Task, base: &Path) -> PathBuf {
    task.surroundings.working_dir.as_ref().map_or_else(|| base.to_owned(), |own| base.join(own))
}

#[cfg(test)]
mod tests;
