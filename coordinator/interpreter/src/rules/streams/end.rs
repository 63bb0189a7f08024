//! Ends a map with `stream: true`, once the step that writes its list (`owner`) has ended.
//!
//! If the owner has succeeded, the stream drops the frames that are not in the final list.
//! Otherwise it cancels all of them. It then gains no more frames, and ends with its last frame
//! like any map.
//!
//! `row` is the index of the stream's node, and `group` that of the [`GroupRow`] that tracks its
//! frames.

use dagmar_run_log::NodeStatus;
use dagmar_types::error::sanitize;
use dagmar_types::graph::{NestedStep, NodeKind};
use dagmar_types::scope::{FileEntry, ScopeEntry};

use crate::rules::RunTurn;
use crate::rules::decisions::NodeDecision;
use crate::rules::join::JoinResult;
use crate::state::composite::GroupRow;
use crate::state::node::{EndReason, NodeFlags};
use crate::state::run::RunRow;
use crate::state::stream::{ForcedEnd, StreamPhase};

impl RunTurn<'_> {
    /// Handles the end of a node's last edge. Returns true if the node is a stream that is already
    /// running, and so must be neither started nor skipped.
    pub(in crate::rules) fn join_stream(&mut self, row: u32, join: &JoinResult) -> bool {
        if !self.run.streams.contains_key(&row) {
            return false;
        }
        let Some(group) = self.run.started_group(row) else {
            // The owner was faster than the early evaluation of `when`.
            if self.run.nodes.get(row).flags.has(NodeFlags::DECIDING) {
                self.clear_decision_request(row);
            }
            return false;
        };

        let reason = match join {
            JoinResult::Run => {
                self.inbox(row).phase = StreamPhase::Draining;
                self.wake_stream(row);
                return true;
            }
            JoinResult::NotReached => EndReason::NotReached,
            JoinResult::Skip { reason, .. } => *reason,
        };
        let status = self.run.status_without_list(row);
        self.force_end(row, group, ForcedEnd { status, reason });
        true
    }

    /// Intercepts the leader's answer about a stream's condition or list, if the usual handling
    /// would end the stream too soon. Returns whether the answer was handled here.
    pub(in crate::rules) fn decide_stream(&mut self, row: u32, decision: &NodeDecision) -> bool {
        if !self.run.streams.contains_key(&row) || matches!(decision, NodeDecision::True) {
            return false;
        }
        if self.run.is_ahead_of_owner(row) {
            // The condition is evaluated again when the owner has ended.
            self.report_yield_limit(row);
            return true;
        }
        if let NodeDecision::Error(error) = decision
            && let Some(group) = self.run.started_group(row)
        {
            self.record_reason(row, error.clone());
            self.fail_stream(row, group, EndReason::ItemsError);
            return true;
        }
        false
    }

    /// Notes that a frame will fail. Returns false if `fail_fast` has to stop the stream now.
    pub(in crate::rules) fn count_failing_stream_item(&mut self, group: u32, frame: u32) -> bool {
        if self.run.groups.get(group).is_dropped(frame) {
            return true;
        }
        self.run.groups.get_mut(group).failing_items.insert(frame);

        let group = self.run.groups.get(group);
        if self.run.is_stream_suspended(group) {
            self.report_yield_limit(group.node);
            return true;
        }
        !self.run.has_fatal_failures(group)
    }

    pub(super) fn fail_stream(&mut self, row: u32, group: u32, reason: EndReason) {
        let status = NodeStatus::Failed;
        self.force_end(row, group, ForcedEnd { status, reason });
    }

    pub(super) fn cancel_stream(&mut self, row: u32, group: u32) {
        let status = NodeStatus::Cancelled;
        let reason = self.stop_reason();
        self.force_end(row, group, ForcedEnd { status, reason });
    }

    /// Fixes the status with which the stream will end, and starts to cancel its frames.
    fn force_end(&mut self, row: u32, group: u32, end: ForcedEnd) {
        self.stream_items(group).forced_end = Some(end);
        self.inbox(row).phase = StreamPhase::Cancelling { from: 0 };
        self.wake_stream(row);
    }

    pub(super) fn cancel_next_item(&mut self, row: u32, group: u32, from: u32) {
        let added = self.run.groups.get(group).added.as_ref();
        let next = added.and_then(|added| added.frames.iter_from(&from).next());
        let Some((&frame, _)) = next else {
            return self.close_stream(row, group);
        };
        self.cancel_frame(group, frame);
        self.inbox(row).phase = StreamPhase::Cancelling { from: frame + 1 };
    }

    /// Drops one frame that is not in the final list, or closes the stream if none is left.
    pub(super) fn drop_next_item(&mut self, row: u32, group: u32) {
        let items = self.stream_items(group);
        let Some((&(key, frame), ())) = items.unlisted.first() else {
            // The failures that remain are final, so `fail_fast` can act on them.
            if self.run.has_fatal_failures(self.run.groups.get(group)) {
                self.halt_group(group);
            }
            return self.close_stream(row, group);
        };
        items.unlisted.remove(&(key, frame));

        // A frame of an earlier generation has only reserved its number.
        if self.run.groups.get(group).added_frame(frame).is_none() {
            return;
        }
        self.stream_items(group).dropped.insert(frame, ());
        self.uncount_ended_frame(group, frame);

        // Neither the cancellation nor an earlier failure of this frame counts for the map.
        let cancelled = self.run.groups.get(group).cancelled;
        self.cancel_frame(group, frame);
        let group_row = self.run.groups.get_mut(group);
        group_row.cancelled = cancelled;
        if group_row.failing_items.remove(&frame) {
            group_row.failed -= u32::from(group_row.range_starting_at(frame).is_some());
            // With `fail_fast`, that failure has kept other frames from opening.
            self.advance_group(group);
        }
    }

    fn close_stream(&mut self, row: u32, group: u32) {
        self.inbox(row).phase = StreamPhase::Closed;
        self.close_group(group);
    }

    /// Returns the status of a stream whose frames have all ended, or `None` if it follows from
    /// those frames as for any map.
    pub(in crate::rules) fn forced_end_of_stream(&mut self, group: u32) -> Option<ForcedEnd> {
        let group = self.run.groups.get(group);
        if let Some(end) = group.stream.as_ref()?.forced_end {
            return Some(end);
        }
        let row = group.node;
        let message = self.run.describe_missed_output(row)?;
        self.record_reason(row, message.into());
        Some(ForcedEnd {
            status: NodeStatus::Failed,
            reason: EndReason::BindError,
        })
    }
}

impl RunRow {
    /// Whether a map has `fail_fast`, and more failing items than it allows.
    pub(super) fn has_fatal_failures(&self, group: &GroupRow) -> bool {
        let composite = self.composite(group);
        let failures = group.failing_items.len();
        let is_allowed = match composite.allowance() {
            Some(allowance) => allowance.allows(failures),
            None => failures == 0,
        };
        composite.fail_fast && !is_allowed
    }

    /// How the stream at `row` ends if its owner has not succeeded.
    fn status_without_list(&self, row: u32) -> NodeStatus {
        let Some(owner) = self.stream_owner(row) else {
            unreachable!("only a stream with an owner starts early")
        };
        let (section, node) = self.locate(owner);
        let has_handler = self.graph.graph.section(section).has_on_failure(node);
        match self.nodes.get(owner).status {
            // A handled failure does not fail the run without `stream` either.
            NodeStatus::Failed if has_handler => NodeStatus::Skipped,
            status => status,
        }
    }

    /// Returns an error message if an owner has written something that the items of the stream at
    /// `row` would have seen without `stream`. The compiler can check only the declared outputs.
    fn describe_missed_output(&self, row: u32) -> Option<String> {
        let graph = &self.graph.graph;
        let missed = self.outputs_of_owners(row);
        if missed.is_empty() {
            return None;
        }

        let (section, node) = self.locate(row);
        let mut steps = graph.steps_within(self.kind(row));
        steps.push(NestedStep {
            section,
            node,
            name: "when",
            // Only the condition of the map itself was evaluated early.
            kind: NodeKind::Stub,
        });
        missed.iter().find_map(|entry| {
            let (step, output, remedy) = match entry {
                ScopeEntry::Value(name, _) => {
                    let remedy = "list the inputs of that step under `with`";
                    (graph.reader_of(&steps, name)?, &**name, remedy)
                }
                ScopeEntry::File(file) => {
                    // Most changed files are logs, which no item reads.
                    let FileEntry::Artifact { artifact, .. } = &**file else {
                        return None;
                    };
                    let remedy = "return each file as a part of its item";
                    (graph.reader_of_artifacts(&steps)?, artifact.path(), remedy)
                }
            };
            let step = sanitize(step);
            Some(format!(
                "`{step}` could not see `{}`, because the step that feeds this stream has written \
                 it; {remedy}, or remove `stream`",
                sanitize(output)
            ))
        })
    }

    /// Returns what the chain of owners has written, except for the lists that no stream can see.
    /// At most one file is included, since the same steps can read all of them.
    fn outputs_of_owners(&self, row: u32) -> Vec<ScopeEntry> {
        let owners: Vec<u32> = self.stream_owners(row).collect();
        let mut expected = self.lists_of_owners(row);
        if let Some(map) = self.composite_at(row) {
            // An item hides an output of the same name.
            expected.extend(map.frame_names());
        }

        let mut entries = Vec::new();
        self.nodes.get(row).view.for_each_entry(&mut |entry, rank| {
            let is_listed = match entry {
                ScopeEntry::Value(name, _) => !expected.contains(&**name),
                ScopeEntry::File(_) => !matches!(entries.last(), Some(ScopeEntry::File(_))),
            };
            if is_listed && owners.iter().any(|owner| self.has_written(*owner, rank)) {
                entries.push(entry.clone());
            }
        });
        entries
    }
}
