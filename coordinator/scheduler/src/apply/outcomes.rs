//! The outcomes of trials; each fence is acknowledged separately.
//!
//! A fence is the number of a lease. A worker keeps each outcome and sends it again after every
//! reconnect until it is answered, so duplicates and outcomes of superseded leases are normal.

use dagmar_interpreter::rules::lease_expiry::LeaseExpiry;
use dagmar_interpreter::state::lease::LeaseRow;
use dagmar_interpreter::state::run::{MemoryIncrease, StopReason};
use dagmar_run_log::{display, error_line_of, run_error_of};
use dagmar_state_types::effect::{ApplyOutput, Effect, EntryContext};
use dagmar_state_types::reply::Reply;
use dagmar_types::graph::{MEMORY, Placement, amount_of};
use dagmar_types::ids::{Fence, WorkerId, WorkerNo};
use dagmar_types::lease::{ExitReason, Outcome, TrialStatus, truncate_reason};

use crate::event::SchedulerEvent;
use crate::state::SchedulerState;

/// The memory request after an out-of-memory failure of a trial that had requested none.
const INITIAL_MEMORY_BYTES: u64 = 1 << 30;
/// The errors of a start that depend on the host: ENOENT, ENOEXEC, EACCES, and ECONNREFUSED from
/// its container engine. Changing this needs a new rule level.
const HOST_ERRNOS: [i32; 4] = [2, 8, 13, 111];

impl SchedulerState {
    pub fn on_outcomes(
        &mut self,
        entry: EntryContext,
        worker: WorkerId,
        outcomes: Vec<Outcome>,
        out: &mut ApplyOutput,
    ) -> Reply {
        let Some(worker) = self.worker_no(worker) else {
            return Reply::Dropped;
        };
        for outcome in outcomes {
            self.on_outcome(entry, worker, outcome, out);
        }
        Reply::Done
    }

    pub fn on_checkpointed(&mut self, fence: Fence) -> Reply {
        let Some(lease) = self.leases.get(fence) else {
            return Reply::Dropped;
        };
        let run = self.runs.get_mut(lease.run_index);
        run.on_checkpointed(lease.node);
        Reply::Done
    }

    /// Records the outcome if its fence is the latest of a trial without an outcome, and was granted
    /// to this worker. An outcome that is recorded already is acknowledged again.
    fn on_outcome(
        &mut self,
        entry: EntryContext,
        worker: WorkerNo,
        mut outcome: Outcome,
        out: &mut ApplyOutput,
    ) {
        let fence = outcome.fence;
        let digest = outcome.digest();
        let Some(lease) = self.own_lease(worker, fence).cloned() else {
            out.effects.push(if self.leases.is_recorded(fence, digest) {
                Effect::Recorded { worker, fence }
            } else {
                Effect::Refused { worker, fence }
            });
            return;
        };

        if self.may_start_elsewhere(&lease, outcome.status) {
            let expiry = LeaseExpiry::NotStaged(&describe_failure(&outcome));
            self.expire_lease(entry, fence, expiry, out);
            out.effects.push(Effect::Recorded { worker, fence });
            return;
        }
        if self.gang_of(&lease).is_some() {
            return self.on_rank_outcome(entry, worker, &lease, outcome, out);
        }

        // The step was not cancelled, so the worker is leaving. The step has neither ended nor
        // crashed, and runs again unless it is not idempotent.
        if outcome.status == TrialStatus::Cancelled
            && !self
                .turn(lease.run_index, entry, out)
                .expects_cancellation(lease.node)
        {
            let eviction = LeaseExpiry::Returned {
                started: true,
                is_crash: false,
                backs_off: false,
            };
            self.expire_lease(entry, fence, eviction, out);
            out.effects.push(Effect::Recorded { worker, fence });
            return;
        }

        // Drop a log range with a foreign fence. Otherwise this run would show the output of
        // another trial, and delete it along with its own.
        outcome.log.take_if(|log| log.fence != fence);
        // An expired lease has given up its CPUs already, but its outcome still counts.
        if lease.is_live {
            self.release_lease(fence, &lease);
        }
        self.leases.remove(fence);
        self.leases.record(fence, digest);
        out.effects.push(Effect::Recorded { worker, fence });
        self.accept_outcome(entry, &lease, worker, outcome, out);
    }

    /// Whether the trial has run none of its code, because its worker lacks a program or a directory
    /// that another worker may have.
    fn may_start_elsewhere(&mut self, lease: &LeaseRow, status: TrialStatus) -> bool {
        let TrialStatus::Failed(ExitReason::NotStarted(errno)) = status else {
            return false;
        };
        // The other ranks of a step with `nodes` may have started.
        let class = &self.placer.classes[lease.class];
        if !HOST_ERRNOS.contains(&errno) || (class.is_gang() && class.guarantees.at_most_once) {
            return false;
        }

        // Once every worker has lacked the program, the step is at fault.
        let avoidance = self.runs.get(lease.run_index).avoidances.get(&lease.node);
        let tried_before = avoidance.map_or(0, |avoidance| {
            let others = avoidance
                .workers
                .iter()
                .filter(|other| **other != lease.worker);
            others.count().min(avoidance.staging_failures as usize)
        });
        self.review_changed_workers();
        let needed = self.workers_needed(lease.class);
        let mut workers = self.fitting_workers(lease.class);
        workers.nth(tried_before + needed).is_some()
    }

    /// Lets an outcome count for or against its worker, if it says anything about that.
    fn judge_worker(
        &mut self,
        entry: EntryContext,
        lease: &LeaseRow,
        outcome: &Outcome,
        out: &mut ApplyOutput,
    ) {
        let turn = self.turn(lease.run_index, entry, out);
        let is_unanswered_poll = turn.is_unanswered_poll(lease.node, outcome.status);
        let is_cached = outcome.metadata.cached_from_run().is_some();
        match outcome.status {
            _ if is_unanswered_poll || is_cached => {}
            TrialStatus::Cancelled
            | TrialStatus::Failed(ExitReason::OutOfMemory | ExitReason::OutOfGpuMemory) => {}
            TrialStatus::Succeeded => self.note_success(lease, lease.worker),
            TrialStatus::Failed(_) => {
                self.note_failure(entry, lease, &describe_failure(outcome), out);
            }
        }
    }

    /// Ends an attempt with this outcome. Its lease has been released and removed already.
    pub(super) fn accept_outcome(
        &mut self,
        entry: EntryContext,
        lease: &LeaseRow,
        worker: WorkerNo,
        outcome: Outcome,
        out: &mut ApplyOutput,
    ) {
        // A cancelled trial says nothing about how long trials of its class take.
        if outcome.status != TrialStatus::Cancelled {
            self.placer
                .add_sample(lease.class, outcome.duration, &self.ruleset);
        }

        self.judge_worker(entry, lease, &outcome, out);

        let larger = match outcome.status {
            TrialStatus::Failed(ExitReason::OutOfMemory) => self.with_more_memory(lease),
            TrialStatus::Failed(ExitReason::OutOfGpuMemory) => self.with_larger_gpu_share(lease),
            _ => None,
        };
        let memory_increase = larger.map(|larger| self.prepare_increase(entry, lease, larger));

        if let Some(source) = outcome.metadata.cached_from_run() {
            self.placer.return_turn(lease.class, entry.now);
            self.events.push_back(SchedulerEvent::ReusedResult {
                run: self.runs.get(lease.run_index).number,
                source,
                started_at: entry.wall.minus(outcome.duration),
            });
        }
        let stop = run_error_of(&outcome.metadata).map(|error| StopReason::Error {
            reason: truncate_reason(&error).into(),
        });
        self.record_outputs(worker, &outcome);
        self.runs
            .get_mut(lease.run_index)
            .record_resident(lease.node, worker);
        self.turn(lease.run_index, entry, out).record_outcome(
            lease,
            worker,
            outcome,
            memory_increase,
        );
        // The step with the wrong result may have succeeded long ago, so only the run can fail.
        if let Some(stop) = stop {
            self.stop_unless_stopping(lease.run_index, stop);
        }
        self.enqueue_run(lease.run_index);
    }

    /// The placement for retrying a trial that ran out of memory: twice its request, but at most
    /// what the largest worker and the quota allow. None if that is no increase.
    fn with_more_memory(&mut self, lease: &LeaseRow) -> Option<Placement> {
        self.review_changed_workers();
        let class = &self.placer.classes[lease.class];
        let requested = amount_of(&class.placement.amounts, MEMORY);
        // A step with `nodes` needs that much on each of its workers.
        let worker = self
            .fitting_workers(lease.class)
            .nth(self.workers_needed(lease.class) - 1)?;
        let largest_worker = amount_of(&self.workers.get(worker).resources, MEMORY);
        let quota = self.namespaces.quota(&class.namespace).memory;
        let largest =
            largest_worker.min(quota.unwrap_or(u64::MAX) / u64::from(class.placement.rank_count()));
        let memory = requested
            .saturating_mul(2)
            .max(INITIAL_MEMORY_BYTES)
            .min(largest);
        (memory > requested).then(|| class.placement.with_memory(memory))
    }

    /// The same for a trial that ran out of its share of a GPU.
    fn with_larger_gpu_share(&self, lease: &LeaseRow) -> Option<Placement> {
        let class = &self.placer.classes[lease.class];
        let larger = class.placement.with_twice_the_gpu_share()?;
        let quota = self.namespaces.quota(&class.namespace).gpus;
        let is_within_quota = quota.is_none_or(|gpus| larger.gpus_of_all_ranks() <= gpus);
        is_within_quota.then_some(larger)
    }

    /// Finds or adds the run's queue for retrying a trial with a larger placement.
    fn prepare_increase(
        &mut self,
        entry: EntryContext,
        lease: &LeaseRow,
        placement: Placement,
    ) -> MemoryIncrease {
        let amounts = placement.amounts.clone();
        let class = self.placer.intern_larger(lease.class, placement, entry.now);
        let run = self.runs.get_mut(lease.run_index);
        let increase = run.prepare_increase(lease.node, class, amounts);
        self.add_to_classes(lease.run_index);
        increase
    }
}

/// The error that a failed trial has printed, or else how it has ended.
fn describe_failure(outcome: &Outcome) -> String {
    let TrialStatus::Failed(reason) = outcome.status else {
        return String::new();
    };
    match error_line_of(&outcome.last_lines, Some(reason)) {
        "" => display::exit_reason(reason),
        line => truncate_reason(line).to_owned(),
    }
}
