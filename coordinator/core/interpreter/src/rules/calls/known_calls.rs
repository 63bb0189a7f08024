//! Handles a call that a dynamic function has made before, usually in an earlier attempt.
//!
//! When `on_call` sees the key of an existing call, the function gets the recorded outcome, waits
//! for it, or makes the call run again. The exception is a call marked as provisional, whose
//! arguments can change under the same key. If they have, the old call is retired and a new one
//! takes its key.
//!
//! `group` identifies the calls of one function, and `frame` is the number of one call among them.

use dagmar_common::data;
use dagmar_common::encoding::encode_into;
use dagmar_common::ids::Digest;
use dagmar_common::lease::{Call, CallFailure, CallKey, CallOutcome};

use super::CallError;
use crate::rules::RunTurn;
use crate::state::calls::Calls;
use crate::state::footprint;

impl RunTurn<'_> {
    /// Whether a provisional call has other inputs now, so that its result would be stale.
    pub(super) fn is_call_outdated(&self, group: u32, frame: u32, call: &Call) -> bool {
        let calls = self.run.calls(group);
        let row = calls.row(frame);
        if !row.needs_confirmation(calls.latest_caller) {
            return false;
        }

        let recorded = &row.inputs.arguments;
        let has_same_arguments = recorded.count() == call.arguments.len()
            && call.arguments.iter().all(|argument| {
                let earlier = recorded.get(&argument.name);
                earlier.is_some_and(|(_, value)| {
                    data::identity(value) == data::identity(&argument.value)
                })
            });
        // A producer has a lower number than its consumer, unless it was replaced.
        let has_same_producers = call
            .producers
            .iter()
            .all(|key| calls.frame_by_key.get(key) < Some(&frame));
        if has_same_arguments && has_same_producers {
            return false;
        }

        // A call with `idempotent: false`, such as a payment, must run at most once for each key,
        // even if its arguments have changed.
        let body = self.run.call_body(group, frame);
        body.is_none_or(|body| self.run.graph.graph.is_idempotent(body))
    }

    /// Drops a call, and frees its key. Its successor gets another frame, and so neither its
    /// finished steps nor its checkpoints.
    pub(super) fn retire_call(&mut self, group: u32, frame: u32) {
        let calls = self.run.calls_mut(group);
        let row = calls.row_mut(frame);
        let mut bytes = Vec::new();
        encode_into(&(row.key, frame), &mut bytes);
        let retired_key = CallKey(Digest::of(&bytes));
        let key = std::mem::replace(&mut row.key, retired_key);
        row.is_abandoned = true;

        calls.frame_by_key.remove(&key);
        calls.frame_by_key.insert(retired_key, frame);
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
        let calls = self.run.calls_mut(group);
        let caller = calls.latest_caller;
        let row = calls.row_mut(frame);
        let was_withheld = row.needs_confirmation(caller);
        let lacks_outcome = match row.outcome_for(caller) {
            Some(outcome) => *outcome == CallOutcome::Cancelled,
            None => row.end.is_some() || !row.is_wanted,
        };
        row.caller = caller;
        row.is_abandoned = false;
        if !lacks_outcome && !was_withheld {
            return Ok(());
        }

        row.is_provisional = call.is_provisional;
        row.follows_cancellation = call.follows_cancellation;
        let is_repeated = row.is_repeated;
        let end = row.end.take();
        if let Some(end) = &end {
            calls.deliveries.remove(&end.delivery);
        }

        if !lacks_outcome {
            // Deliver the withheld outcome under a new number, because the function may already
            // have read past the old one.
            if let Some(end) = end {
                self.deliver_call(group, frame, end.outcome);
            }
            return Ok(());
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
