//! Handles a call that a dynamic function has made before, usually in an earlier attempt.
//!
//! When `on_call` sees the key of an existing call, the function gets the recorded outcome, waits
//! for it, or makes the call run again.
//!
//! The deliveries always have an order in which the function can have seen them. So if it has seen
//! a later end before it makes the call, it ignores the recorded one, which moves to the back. That
//! is also the moment to notice other arguments behind an explicit key. The old call is then
//! retired, and a new one takes its key.
//!
//! `group` identifies the calls of one function, and `frame` is the number of one call among them.

use dagmar_types::data;
use dagmar_types::ids::Digest;
use dagmar_types::lease::{Call, CallFailure, CallOutcome, OCCURRENCES_ARGUMENT};

use super::CallError;
use crate::rules::RunTurn;
use crate::state::calls::{CallEnd, Calls};
use crate::state::footprint;

impl RunTurn<'_> {
    /// Whether the function gives a known call other inputs, because it has learned something new.
    pub(super) fn is_call_outdated(&self, group: u32, frame: u32, call: &Call) -> bool {
        let calls = self.run.calls(group);
        let row = calls.row(frame);
        let may_have_taken_end = match &row.end {
            Some(end) if end.outcome == CallOutcome::Cancelled => false,
            Some(end) => !end.must_move(first_delivery(calls, call)),
            None => row.reserved_delivery.is_some(),
        };
        // A reproduction keeps no result that could be stale, and compares calls in place.
        if may_have_taken_end || !calls.original_order.is_empty() {
            return false;
        }

        let recorded = &row.inputs.arguments;
        let recorded_count =
            recorded.count() - usize::from(recorded.get(OCCURRENCES_ARGUMENT).is_some());
        let mut given = Vec::from_iter(&call.arguments);
        given.retain(|argument| *argument.name != *OCCURRENCES_ARGUMENT);
        let has_same_arguments = recorded_count == given.len()
            && given.iter().all(|argument| {
                let earlier = recorded.get(&argument.name);
                earlier.is_some_and(|(_, value)| {
                    data::identity(value) == data::identity(&argument.value)
                })
            });
        let has_new_arguments =
            row.has_explicit_key && call.ends_seen > row.ends_seen && !has_same_arguments;
        // A producer has a lower number than its consumer, unless it was replaced.
        let has_same_producers = call
            .producers
            .iter()
            .all(|key| calls.frame_by_key.get(key) < Some(&frame));
        (has_new_arguments || !has_same_producers) && self.may_run_again(group, frame)
    }

    /// A call with `idempotent: false`, such as a payment, must run at most once for each key, even
    /// if what it depends on has changed.
    pub(super) fn may_run_again(&self, group: u32, frame: u32) -> bool {
        let body = self.run.call_body(group, frame);
        body.is_none_or(|body| self.run.graph.graph.is_idempotent(body))
    }

    /// Drops a call, and frees its key. Its successor gets another frame, and so neither its
    /// finished steps nor its checkpoints.
    pub(super) fn retire_call(&mut self, group: u32, frame: u32) {
        self.run.calls_mut(group).retire(frame);
        self.cancel_call(group, frame);
    }

    /// Attaches the function's latest attempt to an existing call. The call keeps running or keeps
    /// its outcome if that is valid for this attempt, and otherwise runs again.
    pub(super) fn join_call(
        &mut self,
        group: u32,
        frame: u32,
        definition: Digest,
        call: &Call,
    ) -> Result<(), CallError> {
        let caller = self.run.caller(self.run.calls(group).owner);
        let calls = self.run.calls_mut(group);
        let first_delivery = first_delivery(calls, call);
        let row = calls.row_mut(frame);
        let lacks_outcome = match row.outcome_for(caller) {
            Some(outcome) => *outcome == CallOutcome::Cancelled,
            None => row.end.is_some() || !row.is_wanted,
        };
        row.caller = Some(caller);
        row.is_abandoned = false;
        row.is_unwinding = call.is_unwinding;
        if !lacks_outcome {
            row.ends_seen = row.ends_seen.max(call.ends_seen);
            if let Some(end) = row.end.take_if(|end| end.must_move(first_delivery)) {
                self.move_end_to_back(group, frame, end);
            }
            return Ok(());
        }

        row.ends_seen = call.ends_seen;
        let is_repeated = row.is_repeated;
        if let Some(end) = row.end.take() {
            calls.deliveries.remove(&end.delivery);
        }
        if is_repeated {
            // An open frame is delivered when its steps have stopped.
            if self.run.frame_of_item(group, frame).is_none() {
                self.deliver_call(group, frame, CallOutcome::Cancelled);
            }
            return Ok(());
        }

        // Run the call again, with the inputs of this attempt.
        let inputs = self.charged_inputs(definition, call);
        self.charge(footprint::of_call(&call.producers));
        let row = self.run.calls_mut(group).row_mut(frame);
        row.is_wanted = true;
        row.next_inputs = Some(Box::new(inputs));
        self.start_call(group, frame)
    }

    fn move_end_to_back(&mut self, group: u32, frame: u32, mut end: CallEnd) {
        let calls = self.run.calls_mut(group);
        calls.deliveries.remove(&end.delivery);
        let first_moved = calls.first_moved_delivery.get_or_insert(end.delivery);
        *first_moved = end.delivery.min(*first_moved);

        end.delivery = calls.next_delivery;
        end.is_withheld = false;
        self.insert_end(group, frame, end);
    }
}

/// The lowest number under which the function accepts the end of a call that it makes. The SDK
/// computes the same.
fn first_delivery(calls: &Calls, call: &Call) -> u64 {
    // A reproduction sees the ends in the order of the original run, whatever their numbers.
    if !calls.original_order.is_empty() {
        return 0;
    }
    let after_producers = call.producers.iter().filter_map(|key| {
        let producer = calls.row(*calls.frame_by_key.get(key)?);
        Some(producer.end.as_ref()?.delivery + 1)
    });
    after_producers.fold(call.ends_seen, u64::max)
}

/// Returns the outcome of a cancelled call that another call has repeated. A later attempt would
/// normally run a cancelled call again. This one must not, so its outcome is reported as unknown.
pub(super) fn cancelled_and_repeated(calls: &Calls, frame: u32) -> CallOutcome {
    CallOutcome::Unknown(CallFailure {
        step: format!("{}.{frame}", calls.path).into(),
        reason: "was cancelled and then repeated, and must not run twice; catch `dg.CallFailed` \
                 and call it again to get the result of the repetition"
            .into(),
        last_lines: "".into(),
        exception: None,
    })
}
