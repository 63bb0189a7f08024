//! The jobs of the stages, which run on the threads of a `JobQueue`.
//!
//! `Stages` queues these for the slow work around a process. Preparing a trial sets up the
//! workspace, consults the cache and fetches the inputs. Publishing stores the files, the trace and
//! the checkpoint of a trial that has ended.

use std::io;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::thread::{self, JoinHandle};

use crossbeam_channel::Sender;
use dagmar_environment::host::limits::BACKGROUND_UPLOAD_BYTES_MAX;
use dagmar_environment::host::log_context::trial_span;
use dagmar_environment::host::run_as;
use dagmar_environment::local::path_locks::PathLock;
use dagmar_environment::task::location::runs_directly;
use dagmar_leases::AgentInput;
use dagmar_types::error::Error;
use dagmar_types::ids::Fence;
use dagmar_types::lease::{Outcome, StartTrial, TrialStatus};
use tracing::{Span, debug, warn};

use super::EndedTrial;
use super::project_copy::ProjectCopy;
use super::workspaces::{PreparedWorkspace, Workspaces};

/// A job owns the path lock of its trial, so the lock stays held even if the trial is abandoned.
pub(super) enum Job {
    /// Has the result of acquiring the path lock; `Ok(None)` if the trial needs no lock.
    Prepare(StartTrial, Result<Option<PathLock>, Error>),
    /// Prepares a trial that needs nothing else, and so gets no workspace.
    RestoreCheckpoint(StartTrial),
    PrefetchInputs(StartTrial),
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

#[expect(clippy::large_enum_variant, reason = "most results are the large ones")]
pub(super) enum JobResult {
    Prepared(
        StartTrial,
        Result<Option<PreparedWorkspace>, Error>,
        Option<PathLock>,
    ),
    /// The trial could not be prepared, because the store is unavailable.
    Postponed(Fence),
    /// A message that a running step has sent on its `StepChannel`.
    FromProcess(AgentInput),
    /// The trial has begun to upload its results, which are small. `Published` follows.
    SmallUploadStarted(Fence),
    Published(Outcome, EndedTrial),
    /// A cached or replayed result, with the workspace that the trial did not need after all.
    CacheHit(Outcome, Option<PreparedWorkspace>),
}

/// Runs jobs, and passes their results to the tenant's loop.
#[derive(Clone)]
pub(super) struct JobRunner {
    pub(crate) workspaces: Arc<Workspaces>,
    pub(crate) results: Sender<JobResult>,
    pub(crate) wake: Arc<dyn Fn() + Send + Sync>,
}

/// A thread whose stack is large enough to search a workspace recursively, down to the longest
/// possible path.
pub(super) fn stage_thread(name: &str) -> thread::Builder {
    thread::Builder::new()
        .name(name.to_owned())
        .stack_size(16 << 20)
}

/// Starts a [`stage_thread`] for the current tenant.
pub(super) fn spawn_stage_thread(
    name: &str,
    work: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    stage_thread(name).spawn(run_as::inherit(work))
}

impl JobRunner {
    pub fn run(&self, job: Job) {
        let _span = self.span_of(&job).entered();
        let workspaces = &*self.workspaces;
        match job {
            Job::Remove(path) => workspaces.remove(&path),
            Job::Recycle(copy) => workspaces.recycle(*copy),
            Job::ResizeCaches => {
                if let Err(error) = workspaces.resize_caches() {
                    warn!("cannot evict files: {error}");
                }
            }
            Job::Prepare(start, Err(error)) => {
                self.report(JobResult::Prepared(start, Err(error), None));
            }
            Job::Prepare(start, Ok(lock)) => {
                self.report_preparation(prepare(workspaces, start, lock));
            }
            Job::RestoreCheckpoint(start) => {
                let prepared = workspaces.restore_checkpoint(&start).and(Ok(None));
                self.report_preparation(JobResult::Prepared(start, prepared, None));
            }
            Job::PrefetchInputs(start) => {
                // The trial meets the same error when it runs, and handles it then.
                if let Err(error) = workspaces.prefetch_inputs(&start) {
                    debug!("cannot prefetch input files: {error}");
                }
            }
            Job::Publish {
                outcome,
                ended,
                is_awaited,
                lock,
            } => self.report(publish(self, outcome, ended, &is_awaited, lock)),
        }
    }

    fn span_of(&self, job: &Job) -> Span {
        match job {
            Job::Prepare(start, _) | Job::RestoreCheckpoint(start) | Job::PrefetchInputs(start) => {
                trial_span(&start.name)
            }
            Job::Publish { outcome, .. } => match self.workspaces.attempts.get(outcome.fence) {
                Some(attempt) => trial_span(&attempt.start.name),
                None => Span::none(),
            },
            Job::Remove(_) | Job::Recycle(_) | Job::ResizeCaches => Span::none(),
        }
    }

    fn report_preparation(&self, result: JobResult) {
        let workspaces = &*self.workspaces;
        let waits = &workspaces.store_waits;
        match &result {
            JobResult::Prepared(start, Err(error), _) if workspaces.must_await_store(error) => {
                waits.pause_after_failed_fetch(&start.name, error);
                self.report(JobResult::Postponed(start.fence));
            }
            JobResult::Prepared(start, Ok(_), _) => {
                waits.note_fetched(&start.name);
                let snapshot = start.code_snapshot;
                self.report(result);
                // The next trial often has the same project, so make a copy for it.
                if let Some(snapshot) = snapshot {
                    workspaces.prepare_ahead(snapshot);
                }
            }
            _ => self.report(result),
        }
    }

    fn report(&self, result: JobResult) {
        // Sending fails only after the end of the worker.
        let _ = self.results.send(result);
        (self.wake)();
    }
}

fn prepare(workspaces: &Workspaces, start: StartTrial, lock: Option<PathLock>) -> JobResult {
    let mut workspace = match workspaces.prepare_or_replay(&start) {
        ControlFlow::Break(outcome) => return JobResult::CacheHit(outcome, None),
        ControlFlow::Continue(Err(error)) => return JobResult::Prepared(start, Err(error), lock),
        ControlFlow::Continue(Ok(workspace)) => workspace,
    };

    let shared_directory = workspaces.shared_directory(&start);
    let project = match &workspace {
        Some(workspace) => shared_directory.as_ref().unwrap_or(&workspace.path),
        None => &workspaces.root,
    };
    // The lookup needs the workspace, but not the `file` and `dir` inputs, so a hit saves their
    // download.
    let provided = match workspaces.cached_outcome(&start, project) {
        Ok(Some(outcome)) => {
            workspaces.discard_unneeded_checkpoint(&start);
            return JobResult::CacheHit(outcome, workspace);
        }
        Ok(None) => provide_inputs(workspaces, &start, workspace.as_mut()),
        Err(error) => Err(error),
    };

    if let Err(error) = provided {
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
        workspaces.provide_bytecode(start, workspace);
        workspaces.move_to_resident(start, workspace)?;
    }
    Ok(())
}

fn publish(
    runner: &JobRunner,
    mut outcome: Outcome,
    mut ended: EndedTrial,
    is_awaited: &AtomicBool,
    lock: Option<PathLock>,
) -> JobResult {
    let workspaces = &*runner.workspaces;
    let fence = outcome.fence;
    let on_upload = |bytes| {
        if bytes <= BACKGROUND_UPLOAD_BYTES_MAX {
            runner.report(JobResult::SmallUploadStarted(fence));
        }
    };

    let process_succeeded = outcome.status == TrialStatus::Succeeded;
    if let Some(workspace) = &mut ended.workspace {
        workspace.is_reusable &= process_succeeded && runs_directly(&ended.task);
        workspace.check_after_short_call();
        // Now, since the next call may get the directory as soon as the upload starts.
        workspaces.keep_bytecode(workspace, process_succeeded);
    }

    if outcome.status == TrialStatus::Cancelled {
        workspaces.check_races_of_cancelled(&mut outcome, &ended);
    } else {
        // Observe first, because publishing may move or rewrite the step's files.
        let recording = workspaces.observe(&outcome, &ended, is_awaited);
        outcome = workspaces.publish(outcome, &ended, is_awaited, &on_upload);
        if let Some(recording) = recording {
            workspaces.record(recording, &mut outcome, &ended, is_awaited);
        }
    }

    // This must follow `publish`, which fails the outcome if it cannot store the files. The
    // checkpoint is then saved instead of discarded.
    workspaces.finish_checkpoint(&mut outcome, ended.masks.as_deref(), is_awaited);
    // After the checkpoint, which has the first claim to the disk, and after `record`, so that no
    // trace has these files.
    workspaces.keep_scratch_files(&mut outcome, ended.masks.as_deref(), is_awaited);
    if outcome.status != TrialStatus::Succeeded
        && let Err(error) = workspaces
            .repeat_during_outage(is_awaited, || workspaces.register_failed_files(&outcome))
    {
        warn!("cannot register the files of a step for removal with its run: {error}");
    }

    drop(lock);
    JobResult::Published(outcome, ended)
}
