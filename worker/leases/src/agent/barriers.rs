//! Relays barrier messages for steps that run on several `nodes` (lease rule L29).
//!
//! The executor holds each rank at a barrier until the other ranks are ready. The agent, which is
//! the worker's lease state machine, reports that to the leader of the cluster. It repeats the
//! report after each reconnect, until the leader opens the barrier.

use dagmar_types::ids::Fence;
use dagmar_types::lease::{BarrierNotice, Outcome, TrialStatus};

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

    /// Kills the ranks that wait at a barrier, if a newer incarnation has replaced this worker. No
    /// leader opens a barrier for such a worker, which would therefore never be able to rejoin.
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

/// Returns the next phase of a rank whose process has ended while it was being stopped, or None if
/// the rules for ordinary trials apply.
///
/// The end of one rank makes its peers fail at once, and their reports may reach the leader first.
/// The leader then cancels this rank, which must not hide why it has really ended.
pub(super) fn stopped_rank_phase(cause: StopCause, outcome: &Outcome) -> Option<LeasePhase> {
    match (cause, outcome.status) {
        (StopCause::Evicted { .. }, TrialStatus::Cancelled) => {
            Some(LeasePhase::Gone { started: true })
        }
        (StopCause::Cancelled, TrialStatus::Failed(_)) => Some(super::finished(outcome.clone())),
        _ => None,
    }
}
