//! Batches the agent's reports to the leader: starts, outcomes and returned leases.
//!
//! Reports collect in the [`Outbox`] during one call of [`Agent::turn`], and are sent at its end.
//! While the worker is busy, outcomes are delayed briefly to save messages. A lease is returned if
//! its trial has ended without an outcome.

use std::mem;

use dagmar_types::ids::Fence;
use dagmar_types::lease::{
    Barrier, BarrierNotice, FromWorker, Outcome, ReturnedLease, StartedTrial, TrialStatus,
};
use dagmar_types::limits::{OUTCOME_BATCH_DELAY, OUTCOME_BATCH_MAX, OUTCOMES_MESSAGE_BYTES_MAX};
use dagmar_types::time::Span;

use super::Agent;
use crate::fence_table::{Lease, LeasePhase};
use crate::io::{AgentOutput, DisconnectReason};
use crate::stream::Stream;

/// The messages that a turn sends, one of each kind.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    pub(crate) started: Vec<StartedTrial>,
    pub(crate) outcomes: Vec<Outcome>,
    returned: Vec<ReturnedLease>,
    pub(crate) barriers: Vec<BarrierNotice>,
}

impl Agent {
    /// Adds the outcome or the return of a fence to this turn's messages. Does nothing before the
    /// hello is answered, because the answer makes the agent report everything.
    pub(super) fn report(&mut self, fence: Fence) {
        let Some(stream) = self
            .stream
            .as_mut()
            .filter(|stream| stream.is_established())
        else {
            return;
        };

        let Some(lease) = self.fences.get_mut(fence) else {
            return;
        };
        match &lease.phase {
            LeasePhase::Queued | LeasePhase::Running { .. } => return,
            LeasePhase::Finished(outcome) => self.outbox.outcomes.push((**outcome).clone()),
            LeasePhase::NoOp(started_at) => self.outbox.outcomes.push(Outcome {
                fence,
                status: TrialStatus::Succeeded,
                started_at: *started_at,
                duration: Span::default(),
                outputs: Vec::new(),
                artifacts: Vec::new(),
                metadata: Default::default(),
                log: None,
                last_lines: self.no_lines.clone(),
                usage: None,
            }),
            LeasePhase::Gone { started } => {
                if *started && lease.is_evicted_rank {
                    self.outbox.barriers.push(BarrierNotice {
                        fence,
                        barrier: Barrier::Eviction,
                        address: None,
                        checkpoint: None,
                    });
                }
                self.outbox
                    .returned
                    .push(ReturnedLease::new(fence, *started));
            }
            LeasePhase::NotStaged(reason) => self
                .outbox
                .returned
                .push(ReturnedLease::not_staged(fence, reason)),
        }

        if mem::take(&mut lease.start_reported) {
            stream.toggle_started(fence);
        }
    }

    /// Sends the outbox. The heartbeat comes last, because its checksum covers these messages.
    pub(super) fn send_outbox(&mut self, out: &mut Vec<AgentOutput>) {
        let delayed = self.take_delayed_outcomes();
        let outbox = mem::take(&mut self.outbox);
        if self
            .stream
            .as_ref()
            .is_some_and(|stream| stream.has_timed_out(self.now.boot))
        {
            self.disconnect(DisconnectReason::Silent, out);
        }

        // Dropping the outbox loses nothing: the next session rebuilds it from the fence table.
        let Some(stream) = self
            .stream
            .as_mut()
            .filter(|stream| stream.is_established())
        else {
            return;
        };

        // A trial that has ended by now needs no start message.
        let mut started = outbox.started;
        started.retain(|trial| self.fences.get(trial.fence).is_some_and(Lease::is_running));
        for trial in &started {
            // A trial that the hello listed as running is in the checksum already.
            if let Some(lease) = self.fences.get_mut(trial.fence)
                && !lease.start_reported
            {
                lease.start_reported = true;
                stream.toggle_started(trial.fence);
            }
        }

        if !started.is_empty() {
            stream.send(FromWorker::Started(started), out);
        }
        if !outbox.outcomes.is_empty() {
            send_outcomes(stream, outbox.outcomes, out);
        }
        // The notice of an eviction has to precede the return of its lease.
        for notice in outbox.barriers {
            stream.send(FromWorker::AtBarrier(notice), out);
        }
        if !outbox.returned.is_empty() {
            stream.send(FromWorker::Returned(outbox.returned), out);
        }
        stream.send_heartbeat_if_due(self.now.boot, out);
        self.outbox.outcomes = delayed;
    }

    /// Takes outcomes that can wait for a later turn out of the outbox.
    ///
    /// While trials wait on this worker, a delay starves no CPU, and the outcomes of short
    /// processes share one message and one log entry. No outcome waits beyond the next heartbeat:
    /// `report` has removed its trial from the checksum, so the leader would see a mismatch.
    fn take_delayed_outcomes(&mut self) -> Vec<Outcome> {
        let now = self.now.boot;
        if self.outbox.outcomes.is_empty() {
            self.outcomes_wait_since = None;
            return Vec::new();
        }

        let since = *self.outcomes_wait_since.get_or_insert(now);
        let is_heartbeat_due = self
            .stream
            .as_ref()
            .is_none_or(|stream| now >= stream.next_wakeup());
        let is_below_batch_max = self.outbox.outcomes.len() < OUTCOME_BATCH_MAX;
        if is_below_batch_max
            && !is_heartbeat_due
            && self.admission.has_waiting()
            && now < since + OUTCOME_BATCH_DELAY
        {
            return mem::take(&mut self.outbox.outcomes);
        }
        self.outcomes_wait_since = None;
        Vec::new()
    }
}

/// Sends outcomes in messages of bounded size; nearly always in one.
fn send_outcomes(stream: &mut Stream, outcomes: Vec<Outcome>, out: &mut Vec<AgentOutput>) {
    let limit = OUTCOMES_MESSAGE_BYTES_MAX;
    if outcomes.iter().map(Outcome::bytes).sum::<usize>() <= limit {
        stream.send(FromWorker::Outcomes(outcomes), out);
        return;
    }

    let mut chunk = Vec::new();
    let mut bytes = 0;
    for outcome in outcomes {
        let size = outcome.bytes();
        if bytes + size > limit && !chunk.is_empty() {
            stream.send(FromWorker::Outcomes(mem::take(&mut chunk)), out);
            bytes = 0;
        }
        bytes += size;
        chunk.push(outcome);
    }
    stream.send(FromWorker::Outcomes(chunk), out);
}
