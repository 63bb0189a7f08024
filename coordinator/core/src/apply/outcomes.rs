//! Outcomes and returned leases; each fence gets its own answer.

use std::collections::BTreeSet;

use dagmar_common::graph::{MEMORY, amount_of};
use dagmar_common::ids::{Fence, Incarnation, WorkerId, WorkerNo};
use dagmar_common::lease::{Ending, ExitReason, Outcome, Returned};

use crate::effect::{Applied, Effect, Reply};
use crate::rules::EntryContext;
use crate::rules::end::{Lapse, Loss};
use crate::state::State;
use crate::state::lease::LeaseRow;
use crate::state::run::{MemoryIncrease, ReadyQueue};
use crate::state::worker::Readiness;

/// The memory request after an out-of-memory failure of a trial that had requested none.
const FIRST_MEMORY_BYTES: u64 = 1 << 30;

impl State {
    pub(super) fn outcomes(
        &mut self,
        entry: EntryContext,
        worker: WorkerId,
        outcomes: Vec<Outcome>,
        out: &mut Applied,
    ) -> Reply {
        let Some(worker) = self.worker_no(worker) else { return Reply::Dropped };
        for outcome in outcomes {
            self.outcome(entry, worker, outcome, out);
        }
        Reply::Done
    }

    /// Records the outcome if its fence is the latest of a trial without an outcome. An outcome
    /// that is recorded already is acknowledged again.
    fn outcome(&mut self, entry: EntryContext, by: WorkerNo, outcome: Outcome, out: &mut Applied) {
        let (fence, digest) = (outcome.fence, outcome.digest());
        let Some(lease) = self.leases.get(fence).cloned() else {
            out.effects.push(if self.leases.is_recorded(fence, digest) {
                Effect::Recorded { worker: by, fence }
            } else {
                Effect::Refused { worker: by, fence }
            });
            return;
        };
        if lease.is_live {
            self.release(fence, &lease);
        }
        self.leases.remove(fence);
        self.leases.record(fence, digest);
        if outcome.ending != Ending::Cancelled {
            self.schedule.classes[lease.class as usize].add_sample(outcome.took, &self.ruleset);
        }
        out.effects.push(Effect::Recorded { worker: by, fence });
        let memory_increase = match outcome.ending {
            Ending::Failed(ExitReason::OutOfMemory) => self.prepare_memory_increase(entry, &lease),
            _ => None,
        };
        self.record_outputs(by, &outcome.outputs);
        self.turn(lease.slot, entry, out).record(&lease, by, outcome, memory_increase);
        self.enter_round(lease.slot);
    }

    /// Prepares the queue for retrying an out-of-memory trial with more memory, up to the largest
    /// worker's; None if it already had that much.
    fn prepare_memory_increase(
        &mut self,
        entry: EntryContext,
        lease: &LeaseRow,
    ) -> Option<MemoryIncrease> {
        let class = &self.schedule.classes[lease.class as usize];
        let requested = amount_of(&class.placement.amounts, MEMORY);
        let workers = self.workers.rows.iter();
        let workers = workers.filter(|it| it.readiness != Readiness::Removed && class.fits(it));
        let largest = workers.map(|worker| amount_of(&worker.resources, MEMORY)).max()?;
        let memory = requested.saturating_mul(2).max(FIRST_MEMORY_BYTES).min(largest);
        if memory <= requested {
            return None;
        }
        let class = self.schedule.intern_with_memory(lease.class, memory, entry.now);
        let run = self.runs.get_mut(lease.slot);
        let free = run.memory_increase.get(&lease.node).map_or(0, |before| before.free) + 1;
        let queues = &mut run.queues;
        let known = queues.iter().position(|queue| queue.class == class);
        let queue = known.unwrap_or_else(|| {
            queues.push(ReadyQueue::new(class));
            queues.len() - 1
        });
        Some(MemoryIncrease { queue: queue as u32, memory, free })
    }

    /// Gives the lease's CPUs back to its worker.
    fn release(&mut self, fence: Fence, lease: &LeaseRow) {
        let worker = self.workers.get_mut(lease.worker);
        worker.unlink(&mut self.leases, fence, &self.schedule.classes);
        self.workers.leases -= 1;
        self.schedule.candidates.insert(lease.worker);
        self.schedule.release_mutex(lease.class);
    }

    /// Ends a lease without an outcome. The trial may still be recorded under its fence.
    pub(super) fn lapse(
        &mut self,
        entry: EntryContext,
        fence: Fence,
        lapse: Lapse<'_>,
        out: &mut Applied,
    ) {
        let Some(lease) = self.leases.live(fence).cloned() else { return };
        self.release(fence, &lease);
        if let Some(row) = self.leases.get_mut(fence) {
            row.is_live = false;
        }
        if let Lapse::Lost(Loss { may_run_for: Some(wait), .. }) = lapse {
            self.schedule.hold_mutex(lease.class, entry.now + wait);
        }
        self.prepare_isolation(entry, &lease, lapse);
        self.turn(lease.slot, entry, out).lapse(fence, &lease, lapse);
        self.enter_round(lease.slot);
    }

    /// Creates the isolation queue if the trial must run in isolation after this crash.
    fn prepare_isolation(&mut self, entry: EntryContext, lease: &LeaseRow, lapse: Lapse<'_>) {
        let run = self.runs.get_mut(lease.slot);
        let crashes = u32::from(run.nodes.get(lease.node).crashes) + u32::from(lapse.counts());
        if crashes < self.ruleset.alone_after
            || self.schedule.classes[lease.class as usize].is_alone
        {
            return;
        }
        let alone = self.schedule.intern_isolated(lease.class, entry.now);
        let index = run.queues.len() as u32;
        let queue = run.queues.iter_mut().find(|queue| queue.class == lease.class);
        if let Some(queue) = queue.filter(|queue| queue.alone.is_none()) {
            queue.alone = Some(index);
            run.queues.push(ReadyQueue::new(alone));
        }
    }

    pub(super) fn returned(
        &mut self,
        entry: EntryContext,
        (worker, incarnation): (WorkerId, Incarnation),
        returned: Vec<Returned>,
        out: &mut Applied,
    ) -> Reply {
        let Some(worker) = self.worker_no(worker) else { return Reply::Dropped };
        let is_older = self.workers.get(worker).incarnation != incarnation;
        if is_older {
            return Reply::Dropped;
        }
        let had_cpus = self.charged_leases(worker, &returned);
        for Returned { fence, started, staging_failure } in returned {
            let its_own = self.leases.live(fence).filter(|row| row.worker == worker);
            if let Some(lease) = its_own {
                // The worker returned it unstarted without a recall, so it cannot start it now.
                let waits = !started && !lease.is_recalled;
                let counts = started && had_cpus.contains(&fence);
                let lapse = match staging_failure.as_deref() {
                    Some(reason) if !started => Lapse::NotStaged(reason),
                    _ => Lapse::Returned { started, counts, waits },
                };
                self.lapse(entry, fence, lapse, out);
            }
            // Acknowledged in both cases, so that the worker stops repeating it.
            out.effects.push(Effect::Recorded { worker, fence });
        }
        Reply::Done
    }

    /// The leases of `worker` that occupied CPUs. A supervisor is sent more than it can run, and
    /// all are returned as started when it dies, but only these can have caused the crash.
    fn charged_leases(&self, worker: WorkerNo, returned: &[Returned]) -> BTreeSet<Fence> {
        if !returned.iter().any(|one| one.started) {
            return BTreeSet::new();
        }
        let held = self.held_by(worker).into_iter().filter(|(_, is_charged)| *is_charged);
        held.map(|(fence, _)| fence).collect()
    }
}
