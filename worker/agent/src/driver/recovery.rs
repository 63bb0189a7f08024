//! The leases that an earlier daemon has left in the directory of a tenant.
//!
//! After a restart, each trial in the records has finished, is still running under the old
//! supervisor, or is gone, with any remaining processes killed. The driver gives this list to the
//! agent before it connects to a coordinator.

use std::io;
use std::path::Path;
use std::sync::Arc;

use dagmar_environment::host::supervisor::SupervisorMark;
use dagmar_environment::host::trial_records::{self, Leftovers, OpenTrial, RecordedTrial};
use dagmar_files::Attempts;
use dagmar_leases::{RecoveredLease, RecoveredState, StopCause};
use dagmar_supervisor::protocol::ExitCause;
use dagmar_types::collections::SortedMap;
use dagmar_types::graph::Task;
use dagmar_types::ids::Fence;
use dagmar_types::lease::{LeaseState, TenantId};

use crate::executor::gpus::GpuClaims;
use crate::executor::journal;
use crate::executor::process::TrialRunner;

#[derive(Default)]
pub(super) struct Recovery {
    pub(crate) leases: Vec<RecoveredLease>,
    /// The tasks of the leases that still run.
    pub(crate) tasks: SortedMap<Fence, Arc<Task>>,
    /// If the earlier daemon has crashed: how far its trials without an outcome had come.
    pub(crate) crashed: SortedMap<Fence, LeaseState>,
    /// The supervisor of the earlier daemon. Only [`Recovery::assume_running`] sets it, and only if
    /// the host has not restarted.
    pub(crate) supervisor: Option<SupervisorMark>,
}

impl Recovery {
    /// Takes what a runner has adopted or killed.
    pub fn take_from(runner: &mut TrialRunner, attempts: &Attempts, tenant: &TenantId) -> Recovery {
        let adopted = runner.take_adopted();
        let mut recovery = Recovery::default();
        for (fence, open) in runner.take_leftovers() {
            if runner.follows_crash() && open.outcome.is_none() {
                let has_started = open.process.is_some();
                let state = if has_started {
                    LeaseState::Running
                } else {
                    LeaseState::Queued
                };
                recovery.crashed.insert(fence, state);
            }

            if let Some(task) = runner.running_task(fence) {
                recovery.tasks.insert(fence, task);
            }
            let cause = adopted.get(&fence).copied();
            let mut lease = recovered_lease(fence, tenant.clone(), open, cause);
            if let Some(attempt) = attempts.get(fence) {
                lease.sequential_process = attempt.start.sequential_process();
            }
            recovery.leases.push(lease);
        }
        recovery
    }

    /// For a tenant that is still adopting: assumes that every trial without an outcome runs, and
    /// claims its GPUs. This reads only the worker's own files.
    pub fn assume_running(
        root: &Path,
        tenant: &TenantId,
        gpus: &GpuClaims,
    ) -> io::Result<Recovery> {
        let leftovers = Leftovers::read(&root.join(trial_records::FILE))?;
        let mut starts = journal::read(&root.join(journal::FILE))?;

        let mut recovery = Recovery {
            supervisor: leftovers.mark().cloned(),
            ..Recovery::default()
        };
        let mut running = Vec::new();
        for (fence, open) in leftovers.open {
            let has_ended = open.outcome.is_some();
            let cause = Some(ExitCause::Natural);
            let mut lease = recovered_lease(fence, tenant.clone(), open, cause);
            if !has_ended && let Some(entry) = starts.remove(&fence) {
                lease.sequential_process = entry.start.sequential_process();
                recovery.tasks.insert(fence, entry.start.task.clone());
                running.push(entry);
            }
            recovery.leases.push(lease);
        }
        gpus.restore(running.iter());
        Ok(recovery)
    }
}

/// `adopted` is None if the trial's processes were killed. Otherwise it is the cause that the
/// supervisor will report for the exit, which is `Natural` unless the trial is being stopped.
fn recovered_lease(
    fence: Fence,
    tenant: TenantId,
    open: OpenTrial,
    adopted: Option<ExitCause>,
) -> RecoveredLease {
    let RecordedTrial {
        run,
        path,
        cpu_millis,
    } = open.trial;
    let state = match (open.outcome, adopted) {
        (Some(outcome), _) => RecoveredState::Finished(outcome),
        (None, Some(cause)) => RecoveredState::Running {
            stopping: requested_stop(cause),
        },
        // The trial counts as started even without a recorded process, because the daemon may
        // have died before it saw the start.
        (None, None) => RecoveredState::Gone { started: true },
    };

    RecoveredLease {
        fence,
        tenant,
        run,
        path,
        cpu_millis,
        sequential_process: None,
        state,
    }
}

/// The stop that the earlier daemon had requested for a trial with this exit cause, if any.
fn requested_stop(cause: ExitCause) -> Option<StopCause> {
    match cause {
        ExitCause::Stopped => Some(StopCause::Cancelled),
        ExitCause::Killed => Some(StopCause::NotLeased),
        ExitCause::Natural
        | ExitCause::TimeLimit
        | ExitCause::LoadTimeLimit
        | ExitCause::MemoryLimit
        | ExitCause::ProcessLimit
        | ExitCause::WorkerOutOfMemory
        | ExitCause::Shutdown
        | ExitCause::Deadline => None,
    }
}
