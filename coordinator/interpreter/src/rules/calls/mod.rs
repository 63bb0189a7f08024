//! The calls of a dynamic function: adding, joining, cancelling and delivering them.
//!
//! Each call is one numbered frame of the section that follows the function's step (`owner`). The
//! function alone decides what the failure of a call means, so none fails the section.
//! `docs/design/pipelines.md` gives the reasons for these rules.

mod cleanup;
mod definitions;
mod kept_calls;
mod known_calls;
mod next_attempt;
mod section;

use std::sync::Arc;

use dagmar_state_types::effect::{CallRerun, Effect, RunEvent};
use dagmar_types::encoding::encode_into;
use dagmar_types::error::sanitize;
use dagmar_types::ids::Digest;
use dagmar_types::lease::{AddedWork, Call, CallKey, CallOutcome, NamedValue};
use dagmar_types::parameter;
use dagmar_types::scope::{Rank, ValueView};
use thiserror::Error;

use crate::rules::RunTurn;
use crate::state::added_frames::{FrameInput, FrameProgress};
use crate::state::calls::{CallEnd, CallInputs, CallRow, describe_divergence};
use crate::state::footprint;
use crate::state::frame::FrameFlags;
use crate::state::run::RunRow;

/// Why a request of a function is refused.
#[derive(Debug, Error)]
pub enum CallError {
    #[error("this step cannot call tasks; only a `@dg.dynamic` function can")]
    NotAFunction,
    #[error("a call names a definition that the function has not sent")]
    UnknownDefinition,
    #[error("a request names a call that the function has not made")]
    UnknownCall,
    #[error("`{}` is not a valid name for the argument of a call", sanitize(.0))]
    InvalidArgumentName(Arc<str>),
    #[error("cannot run a call: {0}")]
    InvalidDefinition(Arc<str>),
    #[error(
        "`{step}` has `idempotent: false`, so its call needs `key=`; without one it could run twice \
         if the function starts again"
    )]
    KeyRequired { step: String },
}

impl RunTurn<'_> {
    /// Adds a call of the function at `owner`, or joins the one that has the same key.
    pub fn on_call(&mut self, owner: u32, mut call: Call) -> Result<(), CallError> {
        let group = self.ensure_calls_group(owner)?;
        let definition = self.check_call(group, &call)?;

        // A new attempt of the function is expected to repeat all known calls first.
        let caller = Some(self.run.caller(owner));
        let calls = self.run.calls_mut(group);
        if calls.latest_caller != caller {
            calls.latest_caller = caller;
            calls.unrepeated = calls.rows.values().filter(|row| calls.expects(row)).count() as u32;
            self.units += calls.rows.len() as u32 / self.ruleset.edges_per_unit;
        }
        call.is_unwinding |= calls.cleanup.is_some();
        calls.is_unwinding = call.is_unwinding;
        call.ends_seen = call.ends_seen.min(calls.next_delivery);
        if let Some(key) = &call.repeats {
            let repeated = *calls.frame_by_key.get(key).ok_or(CallError::UnknownCall)?;
            calls.row_mut(repeated).is_repeated = true;
        }

        self.check_kept_calls(group, &call);

        let calls = self.run.calls_mut(group);
        if let Some(frame) = calls.frame_by_key.get(&call.key).copied() {
            let row = calls.row(frame);
            if row.caller != caller && calls.expects(row) {
                calls.unrepeated = calls.unrepeated.saturating_sub(1);
            }
            if !self.is_call_outdated(group, frame, &call) {
                return self.join_call(group, frame, definition, &call);
            }
            self.retire_call(group, frame);
        }

        let calls = self.run.calls_mut(group);
        let frame = calls.next_frame;
        let fresh_starts = calls.fresh_starts;
        // A function that has caught up with its predecessor is expected to make new calls.
        if calls.unrepeated > 0 {
            calls.kept.first_new_call.get_or_insert(frame);
            if calls.first_diverging_call.is_none() {
                calls.first_diverging_call = Some(frame);
                self.warn_about_calls(group, describe_divergence(frame));
            }
        }
        let row = CallRow {
            key: call.key,
            inputs: self.charged_inputs(definition, &call),
            next_inputs: None,
            has_explicit_key: call.has_explicit_key,
            is_repeated: false,
            ends_seen: call.ends_seen,
            is_unwinding: call.is_unwinding,
            fresh_starts,
            caller,
            is_wanted: true,
            is_abandoned: false,
            reserved_delivery: None,
            end: None,
        };
        self.insert_call(group, frame, row);
        self.start_call(group, frame)
    }

    fn warn_about_calls(&mut self, group: u32, message: String) {
        self.out.effects.push(Effect::Event(RunEvent::Warning {
            run: self.run.number,
            path: self.run.calls(group).path.clone(),
            message: message.into(),
            at: self.entry.wall,
        }));
    }

    /// Checks what a call names, and returns the digest of its definition's document.
    fn check_call(&self, group: u32, call: &Call) -> Result<Digest, CallError> {
        for argument in &call.arguments {
            // Other names would pass for artifacts, or for records of the engine.
            if !parameter::is_name(&argument.name) {
                return Err(CallError::InvalidArgumentName(argument.name.clone()));
            }
        }

        let calls = self.run.calls(group);
        let is_known = |key| calls.frame_by_key.contains_key(key);
        if !call.producers.iter().all(is_known) {
            return Err(CallError::UnknownCall);
        }
        let definition = calls.definitions.get(&call.definition);
        definition.copied().ok_or(CallError::UnknownDefinition)
    }

    /// Copies the inputs of a call, and counts its arguments towards the run's memory budget.
    fn charged_inputs(&mut self, definition: Digest, call: &Call) -> CallInputs {
        CallInputs {
            definition,
            arguments: self.charged_arguments(&call.arguments),
            producers: call.producers.clone(),
        }
    }

    fn charged_arguments(&mut self, arguments: &[NamedValue]) -> ValueView {
        self.charge(footprint::of_named_values(arguments));
        let mut view = ValueView::default();
        for argument in arguments {
            view = view.with(&argument.name, Rank::MIN, argument.value.clone());
        }
        view
    }

    fn insert_call(&mut self, group: u32, frame: u32, row: CallRow) {
        self.charge(footprint::of_call(&row.inputs.producers));
        let calls = self.run.calls_mut(group);
        calls.next_frame = calls.next_frame.max(frame + 1);
        calls.frame_by_key.insert(row.key, frame);
        calls.rows.insert(frame, row);
    }

    /// Makes a call run, unless it has to wait for its definition to be compiled.
    fn start_call(&mut self, group: u32, frame: u32) -> Result<(), CallError> {
        self.run.calls_mut(group).has_started_call = true;
        let row = self.run.calls(group).row(frame);
        let definition = row.next_definition();
        let Some(body) = self.run.compiled_definition(group, definition) else {
            let calls = self.run.calls_mut(group);
            let uncompiled = calls
                .uncompiled
                .get_mut(&definition)
                .ok_or(CallError::UnknownDefinition)?;
            uncompiled.calls.push(frame);
            return Ok(());
        };
        if !row.has_explicit_key {
            self.require_idempotent(body)?;
        }

        match self.run.frame_progress(group, frame) {
            FrameProgress::NotOpened => self.queue_call(group, frame),
            FrameProgress::Ended => self.request_rerun(group, frame),
            // An open frame is still being cancelled. `on_call_ended` will run it again.
            FrameProgress::Open(_) | FrameProgress::Queued => {}
        }
        Ok(())
    }

    /// Running an ended call again is planned like a retry, which needs more of the state than the
    /// rules have. So `apply` does it, before the entry ends.
    fn request_rerun(&mut self, group: u32, frame: u32) {
        self.out.call_reruns.push(CallRerun {
            run_index: self.run_index,
            group,
            frame,
        });
    }

    /// Queues the frame of a call. If the call is not wanted, the frame only puts it on record.
    pub fn queue_call(&mut self, group: u32, frame: u32) {
        let row = self.run.calls_mut(group).row_mut(frame);
        if let Some(inputs) = row.next_inputs.take()
            && row.is_wanted
        {
            row.inputs = *inputs;
        }

        let Some(body) = self.run.call_body(group, frame) else {
            return;
        };
        let row = self.run.calls(group).row(frame);
        let input = FrameInput::Arguments(row.inputs.arguments.clone());
        if row.is_wanted {
            self.queue_frame(group, frame, body, input);
        } else {
            self.queue_cancelled_frame(group, frame, body, input);
        }
    }

    pub fn on_cancel_call(&mut self, owner: u32, key: CallKey) -> Result<(), CallError> {
        let group = self.run.calls_group(owner).ok_or(CallError::UnknownCall)?;
        let frames = &self.run.calls(group).frame_by_key;
        let frame = *frames.get(&key).ok_or(CallError::UnknownCall)?;
        let is_cancelled = self.cancel_call(group, frame);
        // An open frame is delivered when its steps have stopped.
        if is_cancelled && self.run.frame_of_item(group, frame).is_none() {
            self.deliver_call(group, frame, CallOutcome::Cancelled);
        }
        Ok(())
    }

    /// Returns false if the call has an outcome, or is cancelled already.
    fn cancel_call(&mut self, group: u32, frame: u32) -> bool {
        let row = self.run.calls(group).row(frame);
        if !row.is_wanted || row.end.is_some() || row.reserved_delivery.is_some() {
            return false;
        }
        self.run.calls_mut(group).row_mut(frame).is_wanted = false;
        self.cancel_frame(group, frame);
        true
    }

    /// Handles the end of a call's frame, which has been recorded.
    pub(super) fn on_call_ended(&mut self, group: u32, frame: u32, flags: FrameFlags) {
        self.run.calls_mut(group).stopping.remove(&frame);
        let owner = self.run.calls(group).owner;
        let is_owner_ending = self.run.nodes.get(owner).status.has_ended()
            || (self.expects_cancellation(owner) && !self.run.is_cleaning_up(owner));
        // A function that is being stopped must not learn that its calls were. It could handle that
        // and return a partial result, which a retry of the run would keep.
        if is_owner_ending && flags.has(FrameFlags::CANCELLED) {
            return;
        }

        let outcome = self.run.call_outcome(group, frame, flags);
        let was_made_again = self.run.groups.get(group).is_frame_cancelled(frame)
            && self.run.calls(group).row(frame).is_wanted;
        if outcome == CallOutcome::Cancelled && was_made_again {
            self.request_rerun(group, frame);
        } else {
            self.deliver_call(group, frame, outcome);
        }
    }

    /// Adds the end of a call to the list that every attempt of the function reads.
    pub fn deliver_call(&mut self, group: u32, frame: u32, outcome: CallOutcome) {
        let calls = self.run.calls(group);
        let outcome = match outcome {
            CallOutcome::Cancelled if calls.row(frame).is_repeated => {
                known_calls::cancelled_and_repeated(calls, frame)
            }
            outcome => outcome,
        };

        self.note_changed_files(group, frame);
        self.charge(footprint::of_call_outcome(&outcome));
        let caller = Some(self.run.caller(self.run.calls(group).owner));
        let calls = self.run.calls_mut(group);
        let row = calls.row_mut(frame);
        row.next_inputs = None;
        let reserved = row.reserved_delivery.take();
        // No attempt has seen a new end, and this one may yet make the call with other arguments.
        let is_withheld = row.is_abandoned || (reserved.is_none() && row.caller != caller);
        let end = CallEnd {
            delivery: reserved.unwrap_or(calls.next_delivery),
            outcome,
            is_withheld,
        };
        self.insert_end(group, frame, end);
    }

    fn insert_end(&mut self, group: u32, frame: u32, end: CallEnd) {
        let calls = self.run.calls_mut(group);
        calls.next_delivery = calls.next_delivery.max(end.delivery + 1);
        calls.deliveries.insert(end.delivery, frame);
        if calls.kept.is_new(frame) && matches!(end.outcome, CallOutcome::Succeeded(_)) {
            let first = calls.kept.first_new_result.get_or_insert(end.delivery);
            *first = end.delivery.min(*first);
        }
        calls.row_mut(frame).end = Some(end);

        let owner = calls.owner;
        self.report_progress(owner);
    }
}

impl RunRow {
    /// What the task at `row` may add to its run.
    pub fn added_work(&self, row: u32) -> Option<AddedWork> {
        if let Some(section) = self.calls_section(row) {
            let has_earlier_calls = self.group_with_calls(section).is_some();
            return Some(AddedWork::Calls { has_earlier_calls });
        }
        self.produces_items(row).then_some(AddedWork::Items)
    }

    /// Identifies a step that is inside a call. It is a hash of the step's path, in which each call
    /// counts by its key: the number of a call can differ after a restore or a power failure.
    pub fn call_identity(&self, row: u32) -> Option<Digest> {
        let frame_of = |row: u32| self.frames.get(self.nodes.get(row).frame);
        let group_around = |row: u32| {
            let frame = frame_of(row);
            (!frame.is_root()).then(|| self.groups.get(frame.group))
        };
        let ancestors = || std::iter::successors(Some(row), |row| Some(group_around(*row)?.node));
        let is_inside_call = ancestors()
            .filter_map(group_around)
            .any(|group| group.calls.is_some());
        if !is_inside_call {
            return None;
        }

        let mut bytes = Vec::new();
        for row in ancestors() {
            let frame = frame_of(row);
            let name = self
                .graph
                .graph
                .section(frame.section)
                .name(frame.node(row));
            encode_into(&name, &mut bytes);
            let Some(group) = group_around(row) else {
                break;
            };
            if let Some(calls) = &group.calls {
                let call = calls.row(frame.item);
                encode_into(&(call.key, call.fresh_starts), &mut bytes);
            } else {
                // After a retry, the same index of a map can hold another item.
                let key = self.composite(group).frame_key(frame.item, frame.section);
                encode_into(&(&*key, group.item_text(frame)), &mut bytes);
            }
        }
        Some(Digest::of(&bytes))
    }
}
