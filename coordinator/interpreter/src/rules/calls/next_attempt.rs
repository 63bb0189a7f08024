//! What becomes of the calls of a function (`owner`) whose attempt has not succeeded.
//!
//! After an exception, the next attempt starts afresh: the calls are retired, and their keys stand
//! for new ones. After any other end it replays, and finds its calls. But a call that the function
//! made while it unwound may have undone earlier ones, so it fails for good rather than replay them.

use dagmar_run_log::display::HELP_SEPARATOR;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::shell_quote;
use dagmar_types::lease::{CallKey, CallOutcome};
use dagmar_types::step_path::format_step_path;

use super::CallError;
use crate::rules::RunTurn;
use crate::state::calls::Calls;
use crate::state::node::EndReason;
use crate::state::run::RunRow;

impl RunTurn<'_> {
    pub fn on_raised(
        &mut self,
        owner: u32,
        unwinding_call: Option<CallKey>,
    ) -> Result<(), CallError> {
        let Some(group) = self.run.calls_group(owner) else {
            return Ok(());
        };
        let caller = self.run.caller(owner);
        let calls = self.run.calls_mut(group);
        if calls.cleanup.is_some() {
            return Ok(());
        }
        calls.raised_by = Some(caller);
        if let Some(key) = unwinding_call {
            let frame = *calls.frame_by_key.get(&key).ok_or(CallError::UnknownCall)?;
            calls.row_mut(frame).is_unwinding = true;
            calls.is_unwinding = true;
        }
        Ok(())
    }

    /// Prepares the next attempt of a step whose attempt has just failed.
    pub(crate) fn start_afresh_if_raised(&mut self, owner: u32) {
        let Some(group) = self.run.calls_group(owner) else {
            return;
        };
        if !self.run.has_raised(group) {
            return;
        }

        let calls = self.run.calls_mut(group);
        calls.start_afresh();
        let frames: Vec<u32> = calls.rows.keys().copied().collect();
        self.units += frames.len() as u32;

        let protected = self.run.non_idempotent_calls(group);
        for frame in frames {
            if protected.binary_search(&frame).is_ok() {
                self.run.calls_mut(group).keep_for_fresh_start(frame);
                continue;
            }
            self.retire_call(group, frame);
            if self.run.frame_of_item(group, frame).is_some() {
                self.run.calls_mut(group).stopping.insert(frame);
            }
        }
    }

    /// Records why a function gets no further attempt. `end` says how its last one has ended.
    pub(crate) fn refuse_replay(&mut self, owner: u32, end: &str) -> EndReason {
        let problem = "it made calls while it unwound, so it cannot replay the earlier ones";
        self.explain_failure(owner, end, problem)
    }

    /// The reason for the failure of a step's last attempt. A function that has only seen recorded
    /// results would fail in the same way in each retry of its run.
    pub(crate) fn reason_of_last_failure(&mut self, owner: u32, end: &str) -> EndReason {
        let has_only_replayed = self.run.calls_group(owner).is_some_and(|group| {
            let calls = self.run.calls(group);
            calls.latest_caller.is_some() && !calls.has_started_call
        });
        if !has_only_replayed {
            return EndReason::Normal;
        }
        let problem = "it made no new call, and only saw recorded results";
        self.explain_failure(owner, end, problem)
    }

    fn explain_failure(&mut self, owner: u32, end: &str, problem: &str) -> EndReason {
        let Some(group) = self.run.calls_group(owner) else {
            return EndReason::Normal;
        };
        let run = &self.run.id;
        let section = shell_quote(&format_step_path(&self.run.calls(group).path));
        let reason = format!(
            "{end}{HELP_SEPARATOR}{problem}; `dagmar retry {run} --step {section}` makes all of \
             its calls again"
        );
        self.record_reason(owner, reason.into());
        EndReason::ReplayFailed
    }
}

impl RunRow {
    /// Whether the step at `owner` is a function that was unwinding when it made its latest call.
    /// One that has made another call since has caught the exception, and does so again in a replay.
    pub(crate) fn is_unwinding(&self, owner: u32) -> bool {
        self.calls_group(owner)
            .is_some_and(|group| self.calls(group).is_unwinding)
    }

    /// Whether the attempt after a failed one would get results of calls that may have been undone.
    pub(crate) fn would_replay_undone_calls(&self, owner: u32) -> bool {
        let Some(group) = self.calls_group(owner) else {
            return false;
        };
        let calls = self.calls(group);
        if !self.has_raised(group) {
            return calls.is_unwinding;
        }

        // Even a fresh start replays the calls that must not run twice.
        let may_have_effect = |frame: u32| {
            let row = calls.row(frame);
            match row.end.as_ref().map(|end| &end.outcome) {
                Some(CallOutcome::Succeeded(_) | CallOutcome::Unknown(_)) => true,
                Some(_) => self.counts_in(group, frame).succeeded > 0,
                None => row.is_wanted || self.frame_of_item(group, frame).is_some(),
            }
        };
        has_unwound(calls)
            && self
                .non_idempotent_calls(group)
                .into_iter()
                .any(may_have_effect)
    }

    fn has_raised(&self, group: u32) -> bool {
        let calls = self.calls(group);
        calls.raised_by == Some(self.caller(calls.owner))
    }

    /// The frames of the calls that may contain a step with `idempotent: false`, in order.
    fn non_idempotent_calls(&self, group: u32) -> Vec<u32> {
        let mut verdicts = SortedMap::new();
        let mut frames = Vec::new();
        for (&frame, row) in self.calls(group).rows.iter() {
            // Such a step needs an explicit key.
            if !row.has_explicit_key {
                continue;
            }
            let is_idempotent = match self.call_body(group, frame) {
                Some(body) => *verdicts
                    .entry(body)
                    .or_insert_with(|| self.graph.graph.is_idempotent(body)),
                // It has never run, unless a retry of the run has lost its definition.
                None => self.imported.is_none(),
            };
            if !is_idempotent {
                frames.push(frame);
            }
        }
        frames
    }
}

fn has_unwound(calls: &Calls) -> bool {
    calls
        .rows
        .values()
        .any(|row| row.is_unwinding && !row.is_abandoned)
}
