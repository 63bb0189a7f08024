//! Frees the leases of the ranks of a step with `nodes`, and ends its attempt with the last one.
//!
//! The interpreter's `rules::gangs` synchronises the ranks, and combines their results.

use dagmar_interpreter::rules::lease_expiry::LeaseExpiry;
use dagmar_interpreter::state::gang::RankEnd;
use dagmar_interpreter::state::lease::LeaseRow;
use dagmar_state_types::effect::{ApplyOutput, Effect, EntryContext};
use dagmar_state_types::reply::Reply;
use dagmar_types::ids::{Fence, WorkerId, WorkerNo};
use dagmar_types::lease::{BarrierNotice, Outcome};

use crate::state::SchedulerState;

impl SchedulerState {
    pub fn on_barrier_reached(
        &mut self,
        worker: WorkerId,
        notice: BarrierNotice,
        out: &mut ApplyOutput,
    ) -> Reply {
        let worker = self.worker_no(worker);
        let lease = self.leases.live(notice.fence);
        let Some(lease) = lease.filter(|lease| Some(lease.worker) == worker) else {
            return Reply::Dropped;
        };
        let Some(gang) = self.runs.get_mut(lease.run_index).gang_mut(lease.node) else {
            // Any other trial waits at this barrier for the rate of its pool.
            self.placer
                .await_start(lease.class, notice.fence, self.time);
            return Reply::Done;
        };

        gang.on_barrier_reached(&notice, out);
        Reply::Done
    }

    /// Takes the outcome of a rank from `worker`.
    pub(super) fn on_rank_outcome(
        &mut self,
        entry: EntryContext,
        worker: WorkerNo,
        lease: &LeaseRow,
        outcome: Outcome,
        out: &mut ApplyOutput,
    ) {
        let fence = outcome.fence;
        let digest = outcome.digest();
        let is_step_cancelled = self
            .turn(lease.run_index, entry, out)
            .expects_cancellation(lease.node);
        let Some(gang) = self.gang_of(lease) else {
            return;
        };
        // A rank that was given up stays lost, because the others have been stopped for it.
        if let Some(end) = &gang.ranks[gang.index_of(fence)].end {
            out.effects.push(match end {
                RankEnd::Reported { digest: known, .. } if *known == digest => {
                    Effect::Recorded { worker, fence }
                }
                _ => Effect::Refused { worker, fence },
            });
            return;
        }

        let end = gang.end_by_outcome(outcome, digest, is_step_cancelled);
        out.effects.push(Effect::Recorded { worker, fence });
        self.end_rank(entry, fence, lease, end, out);
    }

    pub(super) fn on_rank_expired(
        &mut self,
        entry: EntryContext,
        fence: Fence,
        lease: &LeaseRow,
        expiry: LeaseExpiry<'_>,
        out: &mut ApplyOutput,
    ) {
        let Some(gang) = self.gang_of(lease) else {
            return;
        };
        let end = gang.end_by_expiry(fence, expiry);
        self.end_rank(entry, fence, lease, end, out);
    }

    /// Records the end of one rank and frees its resources. The last rank also ends the attempt.
    fn end_rank(
        &mut self,
        entry: EntryContext,
        fence: Fence,
        lease: &LeaseRow,
        end: RankEnd,
        out: &mut ApplyOutput,
    ) {
        let Some(gang) = self.runs.get_mut(lease.run_index).gang_mut(lease.node) else {
            return;
        };
        gang.end_rank(fence, end, out);

        let next = gang.unfinished().next().map(|rank| rank.fence);
        if let Some(next) = next {
            self.placer.pass_slot(lease.class, fence, next);
        }
        self.release_lease(fence, lease);
        self.leases.expire(fence);
        if next.is_none() {
            self.end_gang(entry, lease, out);
        }
    }

    /// Ends the attempt. `last` is the lease of the rank that ended last, as it was while live.
    fn end_gang(&mut self, entry: EntryContext, last: &LeaseRow, out: &mut ApplyOutput) {
        let Some(gang) = self.runs.get_mut(last.run_index).take_gang(last.node) else {
            return;
        };
        // No late outcome can count, because the ranks succeed only together.
        for rank in &gang.ranks {
            self.leases.remove(rank.fence);
            if let Some(RankEnd::Reported { digest, .. }) = rank.end {
                self.leases.record(rank.fence, digest);
            }
            if rank.has_succeeded() {
                self.note_success(last, rank.worker);
            }
        }
        self.restart_gang_wait(last.class);

        // The next attempt prefers other workers than that of the deciding rank.
        let deciding = gang.deciding_rank();
        let lease = LeaseRow {
            worker: deciding.worker,
            ..last.clone()
        };
        if let Some(outcome) = gang.combined_outcome(deciding, self.workers.name(deciding.worker)) {
            self.accept_outcome(entry, &lease, deciding.worker, outcome, out);
        } else {
            let at_most_once = self.placer.classes[lease.class].guarantees.at_most_once;
            let expiry = gang.combined_expiry(at_most_once);
            self.accept_expiry(entry, gang.first().fence, &lease, expiry, out);
        }
        self.turn(lease.run_index, entry, out)
            .record_ranks(&lease, &gang);
    }
}
