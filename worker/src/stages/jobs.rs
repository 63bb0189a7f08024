//! The jobs of the stages, and the loop of the threads that run them.
//!
//! `Stages` queues these for the slow work around a process. *Preparing* sets up the workspace,
//! consults the cache and fetches the inputs. *Publishing* stores the files, the trace and the
//! checkpoint of a trial that has ended.

use std::io;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Instant;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use dagmar_common::error::Error;
use dagmar_common::ids::Digest;
use dagmar_common::lease::{Outcome, StartTrial, TrialStatus};
use tracing::warn;

use super::EndedTrial;
use super::project_copy::ProjectCopy;
use super::workspaces::{PreparedWorkspace, Workspaces};
use crate::path_locks::PathLock;
use crate::run_as;
use crate::task::location::runs_directly;

/// A job owns the path lock of its trial, so the lock stays held even if the trial is abandoned.
pub(super) enum Job {
    /// Has the result of acquiring the path lock; `Ok(None)` if the trial needs no lock.
    Prepare(StartTrial, Result<Option<PathLock>, Error>),
    /// Prepares a trial that needs nothing else, and so gets no workspace.
    RestoreCheckpoint(StartTrial),
    Publish {
        outcome: Outcome,
        ended: EndedTrial,
        is_awaited: Arc<AtomicBool>,
        lock: Option<PathLock>,
    },
    /// Removes a scratch directory or a workspace.
    Remove(PathBuf),
    /// Keeps a copy of a project for another trial if possible, and otherwise removes it.
    Recycle(Box<ProjectCopy>),
    /// Applies a new limit of the caches.
    ResizeCaches,
}

pub(super) enum JobResult {
    Prepared(
        StartTrial,
        Result<Option<PreparedWorkspace>, Error>,
        Option<PathLock>,
    ),
    Published(Outcome, EndedTrial),
    /// A cached or replayed result, with the workspace that the trial did not need after all.
    CacheHit(Outcome, Option<PreparedWorkspace>),
}

impl JobResult {
    /// The code snapshot of a trial that was prepared successfully.
    fn prepared_snapshot(&self) -> Option<Digest> {
        match self {
            JobResult::Prepared(start, Ok(_), _) => start.code_snapshot,
            JobResult::Prepared(_, Err(_), _)
            | JobResult::Published(..)
            | JobResult::CacheHit(..) => None,
        }
    }
}

/// Starts a thread for the current tenant. Its stack is large enough to search a workspace
/// recursively, down to the longest possible path.
pub(super) fn spawn_stage_thread(
    name: &str,
    work: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    thread::Builder::new()
        .name(name.to_owned())
        .stack_size(16 << 20)
        .spawn(run_as::inherit(work))
}

/// The loop of a stage thread.
pub(super) fn serve(
    workspaces: &Workspaces,
    job_queue: &Receiver<Job>,
    results: &Sender<JobResult>,
    wake: &dyn Fn(),
) {
    loop {
        workspaces.remove_surplus(Instant::now());
        let job = match workspaces.spare_copies.next_expiry() {
            Some(due) => job_queue.recv_deadline(due),
            None => job_queue.recv().map_err(RecvTimeoutError::from),
        };
        let result = match job {
            Ok(job) => run_job(workspaces, job),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => return,
        };

        let Some(result) = result else { continue };
        let snapshot = result.prepared_snapshot();
        // Sending fails only after the end of the worker.
        let _ = results.send(result);
        wake();
        // The next trial often has the same project, so use idle time to make a copy for it.
        if let Some(snapshot) = snapshot
            && job_queue.is_empty()
        {
            workspaces.prepare_ahead(snapshot);
        }
    }
}

pub(super) fn run_job(workspaces: &Workspaces, job: Job) -> Option<JobResult> {
    workspaces.jobs_started.fetch_add(1, Ordering::Relaxed);
    match job {
        Job::Remove(path) => {
            workspaces.remove(&path);
            None
        }
        Job::Recycle(copy) => {
            workspaces.recycle(*copy);
            None
        }
        Job::ResizeCaches => {
            if let Err(error) = workspaces.resize_caches() {
                warn!("cannot evict files: {error}");
            }
            None
        }
        Job::Prepare(start, Err(error)) => Some(JobResult::Prepared(start, Err(error), None)),
        Job::Prepare(start, Ok(lock)) => Some(prepare(workspaces, start, lock)),
        Job::RestoreCheckpoint(start) => Some(match workspaces.restore_checkpoint(&start) {
            Ok(()) => JobResult::Prepared(start, Ok(None), None),
            Err(error) => JobResult::Prepared(start, Err(error), None),
        }),
        Job::Publish {
            outcome,
            ended,
            is_awaited,
            lock,
        } => Some(publish(workspaces, outcome, ended, &is_awaited, lock)),
    }
}

fn prepare(workspaces: &Workspaces, start: StartTrial, lock: Option<PathLock>) -> JobResult {
    let mut workspace = match workspaces.prepare_or_replay(&start) {
        ControlFlow::Break(outcome) => return JobResult::CacheHit(outcome, None),
        ControlFlow::Continue(Err(error)) => return JobResult::Prepared(start, Err(error), lock),
        ControlFlow::Continue(Ok(workspace)) => workspace,
    };

    let project = match &workspace {
        Some(workspace) => &workspace.path,
        None => &workspaces.root,
    };
    // The lookup needs the workspace, but not the `file` and `dir` inputs, so a hit saves their
    // download.
    if let Some(outcome) = workspaces.cached_outcome(&start, project) {
        workspaces.discard_unneeded_checkpoint(&start);
        return JobResult::CacheHit(outcome, workspace);
    }

    if let Err(error) = provide_inputs(workspaces, &start, workspace.as_mut()) {
        if let Some(workspace) = &workspace {
            workspaces.remove(&workspace.path);
        }
        return JobResult::Prepared(start, Err(error), lock);
    }
    JobResult::Prepared(start, Ok(workspace), lock)
}

fn provide_inputs(
    workspaces: &Workspaces,
    start: &StartTrial,
    workspace: Option<&mut PreparedWorkspace>,
) -> Result<(), Error> {
    workspaces.prepare_inputs(start)?;
    workspaces.restore_checkpoint(start)?;
    if let Some(workspace) = workspace {
        workspaces.move_to_resident(start, workspace)?;
    }
    Ok(())
}

fn publish(
    workspaces: &Workspaces,
    mut outcome: Outcome,
    mut ended: EndedTrial,
    is_awaited: &AtomicBool,
    lock: Option<PathLock>,
) -> JobResult {
    let process_succeeded = outcome.status == TrialStatus::Succeeded;
    if outcome.status != TrialStatus::Cancelled {
        // Observe first, because publishing may move or rewrite the step's files.
        let recording = workspaces.observe(&outcome, &ended);
        outcome = workspaces.publish(outcome, &ended, is_awaited);
        if let Some(recording) = recording {
            workspaces.record(recording, &mut outcome, &ended, is_awaited);
        }
    }

    // This must follow `publish`, which fails the outcome if it cannot store the files. The
    // checkpoint is then saved instead of discarded.
    workspaces.finish_checkpoint(&mut outcome, ended.masks.as_deref(), is_awaited);
    if !process_succeeded
        && let Some(workspace) = &ended.workspace
        && let Some(run) = &workspace.run
        && let Err(error) = workspaces.register_failed_files(&outcome)
    {
        warn!(
            "cannot register the files of lease {} for removal with {run}: {error}",
            outcome.fence
        );
    }

    drop(lock);
    let is_reusable = process_succeeded && runs_directly(&ended.task);
    if let Some(workspace) = &mut ended.workspace {
        workspace.is_reusable &= is_reusable;
    }
    JobResult::Published(outcome, ended)
}
