//! Outcomes and returned leases; each fence is acknowledged separately.

use std::collections::BTreeSet;

use dagmar_common::graph::{MEMORY, amount_of};
use dagmar_common::ids::{Fence, Incarnation, WorkerId, WorkerNo};
use dagmar_common::lease::{ExitReason, Outcome, ReturnedLease, TrialStatus};

use crate::effect::{ApplyOutput, Effect, Reply};
use crate::rules::EntryContext;
use crate::rules::end::{LeaseExpiry, LeaseLoss};
use crate::state::State;
use crate::state::lease::LeaseRow;
use crate::state::run::{MemoryIncrease, ReadyQueue};
use crate::state::worker::Readiness;

/// The memory request after an out-of-memory failure of a trial that had requested none.
const INITIAL_MEMORY_BYTES: u64 = 1 << 30;

impl State {
    pub(super) fn on_outcomes(
        &mut self,
        entry: EntryContext,
        worker: WorkerId,
        outcomes: Vec<Outcome>,
        out: &mut ApplyOutput,
    ) -> Reply {
        let Some(worker) = self.worker_no(worker) else { return Reply::Dropped };
        for outcome in outcomes {
            self.on_outcome(entry, worker, outcome, out);
        }
        Reply::Done
    }

    /// Records the outcome if its fence is the latest of a trial without an outcome. An outcome
    /// that is recorded already is acknowledged again.
    fn on_outcome(
        &mut self,
        entry: EntryContext,
        worker: WorkerNo,
        outcome: Outcome,
        out: &mut ApplyOutput,
    ) {
        let (fence, digest) = (outcome.fence, outcome.digest());
        let Some(lease) = self.leases.get(fence).cloned() else {
            out.effects.push(if self.leases.is_recorded(fence, digest) {
                Effect::Recorded { worker, fence }
            } else {
                Effect::Refused { worker, fence }
            });
            return;
        };
        if lease.is_live {
            self.release_lease(fence, &lease);
        }
        self.leases.remove(fence);
        self.leases.record(fence, digest);
        if outcome.status != TrialStatus::Cancelled {
            self.scheduler.classes[lease.class as usize]
                .add_sample(outcome.duration, &self.ruleset);
        }
        out.effects.push(Effect::Recorded { worker, fence });
        let memory_increase = match outcome.status {
            TrialStatus::Failed(ExitReason::OutOfMemory) => {
                self.prepare_memory_increase(entry, &lease)
            }
            _ => None,
        };
        self.record_outputs(worker, &outcome.outputs);
        self.turn(lease.slot, entry, out).record_outcome(&lease, worker, outcome, memory_increase);
        self.enqueue_run(lease.slot);
    }

    /// Prepares the queue for retrying an out-of-memory trial with more memory, up to the largest
    /// worker's; None if it already had that much.
    fn prepare_memory_increase(
        &mut self,
        entry: EntryContext,
        lease: &LeaseRow,
    ) -> Option<MemoryIncrease> {
        let class = &self.scheduler.classes[lease.class as usize];
        let requested = amount_of(&class.placement.amounts, MEMORY);
        let workers = self.workers.rows.iter();
        let workers =
            workers.filter(|worker| worker.readiness != Readiness::Removed && class.fits(worker));
        let largest = workers.map(|worker| amount_of(&worker.resources, MEMORY)).max()?;
        let memory = requested.saturating_mul(2).max(INITIAL_MEMORY_BYTES).min(largest);
        if memory <= requested {
            return None;
        }
        let class = self.scheduler.intern_with_memory(lease.class, memory, entry.now);
        let run = self.runs.get_mut(lease.slot);
        let extra_attempts =
            run.memory_increases.get(&lease.node).map_or(0, |previous| previous.extra_attempts) + 1;
        let queues = &mut run.queues;
        let existing = queues.iter().position(|queue| queue.class == class);
        let queue = existing.unwrap_or_else(|| {
            queues.push(ReadyQueue::new(class));
            queues.len() - 1
        });
        Some(MemoryIncrease { queue: queue as u32, memory, extra_attempts })
    }

    /// Gives the lease's CPUs back to its worker.
    fn release_lease(&mut self, fence: Fence, lease: &LeaseRow) {
        let worker = self.workers.get_mut(lease.worker);
        worker.unlink(&mut self.leases, fence, &self.scheduler.classes);
        self.workers.leases -= 1;
        self.scheduler.candidates.insert(lease.worker);
        self.scheduler.release_mutex(lease.class);
    }

    /// Ends a lease without an outcome. The trial may still be recorded under its fence.
    pub(super) fn expire_lease(
        &mut self,
        entry: EntryContext,
        fence: Fence,
        expiry: LeaseExpiry<'_>,
        out: &mut ApplyOutput,
    ) {
        let Some(lease) = self.leases.live(fence).cloned() else { return };
        self.release_lease(fence, &lease);
        if let Some(row) = self.leases.get_mut(fence) {
            row.is_live = false;
        }
        if let LeaseExpiry::Lost(LeaseLoss { may_run_for: Some(wait), .. }) = expiry {
            self.scheduler.hold_mutex(lease.class, entry.now + wait);
        }
        self.prepare_isolation(entry, &lease, expiry);
        self.turn(lease.slot, entry, out).on_lease_expired(fence, &lease, expiry);
        self.enqueue_run(lease.slot);
    }

    /// Creates the isolation queue if the trial must run in isolation after this crash.
    fn prepare_isolation(
        &mut self,
        entry: EntryContext,
        lease: &LeaseRow,
        expiry: LeaseExpiry<'_>,
    ) {
        let run = self.runs.get_mut(lease.slot);
        let crashes = u32::from(run.nodes.get(lease.node).crashes) + u32::from(expiry.is_crash());
        if crashes < self.ruleset.isolate_after
            || self.scheduler.classes[lease.class as usize].is_isolated
        {
            return;
        }
        let isolated = self.scheduler.intern_isolated(lease.class, entry.now);
        let index = run.queues.len() as u32;
        let queue = run.queues.iter_mut().find(|queue| queue.class == lease.class);
        if let Some(queue) = queue.filter(|queue| queue.isolated.is_none()) {
            queue.isolated = Some(index);
            run.queues.push(ReadyQueue::new(isolated));
        }
    }

    pub(super) fn on_returned(
        &mut self,
        entry: EntryContext,
        (worker, incarnation): (WorkerId, Incarnation),
        returned: Vec<ReturnedLease>,
        out: &mut ApplyOutput,
    ) -> Reply {
        let Some(worker) = self.worker_no(worker) else { return Reply::Dropped };
        let is_older = self.workers.get(worker).incarnation != incarnation;
        if is_older {
            return Reply::Dropped;
        }
        let charged = self.charged_leases(worker, &returned);
        for ReturnedLease { fence, started, staging_failure } in returned {
            let own_lease = self.leases.live(fence).filter(|row| row.worker == worker);
            if let Some(lease) = own_lease {
                // The worker returned it unstarted without a recall, so it cannot start it now.
                let backs_off = !started && !lease.is_recalled;
                let is_crash = started && charged.contains(&fence);
                let expiry = match staging_failure.as_deref() {
                    Some(reason) if !started => LeaseExpiry::NotStaged(reason),
                    _ => LeaseExpiry::Returned { started, is_crash, backs_off },
                };
                self.expire_lease(entry, fence, expiry, out);
            }
            // Acknowledged in both cases, so that the worker stops repeating it.
            out.effects.push(Effect::Recorded { worker, fence });
        }
        Reply::Done
    }

    /// The leases of `worker` that occupied CPUs. A supervisor is sent more than it can run, and
    /// all are returned as started when it dies, but only these can have caused the crash.
    fn charged_leases(&self, worker: WorkerNo, returned: &[ReturnedLease]) -> BTreeSet<Fence> {
        if !returned.iter().any(|lease| lease.started) {
            return BTreeSet::new();
        }
        let held =
            self.leases_with_charge(worker).into_iter().filter(|(_, is_charged)| *is_charged);
        held.map(|(fence, _)| fence).collect()
    }
}
