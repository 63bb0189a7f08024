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

use std::sync::Arc;

use dagmar_state_types::effect::{ApplyOutput, Effect};
use dagmar_types::ids::{Fence, WorkerNo};
use dagmar_types::lease::{Barrier, BarrierNotice, ExitReason, Outcome, TrialStatus};
use dagmar_types::time::Span;

use super::RunTurn;
use super::lease_expiry::{LeaseExpiry, LeaseLoss};
use crate::state::footprint;
use crate::state::gang::{Gang, Interruption, Rank, RankEnd};
use crate::state::lease::LeaseRow;
use crate::state::run::RunRow;

impl RunRow {
    /// Records the ranks of a node that has just been leased, one on each of the `workers`.
    pub fn start_gang(&mut self, row: u32, workers: &[WorkerNo]) {
        let fences = self.nodes.get(row).fence..;
        let ranks = fences.zip(workers).map(|(fence, worker)| Rank {
            fence: Fence(fence),
            worker: *worker,
            ..Rank::default()
        });
        let gang = Gang {
            ranks: ranks.collect(),
            ..Gang::default()
        };
        self.gangs.insert(row, gang);
    }

    pub fn gang_mut(&mut self, row: u32) -> Option<&mut Gang> {
        self.gangs.get_mut(&row)
    }

    pub fn take_gang(&mut self, row: u32) -> Option<Gang> {
        self.gangs.remove(&row)
    }
}

impl Gang {
    pub fn on_barrier_reached(&mut self, notice: &BarrierNotice, out: &mut ApplyOutput) {
        let index = self.index_of(notice.fence);
        let rank = &mut self.ranks[index];
        rank.barrier = rank.barrier.max(Some(notice.barrier));
        rank.checkpoint = rank.checkpoint.or(notice.checkpoint);
        if index == 0 {
            self.address = self.address.or(notice.address);
        }
        // The worker asks again, because its stream has broken before the answer arrived.
        if notice.barrier == Barrier::Start && self.has_started && !self.is_stopping {
            out.effects
                .push(self.pass_barrier(&self.ranks[index], Barrier::Start));
        }
        self.open_barriers(out);
    }

    /// How a rank ends that reports this outcome, whose `digest` was taken as it arrived.
    pub fn end_by_outcome(
        &self,
        mut outcome: Outcome,
        digest: u64,
        is_step_cancelled: bool,
    ) -> RankEnd {
        let fence = outcome.fence;
        // A log range with a foreign fence would show the output of another trial.
        outcome.log.take_if(|log| log.fence != fence);
        if self.index_of(fence) > 0 {
            outcome.clear_results();
        }
        // The signal reaches one rank first, and its peers then fail by themselves.
        if is_step_cancelled && matches!(outcome.status, TrialStatus::Failed(_)) {
            outcome.status = TrialStatus::Cancelled;
        }

        let is_stopped = outcome.status == TrialStatus::Cancelled && !is_step_cancelled;
        if is_stopped && !self.is_stopping {
            // Nobody has asked for this stop, so the worker is leaving.
            RankEnd::Interrupted(Interruption::default())
        } else if is_stopped && !self.has_started {
            RankEnd::Withdrawn
        } else {
            RankEnd::Reported {
                outcome: Box::new(outcome),
                digest,
            }
        }
    }

    /// How a rank ends whose lease has expired.
    pub fn end_by_expiry(&self, fence: Fence, expiry: LeaseExpiry<'_>) -> RankEnd {
        let is_evicted = self.ranks[self.index_of(fence)].barrier == Some(Barrier::Eviction);
        let mut interruption = Interruption {
            is_crash: expiry.is_crash() && !is_evicted,
            ..Interruption::default()
        };
        match expiry {
            LeaseExpiry::Returned { started: false, .. } if self.is_stopping => {
                return RankEnd::Withdrawn;
            }
            LeaseExpiry::Returned { backs_off, .. } => interruption.backs_off = backs_off,
            LeaseExpiry::NotStaged(reason) => interruption.staging_failure = Some(reason.into()),
            LeaseExpiry::Lost(loss) => {
                interruption.is_worker_lost = true;
                interruption.may_run_for = loss.may_run_for;
            }
        }
        RankEnd::Interrupted(interruption)
    }

    pub fn end_rank(&mut self, fence: Fence, end: RankEnd, out: &mut ApplyOutput) {
        let index = self.index_of(fence);
        self.ranks[index].end = Some(end);
        if !self.ranks[index].has_succeeded() && !self.is_stopping {
            self.stop(out);
        }
        self.open_barriers(out);
    }

    /// Cancels the ranks that have not ended.
    pub fn stop(&mut self, out: &mut ApplyOutput) {
        self.is_stopping = true;
        for rank in self.unfinished() {
            out.effects.push(Effect::Cancel {
                worker: rank.worker,
                fence: rank.fence,
            });
        }
    }

    /// Lets the ranks pass a barrier if none of them is awaited there any more.
    fn open_barriers(&mut self, out: &mut ApplyOutput) {
        if self.is_stopping {
            return;
        }
        if !self.has_started && self.unfinished().all(|rank| rank.barrier.is_some()) {
            // A late save of the previous attempt has arrived between the restores of two ranks. They
            // would continue from different epochs, so all of them are prepared again.
            if !self.agrees_on_checkpoint() {
                return self.stop(out);
            }
            self.has_started = true;
            for rank in self.unfinished() {
                out.effects.push(self.pass_barrier(rank, Barrier::Start));
            }
        }

        let first = self.first();
        let is_first_waiting = first.barrier == Some(Barrier::End) && first.end.is_none();
        if is_first_waiting && self.ranks[1..].iter().all(Rank::has_succeeded) {
            out.effects.push(self.pass_barrier(first, Barrier::End));
        }
    }

    fn pass_barrier(&self, rank: &Rank, barrier: Barrier) -> Effect {
        Effect::PassBarrier {
            worker: rank.worker,
            notice: BarrierNotice {
                fence: rank.fence,
                barrier,
                address: self.address,
                checkpoint: None,
            },
        }
    }

    /// The rank whose end becomes that of the attempt. It is rank 0 if all have succeeded.
    pub fn deciding_rank(&self) -> &Rank {
        let ranks = || self.ranks.iter();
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
        interrupted.or(failed).or(cancelled).unwrap_or(self.first())
    }

    /// Merges the interruptions of all ranks into one reason why the attempt has no outcome.
    pub fn combined_expiry(&self, at_most_once: bool) -> LeaseExpiry<'_> {
        let interruptions = || self.ranks.iter().filter_map(Rank::interruption);
        let started = self.has_started;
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

    /// The outputs of rank 0 with the status of the deciding rank, which ran on `worker`. None if
    /// that rank has no outcome.
    pub fn combined_outcome(&self, deciding: &Rank, worker: &str) -> Option<Outcome> {
        let decisive = deciding.outcome()?;
        let mut combined = self.first().outcome().unwrap_or(decisive).clone();
        combined.status = decisive.status;
        // The clocks of two workers may differ, so only their durations can be compared.
        let durations = self
            .ranks
            .iter()
            .filter_map(Rank::outcome)
            .map(|outcome| outcome.duration);
        combined.duration = durations.fold(Span(0), Span::max);

        if deciding.failure().is_some() {
            let index = self.index_of(deciding.fence);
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

impl RunTurn<'_> {
    /// Adds the ranks to the attempt that has just been recorded for this lease.
    pub fn record_ranks(&mut self, lease: &LeaseRow, gang: &Gang) {
        let Some(last) = self.run.nodes.get(lease.node).last_trial() else {
            return;
        };
        let trial = self.run.trials.get_mut(last);
        // A gang that was interrupted before its start leaves no attempt.
        if trial.granted_at != lease.granted_at {
            return;
        }

        // The attempt shows the worker and the log of rank 0. The added details count towards the
        // run's memory budget.
        let previous_footprint = footprint::of_trial(trial);
        let mut ranks = gang.summaries();
        trial.worker = gang.first().worker;
        let details = Arc::make_mut(trial.details.get_or_insert_default());
        details.log = ranks[0].log.take();
        details.ranks = ranks.into();
        let added = footprint::of_trial(trial) - previous_footprint;
        self.charge(added);
    }
}
