//! Keeps the leader's index of running trials up to date.
//!
//! Workers report their starts to their sessions, whereas readers ask for those of one run. Whether
//! a trial counts as running is decided in one function, [`Leader::running_trial`]. Whatever may
//! change its answer notes the lease or the worker, and only those are looked at again.

use dagmar_interpreter::query::RunningTrials;
use dagmar_scheduler::query::{RunningIndex, RunningTrial};
use dagmar_state_types::effect::{ApplyOutput, Effect};
use dagmar_types::ids::{Fence, WorkerId};

use super::Leader;
use super::known_worker::affected_worker;
use super::session::WorkerSession;
use crate::State;
use crate::command::Command;

#[derive(Debug, Default)]
pub(super) struct RunningTracker {
    /// None until the leader's first entry is applied.
    pub(crate) index: Option<RunningIndex>,
    changed_leases: Vec<Fence>,
    changed_workers: Vec<WorkerId>,
}

impl RunningTracker {
    pub fn note_lease(&mut self, fence: Fence) {
        self.changed_leases.push(fence);
    }

    /// Notes all leases of a worker, because its sessions or its readiness have changed.
    pub fn note_worker(&mut self, worker: WorkerId) {
        self.changed_workers.push(worker);
    }

    /// Notes the worker whose readiness a command may change.
    pub fn note_command(&mut self, command: &Command) {
        let is_report = matches!(command, Command::Outcomes { .. } | Command::Returned { .. });
        if !is_report && let Some(worker) = affected_worker(command) {
            self.note_worker(worker);
        }
    }
}

impl Leader {
    /// Brings the running trials up to date. Call it after [`on_applied`](Self::on_applied).
    pub fn update_running_after(&mut self, applied: &ApplyOutput, state: &State) {
        self.running.changed_leases.extend(&applied.changed_leases);
        for effect in &applied.effects {
            // A session forgets a start once the report of its end is answered, even if that report
            // has left the lease as it was.
            if let Effect::Recorded { fence, .. } | Effect::Refused { fence, .. } = effect {
                self.running.note_lease(*fence);
            }
        }
        self.update_running(state);
    }

    /// Brings the running trials up to date. Call it after [`turn`](Self::turn).
    pub fn update_running(&mut self, state: &State) {
        let mut leases = std::mem::take(&mut self.running.changed_leases);
        let mut workers = std::mem::take(&mut self.running.changed_workers);
        let Some(mut index) = self.running.index.take() else {
            // A leader's first entry suspends all workers, which concerns every lease.
            if self.is_up {
                self.running.index = Some(self.find_all_running(state));
            }
            return;
        };

        workers.sort_unstable();
        workers.dedup();
        for worker in workers {
            if let Some(number) = state.worker_no(worker) {
                leases.extend(state.leases_of(number));
            }
        }

        // To look at a lease twice costs less than to sort them.
        leases.dedup();
        for fence in leases {
            match self.running_trial(fence, state) {
                Some(trial) => index.insert(fence, trial),
                None => index.remove(fence),
            }
        }
        self.running.index = Some(index);
    }

    /// Panics if the index differs from what a look at every lease finds.
    pub fn check_running(&self, state: &State) {
        if let Some(index) = &self.running.index {
            assert_eq!(*index, self.find_all_running(state), "running trials");
        }
    }

    fn find_all_running(&self, state: &State) -> RunningIndex {
        let mut index = RunningIndex::default();
        for (fence, _) in state.leases.iter() {
            if let Some(trial) = self.running_trial(fence, state) {
                index.insert(fence, trial);
            }
        }
        index
    }

    /// The trial of this lease, if users should see it as running.
    fn running_trial(&self, fence: Fence, state: &State) -> Option<RunningTrial> {
        let lease = state.leases.get(fence)?;
        // Rank 0 stands for the whole attempt of a step with `nodes`, also if it has ended first.
        if let Some(gang) = state.gang_of(lease) {
            let first = gang.first();
            if first.fence != fence {
                return None;
            }
            if first.end.is_some() {
                return Some(RunningTrial {
                    run: state.runs.get(lease.run_index).number,
                    started_at: first.outcome().map(|outcome| outcome.started_at),
                });
            }
        }
        if !lease.is_live {
            return None;
        }

        let worker = state.workers.get(lease.worker);
        let report = self
            .reported_starts(worker.id)
            .find(|started| started.contains(fence));

        // A disconnected worker cannot tell a new leader what it has started, and a running step
        // must not look idle. So each of its trials that has CPUs is assumed to be running.
        let is_suspended = worker.suspended_since(state.leader_epoch).is_some();
        let is_assumed = is_suspended && lease.is_charged && !lease.awaits_process;
        if report.is_none() && !is_assumed {
            return None;
        }
        Some(RunningTrial {
            run: state.runs.get(lease.run_index).number,
            started_at: report.and_then(|started| started.started_at(fence)),
        })
    }

    /// The starts that a worker has reported on its last broken stream and on its open ones.
    fn reported_starts(&self, worker: WorkerId) -> impl Iterator<Item = &RunningTrials> {
        self.workers.get(&worker).into_iter().flat_map(|known| {
            let on_open_streams = known
                .streams
                .iter()
                .filter_map(|stream| self.sessions.get(stream))
                .flat_map(WorkerSession::reported_starts);
            std::iter::once(&known.running).chain(on_open_streams)
        })
    }
}
