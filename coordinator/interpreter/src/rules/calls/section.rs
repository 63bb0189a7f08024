//! The start and the end of the section in which the calls of a dynamic function run.
//!
//! The section has one incoming edge, from the function's step (`owner`). If the function makes no
//! call, the section waits for that edge, and runs the document that the function returns.
//! Otherwise it starts with the first request, and the end of the edge closes it.
//!
//! `owner` and `row` are indexes of nodes in the run. `group` identifies the calls of one function,
//! and `frame` is the number of one call.

use dagmar_run_log::{AttemptStatus, FrameRecord, NodeStatus};
use dagmar_types::graph::{Composite, NodeKind};
use dagmar_types::lease::CallKey;
use dagmar_types::output::OutputSource;
use dagmar_types::scope::{Rank, ValueView};

use super::CallError;
use crate::rules::RunTurn;
use crate::rules::join::JoinResult;
use crate::rules::node_end::rank_of;
use crate::state::added_frames::{FrameInput, FrameProgress};
use crate::state::calls::{CallInputs, CallRow, Calls};
use crate::state::composite::GroupRow;
use crate::state::node::{EndReason, NodeFlags};
use crate::state::run::RunRow;
use crate::state::{footprint, scope};

const CALLS_AND_DOCUMENT: &str = "a function that has made calls cannot also return a section";

impl RunTurn<'_> {
    /// The group for the calls of the step at `owner`. This starts their section if necessary.
    pub(super) fn ensure_calls_group(&mut self, owner: u32) -> Result<u32, CallError> {
        let row = self
            .run
            .calls_section(owner)
            .ok_or(CallError::NotAFunction)?;
        if let Some(group) = self.run.group_with_calls(row) {
            return Ok(group);
        }
        let NodeKind::Composite(composite) = self.run.kind(row) else {
            unreachable!("calls run in a composite")
        };

        // The calls get now what the edge would pass on later: the values that the function sees,
        // and the protection of a failure handler from `fail_fast`.
        let function = self.run.nodes.get(owner).clone();
        self.extend_view(row, &function.view);
        if function.flags.has(NodeFlags::IN_HANDLER) {
            self.run.nodes.get_mut(row).flags.set(NodeFlags::IN_HANDLER);
        }

        let path = self.run.path(row);
        self.charge(footprint::CALLS + path.len() as u64);
        let group = self.start_open_ended(row, composite);
        let calls = Calls {
            owner,
            path: path.into(),
            ..Calls::default()
        };
        self.run.groups.get_mut(group).calls = Some(Box::new(calls));
        Ok(group)
    }

    /// In a retried run, gives the step at `owner` the calls that it has made before, if any.
    pub fn restore_calls(&mut self, owner: u32) {
        let Some(imported) = &self.run.imported else {
            return;
        };
        let Some(row) = self.run.calls_section(owner) else {
            return;
        };
        let records = imported.added_frames(&self.run.path(row));
        if records.is_empty() {
            return;
        }
        let Ok(group) = self.ensure_calls_group(owner) else {
            return;
        };

        self.units += records.len() as u32;
        let mut kept = Vec::new();
        for record in &records {
            if let Some(frame) = self.restore_call(group, record)
                && self.run.call_body(group, frame).is_some()
                && matches!(record.status, NodeStatus::Succeeded | NodeStatus::Failed)
            {
                kept.push((original_delivery(record), frame));
            }
        }

        if self.run.context.fields.reproduction.is_some() {
            self.restore_original_order(group, &records);
        }

        // A kept call is opened, and its steps take their imported results. That can finish in any
        // order, so the places among the deliveries are assigned beforehand.
        kept.sort_unstable();
        let calls = self.run.calls_mut(group);
        for frame in records.iter().filter_map(FrameRecord::number) {
            if let Some(row) = calls.rows.get_mut(&frame) {
                let seen = kept.partition_point(|(delivery, _)| *delivery < row.ends_seen);
                row.ends_seen = seen as u64;
            }
        }
        for (_, frame) in kept {
            let calls = self.run.calls_mut(group);
            let delivery = calls.next_delivery;
            calls.next_delivery += 1;
            calls.deliveries.insert(delivery, frame);
            let row = calls.row_mut(frame);
            row.reserved_delivery = Some(delivery);
            row.is_wanted = true;
            self.queue_call(group, frame);
        }
    }

    /// What a function does can depend on which call ends first, so a reproduction tells it.
    fn restore_original_order(&mut self, group: u32, records: &[FrameRecord]) {
        let mut records = Vec::from_iter(records.iter().filter(|record| !record.is_dropped()));
        records.sort_by_key(|record| original_delivery(record));

        let calls = self.run.calls_mut(group);
        for frame in records.into_iter().filter_map(FrameRecord::number) {
            if calls.rows.contains_key(&frame) {
                calls.original_order.insert(calls.next_delivery, frame);
                calls.next_delivery += 1;
            }
        }
    }

    /// Makes a recorded call known, and returns its number. None if the record cannot be used.
    fn restore_call(&mut self, group: u32, record: &FrameRecord) -> Option<u32> {
        let frame = record.number()?;
        // Steps are imported by their paths, so no other call may ever get this number.
        let calls = self.run.calls_mut(group);
        calls.next_frame = calls.next_frame.max(frame + 1);

        let added = record.added.as_ref()?;
        let call = added.call()?;
        let key = CallKey(added.key);
        if calls.frame_by_key.contains_key(&key) {
            return None;
        }
        calls.fresh_starts = calls.fresh_starts.max(call.fresh_starts);
        calls.kept.precede_edit |= call.precedes_edit && !added.is_dropped;
        if call.is_inserted {
            calls.kept.first_new_call.get_or_insert(frame);
        }

        let row = CallRow {
            key,
            inputs: CallInputs {
                definition: call.definition,
                arguments: self.charged_arguments(&call.arguments),
                producers: call.producers.clone(),
            },
            next_inputs: None,
            has_explicit_key: call.has_explicit_key,
            is_repeated: call.is_repeated,
            ends_seen: call.ends_seen,
            is_unwinding: call.is_unwinding,
            fresh_starts: call.fresh_starts,
            caller: None,
            is_wanted: false,
            is_abandoned: added.is_dropped,
            reserved_delivery: None,
            end: None,
        };
        self.insert_call(group, frame, row);
        Some(frame)
    }

    /// Lets a call that is about to open see the artifacts of the calls whose results it takes, as
    /// it would through edges if the function had not waited.
    pub fn inherit_artifacts(&mut self, group: u32, frame: u32) {
        let group_row = self.run.groups.get(group);
        let calls = self.run.calls(group);
        // A function also orders its calls by waiting, so these reach every later call.
        let mut values = calls.row(frame).inputs.arguments.join(&calls.changed_files);
        for key in &calls.row(frame).inputs.producers {
            let Some(&producer) = calls.frame_by_key.get(key) else {
                continue;
            };
            let is_loop = false;
            values = values.join(&group_row.initial_values(producer, is_loop).files());
            values = values.join(&artifacts_of(group_row, [producer], producer));
        }

        self.charge(footprint::of_new_view(&values));
        let added = self.run.groups.get_mut(group).added_mut();
        if let Some(added) = added.frames.get_mut(&frame) {
            added.input = FrameInput::Arguments(values);
        }
    }

    /// Remembers which files of the project an ended call has changed.
    pub(super) fn note_changed_files(&mut self, group: u32, frame: u32) {
        let changed = artifacts_of(self.run.groups.get(group), [frame], frame).changed_files();
        if changed.is_empty() {
            return;
        }
        let all = self.run.calls(group).changed_files.join(&changed);
        drop(changed);
        self.charge(footprint::of_new_view(&all));
        self.run.calls_mut(group).changed_files = all;
    }

    /// Cancels the unfinished calls of a function that has ended for good.
    pub fn close_calls(&mut self, group: u32) {
        self.clear_decision_request(self.run.groups.get(group).node);
        let calls = self.run.calls_mut(group);
        calls.compiling = None;
        calls.uncompiled.clear();
        let owner = calls.owner;
        let frames: Vec<u32> = calls.rows.keys().copied().collect();
        self.units += frames.len() as u32 / self.ruleset.edges_per_unit;

        let last_caller = Some(self.run.caller(owner));
        let function = self.run.nodes.get(owner);
        // A step that keeps its result in a retry makes no calls, and abandons none either.
        let has_returned =
            function.status == NodeStatus::Succeeded && function.end_reason != EndReason::Reused;
        // A function that was lost while it unwound cannot replay, but its last calls can finish.
        let was_lost_unwinding = function.end_reason == EndReason::ReplayFailed
            && self.run.calls(group).cleanup.is_none()
            && function
                .last_trial()
                .is_some_and(|trial| self.run.trials.get(trial).status == AttemptStatus::Lost);
        for frame in frames {
            let is_open = self.run.frame_of_item(group, frame).is_some();
            if was_lost_unwinding && is_open && self.run.calls(group).row(frame).is_unwinding {
                continue;
            }
            if has_returned && self.run.calls(group).row(frame).caller != last_caller {
                self.run.calls_mut(group).row_mut(frame).is_abandoned = true;
            }
            self.cancel_call(group, frame);
            // A later retry knows only the calls that are on record, and the results within them.
            if self.run.frame_progress(group, frame) == FrameProgress::NotOpened {
                self.queue_call(group, frame);
            }
        }
        self.close_group(group);
    }

    /// Ends the section after its last call. It succeeds or is skipped as its edge says, so later
    /// steps see no difference to a function that has not waited.
    pub fn end_calls(&mut self, group: u32) {
        let group_row = self.run.groups.get_mut(group);
        group_row.end();
        let row = group_row.node;
        self.run.throttled_maps.remove(&group);
        self.uncount_abandoned_calls(group);

        match self.run.nodes.get(row).join_result() {
            JoinResult::Run if self.run.has_document(row) => {
                self.record_reason(row, CALLS_AND_DOCUMENT.into());
                self.end_node(row, NodeStatus::Failed, EndReason::SectionError);
            }
            JoinResult::Run => {
                self.publish_artifacts_of_calls(group);
                self.end_node(row, NodeStatus::Succeeded, EndReason::Normal);
            }
            JoinResult::NotReached => {
                self.end_node(row, NodeStatus::Skipped, EndReason::NotReached)
            }
            JoinResult::Skip { reason, cause } => {
                self.end_node_with_cause(row, NodeStatus::Skipped, reason, cause);
            }
        }
    }

    fn uncount_abandoned_calls(&mut self, group: u32) {
        let calls = self.run.calls(group).rows.iter();
        let abandoned: Vec<u32> = calls
            .filter(|(_, call)| call.is_abandoned)
            .map(|(frame, _)| *frame)
            .collect();
        for frame in abandoned {
            self.uncount_ended_frame(group, frame);
        }
    }

    /// Later steps get the values of calls only through the function's result, but they see their
    /// artifacts like those of any section.
    fn publish_artifacts_of_calls(&mut self, group: u32) {
        let group_row = self.run.groups.get(group);
        let node = group_row.node;
        let (section, node_no) = self.run.locate(node);
        let calls = self.run.calls(group).rows.iter();
        let frames = calls
            .filter(|(_, call)| call.has_succeeded() && !call.is_abandoned)
            .map(|(frame, _)| *frame);
        let artifacts = artifacts_of(group_row, frames, self.run.rank(section, node_no));
        self.run.groups.get_mut(group).outputs = artifacts.clone();
        self.publish_outputs(node, artifacts);
    }
}

impl RunRow {
    /// Whether the function before the section at `row` has returned steps for it to run.
    fn has_document(&self, row: u32) -> bool {
        let parameter = self.composite_at(row).and_then(Composite::calls_parameter);
        let document = parameter.and_then(|name| scope::find(self, row, name));
        document.is_some_and(|document| document.raw_json() != "null")
    }
}

/// A key that sorts calls as they were delivered, and those that never were after all others.
fn original_delivery(record: &FrameRecord) -> u64 {
    let call = record.added.as_ref().and_then(|added| added.call());
    call.and_then(|call| call.delivery).unwrap_or(u64::MAX)
}

/// The artifacts of some ended calls under one rank. Among those of one name, the last call wins.
fn artifacts_of(group: &GroupRow, frames: impl IntoIterator<Item = u32>, rank: Rank) -> ValueView {
    let mut latest = ValueView::default();
    for frame in frames {
        let Some(range) = group.range_starting_at(frame) else {
            continue;
        };
        range.result.for_each_file(&mut |file, inner_rank| {
            latest = latest.with_entry(file.nested(&[frame, inner_rank]).into(), frame);
        });
    }

    let mut view = ValueView::default();
    latest.for_each_entry(&mut |file, _| {
        view = view.with_entry(file.clone(), rank_of(rank, OutputSource::Variable));
    });
    view
}
