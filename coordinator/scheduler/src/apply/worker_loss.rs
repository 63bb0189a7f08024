//! Leases that end without an outcome, because their worker is lost or returns them, and leases
//! that a worker reacquires.
//!
//! For each lease, this file decides whether the process may have started, which matters for
//! steps that must not run twice, and whether the loss counts as a crash that the trial may have
//! caused. `rules::lease_expiry` then decides what becomes of the trial.

use dagmar_interpreter::rules::lease_expiry::{LeaseExpiry, LeaseLoss};
use dagmar_interpreter::state::lease::LeaseRow;
use dagmar_state_types::effect::{ApplyOutput, Effect, EntryContext};
use dagmar_state_types::reply::Reply;
use dagmar_types::collections::SortedSet;
use dagmar_types::ids::{Fence, Incarnation, WorkerId, WorkerNo};
use dagmar_types::lease::ReturnedLease;
use dagmar_types::time::Span;

use crate::state::SchedulerState;

/// A live lease of a worker, as it was when `snapshot_leases` listed it.
pub(super) struct LeaseSnapshot {
    pub(crate) fence: Fence,
    /// Whether the lease occupied CPUs. Otherwise it was prefetched, and waited for them. Unless the
    /// worker says otherwise, only a charged lease is assumed to have started.
    pub(crate) is_charged: bool,
}

impl SchedulerState {
    /// Ends each lease of a suspended worker whose `lost_after` has elapsed in log time. Once no
    /// lease is left, the worker is lost.
    ///
    /// The command is dropped if it comes too early, or if the entry has too few units of work left
    /// to end all those leases. The leader then proposes it again.
    pub fn on_worker_lost(
        &mut self,
        entry: EntryContext,
        worker: WorkerId,
        started: &[Fence],
        unsent: &[Fence],
        units: &mut u32,
        out: &mut ApplyOutput,
    ) -> Reply {
        let Some(worker) = self.workers.present_number(worker) else {
            return Reply::Dropped;
        };
        let row = self.workers.get(worker);
        let Some(since) = row.suspended_since(self.leader_epoch) else {
            return Reply::Dropped;
        };

        let has_elapsed = |lost_after: Span| since + lost_after <= entry.now;
        let mut expired = self.snapshot_leases(worker);
        expired.retain(|lease| has_elapsed(self.lost_after(worker, lease.fence)));
        let count = expired.len() as u32;
        let loses_all = count == row.leases;
        // The first command of an entry always fits, or a large worker could never be lost.
        // `apply_command` has already counted one unit for this command.
        let is_first_command = *units <= 1;
        let fits_entry = is_first_command || *units + count <= self.ruleset.entry_units;
        let is_early = expired.is_empty() && !has_elapsed(row.lost_after);
        if is_early || !fits_entry {
            return Reply::Dropped;
        }

        *units += count;
        self.suspend(worker, entry);
        if loses_all {
            self.workers.get_mut(worker).lose();
        }

        let started: SortedSet<_> = started.iter().collect();
        let unsent: SortedSet<_> = unsent.iter().collect();
        for LeaseSnapshot { fence, is_charged } in expired {
            // A trial not known to have started is not blamed for the loss of its worker.
            let is_unsent = unsent.contains(&fence);
            let is_crash = started.contains(&fence) && !is_unsent;
            let may_have_started = is_charged && !is_unsent;

            // After `lost_after` every exclusive process has stopped by itself.
            let loss = LeaseLoss {
                started: is_crash || may_have_started,
                is_crash,
                may_run_for: None,
            };
            self.expire_lease(entry, fence, LeaseExpiry::Lost(loss), out);
        }
        Reply::Done
    }

    /// Lists the worker's leases. Call this before ending any of them: ending a lease gives its
    /// CPUs to the next one, which would then look as if it had started.
    pub(super) fn snapshot_leases(&self, worker: WorkerNo) -> Vec<LeaseSnapshot> {
        let is_charged = |fence| {
            self.leases
                .live(fence)
                .is_some_and(|lease| !lease.is_prefetched())
        };
        self.leases_of(worker)
            .map(|fence| LeaseSnapshot {
                fence,
                is_charged: is_charged(fence),
            })
            .collect()
    }

    pub fn on_returned(
        &mut self,
        entry: EntryContext,
        worker: WorkerId,
        incarnation: Incarnation,
        returned: Vec<ReturnedLease>,
        out: &mut ApplyOutput,
    ) -> Reply {
        let Some(worker) = self.worker_no(worker) else {
            return Reply::Dropped;
        };
        // A removed worker has no lease left to end, but still needs the acknowledgements.
        let row = self.workers.find(worker);
        let is_older = row.is_some_and(|row| row.incarnation != incarnation);
        if is_older {
            return Reply::Dropped;
        }

        // A worker sends its supervisor more trials than can run at once, and returns all of them
        // as started if the supervisor dies. Only those with CPUs can have caused that crash.
        let charged = if returned.iter().any(|lease| lease.started) {
            self.charged_leases(worker)
        } else {
            SortedSet::new()
        };
        for ReturnedLease {
            fence,
            started,
            staging_failure,
        } in returned
        {
            let own_lease = self.leases.live(fence).filter(|row| row.worker == worker);
            if let Some(lease) = own_lease {
                // A worker that gives a lease back unasked and unstarted cannot run the trial at
                // the moment, so the trial should not be granted again at once.
                let backs_off = !started && !lease.is_recalled;
                let is_crash = started && charged.contains(&fence);
                let expiry = match staging_failure.as_deref() {
                    Some(reason) if !started => LeaseExpiry::NotStaged(reason),
                    _ => LeaseExpiry::Returned {
                        started,
                        is_crash,
                        backs_off,
                    },
                };
                self.expire_lease(entry, fence, expiry, out);
            }

            // Acknowledge even a lease that has ended already, or the worker keeps returning it.
            out.effects.push(Effect::Recorded { worker, fence });
        }
        Reply::Done
    }

    fn charged_leases(&self, worker: WorkerNo) -> SortedSet<Fence> {
        self.snapshot_leases(worker)
            .into_iter()
            .filter(|lease| lease.is_charged)
            .map(|lease| lease.fence)
            .collect()
    }

    /// Ends a lease without an outcome. The trial may still be recorded under its fence.
    pub(super) fn expire_lease(
        &mut self,
        entry: EntryContext,
        fence: Fence,
        expiry: LeaseExpiry<'_>,
        out: &mut ApplyOutput,
    ) {
        let Some(lease) = self.leases.live(fence).cloned() else {
            return;
        };
        if self.gang_of(&lease).is_some() {
            return self.on_rank_expired(entry, fence, &lease, expiry, out);
        }
        self.release_lease(fence, &lease);
        self.leases.expire(fence);
        self.accept_expiry(entry, fence, &lease, expiry, out);
    }

    /// Ends an attempt without an outcome. Its lease has been released already.
    pub(super) fn accept_expiry(
        &mut self,
        entry: EntryContext,
        fence: Fence,
        lease: &LeaseRow,
        expiry: LeaseExpiry<'_>,
        out: &mut ApplyOutput,
    ) {
        // An exclusive step must never run twice at once, so the step and its pool slot stay
        // blocked until the old process has certainly stopped.
        if let LeaseExpiry::Lost(LeaseLoss {
            may_run_for: Some(wait),
            ..
        }) = expiry
            && self.placer.classes[lease.class].guarantees.exclusive
        {
            self.lost_processes.insert(
                self.runs.get(lease.run_index),
                lease.node,
                entry.now + wait,
            );
            self.placer.keep_slot_until(lease.class, entry.now + wait);
        }

        if let LeaseExpiry::NotStaged(reason) = expiry {
            self.note_failure(entry, lease, reason, out);
        }
        self.prepare_isolation(entry, lease, expiry);
        self.turn(lease.run_index, entry, out)
            .on_lease_expired(fence, lease, expiry);
        self.enqueue_run(lease.run_index);
    }

    /// Creates the isolation queue if the trial must run in isolation after this crash.
    fn prepare_isolation(
        &mut self,
        entry: EntryContext,
        lease: &LeaseRow,
        expiry: LeaseExpiry<'_>,
    ) {
        let run = self.runs.get_mut(lease.run_index);
        let crashes = u32::from(run.nodes.get(lease.node).crashes) + u32::from(expiry.is_crash());
        if crashes < self.ruleset.isolate_after || self.placer.classes[lease.class].is_isolated {
            return;
        }

        let isolated = self.placer.intern_isolated(lease.class, entry.now);
        if run.queues.add_isolated(lease.class, isolated) {
            self.add_to_classes(lease.run_index);
        }
    }

    /// Gives an expired lease back to its worker, with CPUs if any are free. Returns whether the
    /// worker now holds the lease.
    pub(super) fn reacquire_lease(
        &mut self,
        entry: EntryContext,
        worker: WorkerNo,
        fence: Fence,
        out: &mut ApplyOutput,
    ) -> bool {
        // Already reacquired. Returning false would have the running trial killed.
        if self
            .leases
            .live(fence)
            .is_some_and(|lease| lease.worker == worker)
        {
            return true;
        }

        let row = self.workers.get(worker);
        // A worker's leases form a list in the order of their fences, which grows only at its end.
        let can_append = row.leases < self.ruleset.worker_leases && row.last_lease < fence.0;
        let Some(lease) = self.leases.get(fence) else {
            return false;
        };

        let class = &self.placer.classes[lease.class];
        let rejoins_process = self.process_of(lease).is_some();
        let has_share = if rejoins_process {
            self.has_room_in_process(lease)
        } else {
            self.exhausted_quota(lease.class).is_none()
        };
        // Another trial may have taken its place in the pool, the process or the quota by now. The
        // rate of the pool does not matter, because the trial has had its turn.
        let is_allowed = has_share
            && !self.awaits_other_processes(lease.class)
            && row.namespaces.contains(&class.namespace)
            && self.is_compatible(row, class);

        // Free CPUs go to the prefetched leases first, because they are earlier in the list.
        let has_prefetched = row.has_prefetched();
        let has_cpus = !has_prefetched && (rejoins_process || class.free_capacity(row) > 0);
        // A queued lease can wait only for CPUs, not for other resources.
        let may_queue =
            rejoins_process || (class.placement.amounts.is_empty() && lease.process.is_none());
        if !can_append
            || !is_allowed
            || !(has_cpus || may_queue)
            || !self.can_reacquire(worker, fence)
        {
            return false;
        }

        let run_index = lease.run_index;
        let node = lease.node;
        self.leases.reacquire(fence);
        self.occupy(fence, has_cpus);
        self.turn(run_index, entry, out).on_lease_reacquired(node);
        true
    }
}
