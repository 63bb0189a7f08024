//! The jobs of the stages, and the loop of the threads that perform them.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use dagmar_common::error::Error;
use dagmar_common::ids::Digest;
use dagmar_common::lease::{Ending, Outcome, Start};
use tracing::warn;

use super::Ended;
use super::project_copy::ProjectCopy;
use super::workspaces::{PreparedWorkspace, Workspaces, objects_of, trial_of};
use crate::path_locks::PathLock;

/// A job owns the path lock of its trial, which so outlasts the job even if the trial is given up.
pub(super) enum Job {
    Prepare(Start, Result<Option<PathLock>, Error>),
    Publish {
        outcome: Outcome,
        ended: Ended,
        is_awaited: Arc<AtomicBool>,
        lock: Option<PathLock>,
    },
    /// Removes a workspace, unless it is a copy that can serve another trial.
    Remove(PathBuf, Option<Box<ProjectCopy>>),
}

pub(super) enum Done {
    Prepared(Start, Result<Option<PreparedWorkspace>, Error>, Option<PathLock>),
    Published(Outcome, Ended),
    CacheHit(Outcome),
}

impl Done {
    /// The project of a trial that is prepared; the next trial often has the same.
    fn code(&self) -> Option<Digest> {
        match self {
            Done::Prepared(start, Ok(_), _) => start.code,
            Done::Prepared(_, Err(_), _) | Done::Published(..) | Done::CacheHit(_) => None,
        }
    }
}

/// A thread that can search a workspace recursively, down to the longest path that Linux allows.
pub(super) fn thread(name: &str) -> std::thread::Builder {
    std::thread::Builder::new().name(name.to_owned()).stack_size(16 << 20)
}

/// The loop of a stage thread.
pub(super) fn serve(
    workspaces: &Workspaces,
    job_queue: &Receiver<Job>,
    done: &Sender<Done>,
    wake: &dyn Fn(),
) {
    loop {
        workspaces.remove_surplus(Instant::now());
        let job = match workspaces.spares.due() {
            Some(due) => job_queue.recv_deadline(due),
            None => job_queue.recv().map_err(RecvTimeoutError::from),
        };
        let one = match job {
            Ok(job) => perform(workspaces, job),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => return,
        };
        let Some(one) = one else { continue };
        let code = one.code();
        // Sending fails only after the end of the worker.
        let _ = done.send(one);
        wake();
        if let Some(code) = code.filter(|_| job_queue.is_empty()) {
            workspaces.prepare_ahead(code);
        }
    }
}

pub(super) fn perform(workspaces: &Workspaces, job: Job) -> Option<Done> {
    workspaces.jobs_started.fetch_add(1, Ordering::Relaxed);
    match job {
        Job::Remove(path, copy) => {
            match copy {
                Some(copy) => workspaces.take_back(*copy),
                None => workspaces.remove(&path),
            }
            if let Some(fence) = trial_of(&path) {
                workspaces.remove(&objects_of(&workspaces.directory, fence));
                workspaces.remove(&workspaces.checkpoint_dir(fence));
            }
            None
        }
        Job::Prepare(start, Err(error)) => Some(Done::Prepared(start, Err(error), None)),
        Job::Prepare(start, Ok(lock)) => {
            let made = workspaces.prepare(&start);
            if let Ok(workspace) = &made
                && let Some(outcome) =
                    workspaces.cached_outcome(&start, workspace.as_ref().map(|one| &*one.path))
            {
                workspace.iter().for_each(|made| workspaces.remove(&made.path));
                return Some(Done::CacheHit(outcome));
            }
            Some(Done::Prepared(start, made, lock))
        }
        Job::Publish { outcome, mut ended, is_awaited, lock } => {
            let has_succeeded = outcome.ending == Ending::Succeeded;
            if let Err(error) = workspaces.store_checkpoint(outcome.fence, has_succeeded) {
                warn!("the folders of trial {} are not kept: {error}", outcome.fence);
            }
            let mut outcome = workspaces.publish(outcome, &ended, &is_awaited);
            let run = ended.workspace.as_ref().and_then(|workspace| workspace.run.as_ref());
            if let Some(run) = run.filter(|_| !has_succeeded)
                && let Err(error) = workspaces.register_failed_files(run, &outcome)
            {
                warn!("the files of trial {} may outlive {run}: {error}", outcome.fence);
            }
            workspaces.cache_result(&mut outcome, &ended);
            drop(lock);
            let is_free = has_succeeded && crate::executor::of(&ended.task).is_direct();
            ended.workspace.iter_mut().for_each(|workspace| workspace.is_free &= is_free);
            Some(Done::Published(outcome, ended))
        }
    }
}
