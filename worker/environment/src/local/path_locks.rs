//! Locks on the paths that in-place steps `get` and `put`, shared by the runs of one directory.
//!
//! A step holds its paths from before `get` or the cache lookup until after `put`. The locks belong
//! to the process of the run and not to that of the step, because the run performs `get` and `put`.
//! Waiting for a lock does not count towards the step's time limit.

mod claim;
mod lineage;
mod path_set;
mod registry;

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub use claim::Blocker;
use claim::{Claim, ClaimTable, Decision};
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, unbounded};
use dagmar_leases::AgentInput;
use dagmar_supervisor::sync::lock;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Fence, RunId};
use dagmar_types::lease::StartTrial;
use dagmar_types::step_path::format_step_reference;
use lineage::Lineage;
use path_set::PathSet;
pub use registry::PathLock;
use registry::Registry;

use crate::local::pool_locks;
use crate::task::location::task_directory;

/// Waiting steps poll, because overlapping patterns have no single lock to block on.
const RETRY_INTERVAL: Duration = Duration::from_millis(25);

/// The directories that the runs of a project share.
#[derive(Clone)]
pub struct LockDirectories {
    pub project: PathBuf,
    pub claims: PathBuf,
    pub mutexes: PathBuf,
}

/// The path locks of one run.
pub struct PathLocks {
    directories: LockDirectories,
    /// The directory of this run's worker.
    worker_dir: PathBuf,
    /// None until a step needs the thread.
    commands: Option<Sender<LockCommand>>,
    held: HashMap<Fence, PathLock>,
    blockers: Blockers,
}

/// The reasons why steps of this run wait, by the path of the step.
#[derive(Clone, Default)]
pub struct Blockers(Arc<Mutex<HashMap<Arc<str>, Blocker>>>);

type GrantCallback = Box<dyn FnOnce(StartTrial, Result<PathLock, Error>) + Send>;

enum LockCommand {
    Acquire(Box<StartTrial>, GrantCallback),
    Withdraw(Fence),
}

/// A claim that is not granted yet.
struct Request {
    claim: Claim,
    /// The registry's entry for the ungranted claim. It locks no paths, and only shows the wait to
    /// other runs, which look for deadlocks. Dropping it removes the entry.
    waiting_entry: Option<PathLock>,
}

/// A trial for which the lock thread retries its request.
struct Waiter {
    request: Request,
    start: Box<StartTrial>,
    callback: GrantCallback,
}

enum AcquireResult {
    Granted(PathLock),
    /// Has no blocker if the paths are free and the step waits for its mutex.
    Waiting(Option<Blocker>),
}

impl PathLocks {
    pub fn new(directories: LockDirectories, worker_dir: PathBuf, blockers: Blockers) -> PathLocks {
        PathLocks {
            directories,
            worker_dir,
            commands: None,
            held: HashMap::new(),
            blockers,
        }
    }

    /// Whether a trial runs in place and declares paths.
    pub fn is_needed(start: &StartTrial) -> bool {
        start.code_snapshot.is_none() && declared_patterns(start).next().is_some()
    }

    /// Calls `callback` on another thread when the trial has all of its paths.
    pub fn acquire(&mut self, start: StartTrial, callback: GrantCallback) -> io::Result<()> {
        if self.commands.is_none() {
            let (sender, commands) = unbounded();
            let directories = self.directories.clone();
            let worker_dir = self.worker_dir.clone();
            let blockers = self.blockers.clone();
            let work = move || serve(&directories, &worker_dir, &commands, &blockers);
            std::thread::Builder::new()
                .name("path-locks".to_owned())
                .spawn(work)?;
            self.commands = Some(sender);
        }
        self.send(LockCommand::Acquire(Box::new(start), callback));
        Ok(())
    }

    /// Ends the wait of a trial, if it still waits.
    pub fn withdraw(&self, fence: Fence) {
        self.send(LockCommand::Withdraw(fence));
    }

    /// Keeps a lock while the process of its trial runs.
    pub fn hold(&mut self, fence: Fence, lock: PathLock) {
        self.held.insert(fence, lock);
    }

    /// Takes the lock of a trial whose process has ended, and whose files are yet to be put.
    pub fn take(&mut self, fence: Fence) -> Option<PathLock> {
        self.held.remove(&fence).inspect(PathLock::mark_started)
    }

    /// Marks a trial's lock when its process starts, and releases it when the trial ends.
    pub fn observe(&mut self, input: &AgentInput) {
        if let Some(fence) = input.ended_trial() {
            self.held.remove(&fence);
        } else if let AgentInput::ProcessStarted { fence, .. } = input
            && let Some(lock) = self.held.get(fence)
        {
            lock.mark_started();
        }
    }

    fn send(&self, command: LockCommand) {
        if let Some(commands) = &self.commands {
            // Sending cannot fail, because the thread runs until this sender is dropped.
            let _ = commands.send(command);
        }
    }
}

impl Blockers {
    pub fn get(&self, step: &str) -> Option<Blocker> {
        lock(&self.0).get(step).cloned()
    }
}

/// Locks files that a run writes outside of its steps, each given by directory and name. `report`
/// is called once for each step that blocks it.
pub fn lock_files<'a>(
    directories: &LockDirectories,
    run: &RunId,
    files: impl Iterator<Item = (&'a Path, &'a str)>,
    report: impl Fn(&Blocker),
) -> Result<PathLock, Error> {
    let path_sets = files
        .flat_map(|(directory, name)| PathSet::from_pattern(directory, name))
        .collect();
    let run = run.to_string();
    let lineage = Lineage::current();
    let claim = Claim {
        step: run.clone(),
        run,
        lineage,
        path_sets,
        mutex: None,
        is_granted: false,
    };
    let mut request = Request {
        claim,
        waiting_entry: None,
    };
    let mut reported = None;
    loop {
        match request.try_acquire(directories, None)? {
            AcquireResult::Granted(lock) => return Ok(lock),
            AcquireResult::Waiting(blocker) => {
                if blocker != reported
                    && let Some(blocker) = &blocker
                {
                    report(blocker);
                }
                reported = blocker;
            }
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}

/// The loop of the lock thread.
fn serve(
    directories: &LockDirectories,
    worker_dir: &Path,
    commands: &Receiver<LockCommand>,
    shared_blockers: &Blockers,
) {
    let lineage = Lineage::current();
    let mut waiting: SortedMap<Fence, Waiter> = SortedMap::new();
    loop {
        let timeout = if waiting.is_empty() {
            Duration::MAX
        } else {
            RETRY_INTERVAL
        };

        let first = match commands.recv_timeout(timeout) {
            Err(RecvTimeoutError::Disconnected) => return,
            first => first.ok(),
        };
        for command in first.into_iter().chain(commands.try_iter()) {
            match command {
                LockCommand::Acquire(start, callback) => {
                    let request = Request::new(&start, &directories.project, lineage.clone());
                    let waiter = Waiter {
                        request,
                        start,
                        callback,
                    };
                    waiting.insert(waiter.start.fence, waiter);
                }
                LockCommand::Withdraw(fence) => {
                    waiting.remove(&fence);
                }
            }
        }

        let blockers = retry_waiters(&mut waiting, directories, worker_dir);
        *lock(&shared_blockers.0) = blockers;
    }
}

/// Tries each request once, and removes and calls back the waiters that succeed or fail. Returns
/// what blocks the others, by the path of their step.
fn retry_waiters(
    waiting: &mut SortedMap<Fence, Waiter>,
    directories: &LockDirectories,
    worker_dir: &Path,
) -> HashMap<Arc<str>, Blocker> {
    let mut blockers = HashMap::new();
    for (fence, mut waiter) in std::mem::take(waiting) {
        match waiter.request.try_acquire(directories, Some(worker_dir)) {
            Ok(AcquireResult::Waiting(blocker)) => {
                if let Some(blocker) = blocker {
                    blockers.insert(waiter.start.name.path.clone(), blocker);
                }
                waiting.insert(fence, waiter);
            }
            Ok(AcquireResult::Granted(lock)) => (waiter.callback)(*waiter.start, Ok(lock)),
            Err(error) => (waiter.callback)(*waiter.start, Err(error)),
        }
    }
    blockers
}

impl Request {
    fn new(start: &StartTrial, project: &Path, lineage: Lineage) -> Request {
        let directory = task_directory(&start.task, project);
        let claim = Claim {
            run: start.name.run_id.to_string(),
            step: format_step_reference(&start.name.run_id, &start.name.path),
            lineage,
            path_sets: declared_patterns(start)
                .flat_map(|pattern| PathSet::from_pattern(&directory, pattern))
                .collect(),
            mutex: start.task.mutex.clone(),
            is_granted: false,
        };
        Request {
            claim,
            waiting_entry: None,
        }
    }

    /// `worker_dir` is None if no step's process will write to the paths.
    fn try_acquire(
        &mut self,
        directories: &LockDirectories,
        worker_dir: Option<&Path>,
    ) -> Result<AcquireResult, Error> {
        let to_error = |error| Error::storage("lock paths in", &directories.claims, &error);
        let registry = Registry::lock(&directories.claims).map_err(to_error)?;
        let claims = registry.claims().map_err(to_error)?;
        let mutex_holder = &|name: &str| pool_locks::mutex_holder(&directories.mutexes, name);
        let table = ClaimTable {
            claims: &claims,
            mutex_holder,
        };
        let blocker = match table.decide(&self.claim) {
            Decision::Wait(blocker) => Some(blocker),
            Decision::WaitForMutex => None,
            Decision::Grant => {
                self.waiting_entry = None;
                let granted = Claim {
                    is_granted: true,
                    ..self.claim.clone()
                };
                return registry
                    .add(&granted, worker_dir)
                    .map(AcquireResult::Granted)
                    .map_err(to_error);
            }
            Decision::Deadlock(holder) => {
                // Withdraw the claim while the registry is locked, so that no other step of the
                // cycle fails, too.
                self.waiting_entry = None;
                return Err(deadlock_error(&self.claim.step, &holder));
            }
        };

        if self.waiting_entry.is_none() {
            self.waiting_entry = Some(registry.add(&self.claim, None).map_err(to_error)?);
        }
        Ok(AcquireResult::Waiting(blocker))
    }
}

/// The patterns of files in the directory of a trial.
fn declared_patterns(start: &StartTrial) -> impl Iterator<Item = &String> {
    let catalog = &start.task.catalog;
    catalog.get.iter().chain(&catalog.put)
}

fn deadlock_error(step: &str, holder: &str) -> Error {
    Error::new(Code::Usage, format!("deadlock: {step} waits for {holder}"))
        .with_detail(format!(
            "{holder} cannot finish until the step that started this run finishes"
        ))
        .with_help("listing the nested run's paths in the `catalog` of the step that starts it")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_staging_failure_releases_the_paths() {
        let directory = tempfile::TempDir::new().unwrap();
        let project = directory.path();
        let directories = LockDirectories {
            project: project.to_owned(),
            claims: project.join("claims"),
            mutexes: project.join("mutexes"),
        };
        let files = [(project, "data.csv")].into_iter();
        let lock = lock_files(&directories, &RunId::new("calm-run"), files, |_| ()).unwrap();
        let mut locks = PathLocks::new(directories, project.join("worker"), Blockers::default());
        locks.hold(Fence(1), lock);

        locks.observe(&AgentInput::StagingFailed {
            fence: Fence(1),
            reason: "the disk is full".to_owned(),
        });
        assert!(locks.take(Fence(1)).is_none());
    }
}
