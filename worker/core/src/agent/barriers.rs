//! The agent's part in a step with `nodes` (lease rule L29).
//!
//! Each process of such a step is a *rank*. The executor holds a rank at a barrier until the other
//! ranks are ready. The agent tells the leader about it, on every stream until the answer arrives.

use dagmar_common::ids::Fence;
use dagmar_common::lease::{BarrierNotice, Outcome, TrialStatus};

use super::Agent;
use crate::fence_table::LeasePhase;
use crate::io::{AgentOutput, StopCause};

impl Agent {
    /// Notes that a trial which [`Agent::restore`] has added is a rank. Its record does not say so.
    pub fn restore_rank(&mut self, fence: Fence) {
        if let Some(lease) = self.fences.get_mut(fence) {
            lease.is_rank = true;
        }
    }

    pub(super) fn on_barrier_reached(&mut self, notice: BarrierNotice) {
        if let Some(lease) = self.fences.get_mut(notice.fence) {
            lease.barrier = Some(Box::new(notice));
            self.outbox.barriers.push(notice);
        }
    }

    pub(super) fn on_barrier_opened(&mut self, notice: BarrierNotice, out: &mut Vec<AgentOutput>) {
        let Some(lease) = self.fences.get_mut(notice.fence) else {
            return;
        };
        // A repeated answer for the first barrier must not open the second one.
        let awaited = lease
            .barrier
            .take_if(|awaited| awaited.barrier == notice.barrier);
        if awaited.is_some() && lease.is_running() {
            out.push(AgentOutput::PassBarrier(notice));
        }
    }

    /// No leader opens a barrier for a stale worker, which would therefore never be able to rejoin.
    pub(super) fn abandon_barriers_if_stale(&mut self, out: &mut Vec<AgentOutput>) {
        if !self.is_stale {
            return;
        }
        let waiting = self
            .fences
            .iter()
            .filter(|(_, lease)| lease.barrier.is_some());
        let fences: Vec<Fence> = waiting.map(|(fence, _)| fence).collect();
        for fence in fences {
            self.kill(fence, out);
        }
    }

    pub(super) fn repeat_barriers(&mut self) {
        for (_, lease) in self.fences.iter().filter(|(_, lease)| lease.is_running()) {
            self.outbox.barriers.extend(lease.barrier.as_deref());
        }
    }
}

/// What becomes of a rank whose process has ended while it was being stopped. None if that is the
/// same as for any other trial.
///
/// The end of one rank makes its peers fail at once, and their reports may reach the leader first.
/// The leader then cancels this rank, which must not hide why it has really ended.
pub(super) fn stopped_rank_phase(cause: StopCause, outcome: &Outcome) -> Option<LeasePhase> {
    match (cause, outcome.status) {
        (StopCause::Evicted { .. }, TrialStatus::Cancelled) => {
            Some(LeasePhase::Gone { started: true })
        }
        (StopCause::Cancelled, TrialStatus::Failed(_)) => {
            let outcome = super::enforce_size_limit(outcome.clone());
            Some(LeasePhase::Finished(Box::new(outcome)))
        }
        _ => None,
    }
}
