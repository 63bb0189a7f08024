//! The outbox: batches the messages of one turn, and delays outcomes briefly to save messages.

use std::mem;

use dagmar_common::ids::Fence;
use dagmar_common::lease::{Begun, Ending, FromWorker, Outcome, Returned};
use dagmar_common::limits::{OUTCOME_BATCH_DELAY, OUTCOME_BATCH_MAX, OUTCOMES_MESSAGE_BYTES_MAX};
use dagmar_common::time::Span;

use super::Agent;
use crate::fence_table::Phase;
use crate::io::{AgentOutput, Leaving};
use crate::stream::Stream;

/// The messages that a turn sends, one of each kind.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    pub begun: Vec<Begun>,
    pub outcomes: Vec<Outcome>,
    pub returned: Vec<Returned>,
}

impl Agent {
    /// Adds the outcome or the return of a fence to this turn's messages. Does nothing before the
    /// hello is answered, because the answer makes the agent report everything.
    pub(super) fn report(&mut self, fence: Fence) {
        let Some(stream) = self.stream.as_mut().filter(|stream| stream.is_answered()) else {
            return;
        };
        let Some(lease) = self.held.get_mut(fence) else { return };
        match &lease.phase {
            Phase::Queued | Phase::Running { .. } => return,
            Phase::Finished(outcome) => self.outbox.outcomes.push((**outcome).clone()),
            Phase::NoOp(began) => self.outbox.outcomes.push(Outcome {
                fence,
                ending: Ending::Succeeded,
                began: *began,
                took: Span::default(),
                outputs: Vec::new(),
                log: None,
                last_lines: self.no_lines.clone(),
            }),
            Phase::Gone { started } => {
                self.outbox.returned.push(Returned::new(fence, *started));
            }
            Phase::NotStaged(why) => self.outbox.returned.push(Returned::not_staged(fence, why)),
        }
        if mem::take(&mut lease.start_reported) {
            stream.toggle_begun(fence);
        }
    }

    /// Sends the outbox. The heartbeat comes last, because its sum covers the messages before it.
    pub(super) fn send_outbox(&mut self, out: &mut Vec<AgentOutput>) {
        let delayed = self.delay_outcomes();
        let outbox = mem::take(&mut self.outbox);
        if self.stream.as_ref().is_some_and(|stream| stream.is_silent(self.now.boot)) {
            self.leave(Leaving::Silent, out);
        }
        let Some(stream) = self.stream.as_mut().filter(|stream| stream.is_answered()) else {
            return;
        };
        let mut begun = outbox.begun;
        begun.retain(|one| {
            let Some(lease) = self.held.get_mut(one.fence).filter(|lease| lease.is_running())
            else {
                return false;
            };
            if !mem::replace(&mut lease.start_reported, true) {
                stream.toggle_begun(one.fence);
            }
            true
        });
        if !begun.is_empty() {
            stream.send(FromWorker::Begun(begun), out);
        }
        if !outbox.outcomes.is_empty() {
            send_outcomes(stream, outbox.outcomes, out);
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
    /// processes share one message and one log entry. The delay is shorter than the work granted
    /// ahead, and ends with the next heartbeat, whose sum counts the outcomes.
    fn delay_outcomes(&mut self) -> Vec<Outcome> {
        let now = self.now.boot;
        if self.outbox.outcomes.is_empty() {
            self.outcomes_wait_since = None;
            return Vec::new();
        }
        let since = *self.outcomes_wait_since.get_or_insert(now);
        let heartbeats = self.stream.as_ref().is_none_or(|stream| now >= stream.wakes_at());
        let few = self.outbox.outcomes.len() < OUTCOME_BATCH_MAX;
        if few && !heartbeats && self.admission.has_waiting() && now < since + OUTCOME_BATCH_DELAY {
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
    let (mut part, mut bytes) = (Vec::new(), 0);
    for outcome in outcomes {
        let size = outcome.bytes();
        if bytes + size > limit && !part.is_empty() {
            stream.send(FromWorker::Outcomes(mem::take(&mut part)), out);
            bytes = 0;
        }
        bytes += size;
        part.push(outcome);
    }
    stream.send(FromWorker::Outcomes(part), out);
}
