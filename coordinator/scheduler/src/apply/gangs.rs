//! Synchronises the processes of a step with `nodes`, and combines their results.
//!
//! Each rank has its own lease. All ranks wait at a barrier before they start, until every one is
//! prepared. Rank 0 also waits before it ends, until the others have succeeded.
//!
//! When one rank does not succeed, the others are cancelled. Once all have ended, their ends are
//! combined into one outcome or one expiry, to which the rules for any other attempt apply.
//!
//! An interruption, such as a lost worker, takes precedence over any failure. The peers of a rank
//! whose machine has died usually fail long before that loss is known, and that must not cost the
//! step an attempt.

use dagmar_interpreter::rules::lease_expiry::{LeaseExpiry, LeaseLoss};
use dagmar_interpreter::state::gang::{Gang, Interruption, Rank, RankEnd};
use dagmar_interpreter::state::lease::LeaseRow;
use dagmar_state_types::effect::{ApplyOutput, Effect, EntryContext};
use dagmar_state_types::reply::Reply;
use dagmar_types::ids::{Fence, WorkerId, WorkerNo};
use dagmar_types::lease::{Barrier, BarrierNotice, ExitReason, Outcome, TrialStatus};
use dagmar_types::time::Span;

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
        let Some(gang) = self
            .runs
            .get_mut(lease.run_index)
            .gangs
            .get_mut(&lease.node)
        else {
            // Any other trial waits at this barrier for the rate of its pool.
            self.placer
                .await_start(lease.class, notice.fence, self.time);
            return Reply::Done;
        };

        let index = gang.index_of(notice.fence);
        let rank = &mut gang.ranks[index];
        rank.barrier = rank.barrier.max(Some(notice.barrier));
        rank.checkpoint = rank.checkpoint.or(notice.checkpoint);
        if index == 0 {
            gang.address = gang.address.or(notice.address);
        }
        // The worker asks again, because its stream has broken before the answer arrived.
        if notice.barrier == Barrier::Start && gang.has_started && !gang.is_stopping {
            out.effects
                .push(pass_barrier(gang, &gang.ranks[index], Barrier::Start));
        }
        open_barriers(gang, out);
        Reply::Done
    }

    /// Takes the outcome of a rank from `worker`.
    pub(super) fn on_rank_outcome(
        &mut self,
        entry: EntryContext,
        worker: WorkerNo,
        lease: &LeaseRow,
        mut outcome: Outcome,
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
        let index = gang.index_of(fence);
        // A rank that was given up stays lost, because the others have been stopped for it.
        if let Some(end) = &gang.ranks[index].end {
            out.effects.push(match end {
                RankEnd::Reported { digest: known, .. } if *known == digest => {
                    Effect::Recorded { worker, fence }
                }
                _ => Effect::Refused { worker, fence },
            });
            return;
        }

        // A log range with a foreign fence would show the output of another trial.
        outcome.log.take_if(|log| log.fence != fence);
        if index > 0 {
            outcome.clear_results();
        }
        // The signal reaches one rank first, and its peers then fail by themselves.
        if is_step_cancelled && matches!(outcome.status, TrialStatus::Failed(_)) {
            outcome.status = TrialStatus::Cancelled;
        }

        let is_stopped = outcome.status == TrialStatus::Cancelled && !is_step_cancelled;
        let end = if is_stopped && !gang.is_stopping {
            // Nobody has asked for this stop, so the worker is leaving.
            RankEnd::Interrupted(Interruption::default())
        } else if is_stopped && !gang.has_started {
            RankEnd::Withdrawn
        } else {
            RankEnd::Reported {
                outcome: Box::new(outcome),
                digest,
            }
        };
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
        let is_stopping = gang.is_stopping;
        let is_evicted = gang.ranks[gang.index_of(fence)].barrier == Some(Barrier::Eviction);
        let mut interruption = Interruption {
            is_crash: expiry.is_crash() && !is_evicted,
            ..Interruption::default()
        };
        match expiry {
            LeaseExpiry::Returned { started: false, .. } if is_stopping => {
                return self.end_rank(entry, fence, lease, RankEnd::Withdrawn, out);
            }
            LeaseExpiry::Returned { backs_off, .. } => interruption.backs_off = backs_off,
            LeaseExpiry::NotStaged(reason) => interruption.staging_failure = Some(reason.into()),
            LeaseExpiry::Lost(loss) => {
                interruption.is_worker_lost = true;
                interruption.may_run_for = loss.may_run_for;
            }
        }
        self.end_rank(entry, fence, lease, RankEnd::Interrupted(interruption), out);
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
        let Some(gang) = self
            .runs
            .get_mut(lease.run_index)
            .gangs
            .get_mut(&lease.node)
        else {
            return;
        };
        let index = gang.index_of(fence);
        gang.ranks[index].end = Some(end);
        if !gang.ranks[index].has_succeeded() && !gang.is_stopping {
            gang.stop(out);
        }
        open_barriers(gang, out);

        let next = gang.unfinished().next().map(|rank| rank.fence);
        if let Some(next) = next {
            self.placer.pass_slot(lease.class, fence, next);
        }
        self.release_lease(fence, lease);
        self.leases.set_live(fence, false);
        if next.is_none() {
            self.end_gang(entry, lease, out);
        }
    }

    /// Ends the attempt. `last` is the lease of the rank that ended last, as it was while live.
    fn end_gang(&mut self, entry: EntryContext, last: &LeaseRow, out: &mut ApplyOutput) {
        let Some(gang) = self.runs.get_mut(last.run_index).gangs.remove(&last.node) else {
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
        let deciding = deciding_rank(&gang);
        let lease = LeaseRow {
            worker: deciding.worker,
            ..last.clone()
        };
        if let Some(outcome) = self.combined_outcome(&gang, deciding) {
            self.accept_outcome(entry, &lease, deciding.worker, outcome, out);
        } else {
            let at_most_once = self.placer.classes[lease.class].guarantees.at_most_once;
            let expiry = combined_expiry(&gang, at_most_once);
            self.accept_expiry(entry, gang.first().fence, &lease, expiry, out);
        }
        self.turn(lease.run_index, entry, out)
            .record_ranks(&lease, &gang);
    }

    /// The outputs of rank 0 with the status of the deciding rank; None if that has no outcome.
    fn combined_outcome(&self, gang: &Gang, deciding: &Rank) -> Option<Outcome> {
        let decisive = deciding.outcome()?;
        let mut combined = gang.first().outcome().unwrap_or(decisive).clone();
        combined.status = decisive.status;
        // The clocks of two workers may differ, so only their durations can be compared.
        let durations = gang
            .ranks
            .iter()
            .filter_map(Rank::outcome)
            .map(|outcome| outcome.duration);
        combined.duration = durations.fold(Span(0), Span::max);

        if deciding.failure().is_some() {
            let index = gang.index_of(deciding.fence);
            let worker = self.workers.name(deciding.worker);
            combined.last_lines = format!(
                "rank {index} on {worker} failed first\n{}",
                decisive.last_lines
            )
            .into();
            if let Some(exception) = &decisive.metadata.exception {
                combined.metadata.exception = Some(exception.clone());
            }
        }
        Some(combined)
    }
}

/// Lets the ranks pass a barrier if none of them is awaited there any more.
fn open_barriers(gang: &mut Gang, out: &mut ApplyOutput) {
    if gang.is_stopping {
        return;
    }
    if !gang.has_started && gang.unfinished().all(|rank| rank.barrier.is_some()) {
        // A late save of the previous attempt has arrived between the restores of two ranks. They
        // would continue from different epochs, so all of them are prepared again.
        if !gang.agrees_on_checkpoint() {
            return gang.stop(out);
        }
        gang.has_started = true;
        for rank in gang.unfinished() {
            out.effects.push(pass_barrier(gang, rank, Barrier::Start));
        }
    }

    let first = gang.first();
    let is_first_waiting = first.barrier == Some(Barrier::End) && first.end.is_none();
    if is_first_waiting && gang.ranks[1..].iter().all(Rank::has_succeeded) {
        out.effects.push(pass_barrier(gang, first, Barrier::End));
    }
}

fn pass_barrier(gang: &Gang, rank: &Rank, barrier: Barrier) -> Effect {
    Effect::PassBarrier {
        worker: rank.worker,
        notice: BarrierNotice {
            fence: rank.fence,
            barrier,
            address: gang.address,
            checkpoint: None,
        },
    }
}

/// The rank whose end becomes that of the attempt. It is rank 0 if all have succeeded.
fn deciding_rank(gang: &Gang) -> &Rank {
    let ranks = || gang.ranks.iter();
    let interrupted = ranks().find(|rank| rank.interruption().is_some());
    // The earliest failure has usually caused the others. But no peer can cause a lack of memory.
    let failed = ranks()
        .filter(|rank| rank.failure().is_some())
        .min_by_key(|rank| {
            let ended_at = rank
                .outcome()
                .map(|outcome| outcome.started_at.plus(outcome.duration));
            let lacks_memory = matches!(
                rank.failure(),
                Some(ExitReason::OutOfMemory | ExitReason::OutOfGpuMemory)
            );
            (!lacks_memory, ended_at)
        });
    let cancelled = ranks().find(|rank| !rank.has_succeeded());
    interrupted.or(failed).or(cancelled).unwrap_or(gang.first())
}

/// Merges the interruptions of all ranks into one reason why the attempt has no outcome.
fn combined_expiry(gang: &Gang, at_most_once: bool) -> LeaseExpiry<'_> {
    let interruptions = || gang.ranks.iter().filter_map(Rank::interruption);
    let started = gang.has_started;
    let is_crash = started && interruptions().any(|rank| rank.is_crash);
    if interruptions().any(|rank| rank.is_worker_lost) {
        let may_run_for = interruptions().filter_map(|rank| rank.may_run_for).max();
        return LeaseExpiry::Lost(LeaseLoss {
            started,
            is_crash,
            may_run_for,
        });
    }

    // A step is repeated after a staging failure, although its other ranks may have run.
    let must_not_repeat = started && at_most_once;
    match interruptions().find_map(|rank| rank.staging_failure.as_deref()) {
        Some(reason) if !must_not_repeat => LeaseExpiry::NotStaged(reason),
        _ => LeaseExpiry::Returned {
            started,
            is_crash,
            backs_off: interruptions().any(|rank| rank.backs_off),
        },
    }
}
