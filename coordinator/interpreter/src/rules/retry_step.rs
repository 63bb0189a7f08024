//! Retrying part of a live run by undoing the consequences of its end.
//!
//! This is possible as long as nothing has run because of that end. Earlier attempts and reused
//! results come from the imported records, as in the next generation of an ended run.

use dagmar_run_log::{NodeCounts, NodeStatus};
use dagmar_types::collections::SortedSet;
use dagmar_types::graph::{Composite, NodeKind};
use dagmar_types::step_path::format_step_path;
use thiserror::Error;

use crate::rules::RunTurn;
use crate::state::composite::Phase;
use crate::state::frame::FrameFlags;
use crate::state::node::{EndReason, NONE, NodeFlags, NodeRow};
use crate::state::run::{AgendaItem, RunRow};

/// The outermost ended part of a run on the path to a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartTarget {
    /// The row of a node in an open frame.
    Step(u32),
    /// A frame of a composite that is still running.
    Item { group: u32, item: u32 },
}

/// Why a part of a live run cannot be restarted.
#[derive(Debug, Error)]
pub enum RestartError {
    #[error("the step does not exist or has not been reached")]
    NotFound,
    #[error("the step has not ended")]
    NotEnded,
    #[error("the step has not failed")]
    NotFailed,
    #[error("the run is stopping")]
    RunStopping,
    #[error("the pipeline has `fail_fast`, which stops other steps")]
    FailFast,
    #[error("the final steps of its section have already started")]
    FinalizersStarted,
    #[error("downstream steps may have read its outputs")]
    OutputsPublished,
    #[error("a later iteration has already started")]
    LaterIteration,
    #[error("the results of the items are already being combined")]
    Combining,
    #[error(
        "its function decides what a failed call means; retry that function once it has failed"
    )]
    InCall,
    #[error("the step that feeds this stream has failed; retry that step instead")]
    OwnerFailed,
    #[error("no step of this item has run")]
    ItemNotRun,
    #[error("a nested map, branch or section has results that would be discarded")]
    NestedResults,
    #[error("the failure has already started {}", format_step_path(.path))]
    DownstreamStarted { path: String },
    #[error("at most {max_steps} steps can be retried in a live run (got {steps})")]
    TooManySteps { steps: u64, max_steps: u32 },
}

impl RunRow {
    /// The part to restart in order to retry the step or item at `path`, or why there is none.
    pub fn restart_target(&self, path: &str) -> Result<RestartTarget, RestartError> {
        // A path alternates between node names and frame keys, as in `each.3.fit`. Descend from the
        // root frame through the open frames, until a node or an item has ended.
        let mut frame = self.frames.get(0);
        let mut segments = path.split('.');
        while let Some(name) = segments.next() {
            let section = self.graph.graph.section(frame.section);
            let row = frame.row(section.find(name).ok_or(RestartError::NotFound)?);
            if self.group_with_calls(row).is_some() {
                return Err(RestartError::InCall);
            }
            if let Some(owner) = self.stream_owner(row)
                && self.nodes.get(owner).status == NodeStatus::Failed
            {
                return Err(RestartError::OwnerFailed);
            }
            let key = match segments.next() {
                Some(key) if !self.nodes.get(row).status.has_ended() => key,
                _ => return Ok(RestartTarget::Step(row)),
            };

            let group = self.started_group(row).ok_or(RestartError::NotFound)?;
            let item = self
                .item_with_key(group, key)
                .ok_or(RestartError::NotFound)?;
            if let Some(open) = self.frame_of_item(group, item) {
                frame = open;
            } else if self.groups.get(group).range_starting_at(item).is_some() {
                return Ok(RestartTarget::Item { group, item });
            } else {
                return Err(RestartError::NotFound);
            }
        }
        // The path names a frame that is still open.
        Err(RestartError::NotEnded)
    }

    /// The number of the group's frame that has this key in paths.
    fn item_with_key(&self, group: u32, key: &str) -> Option<u32> {
        let group = self.groups.get(group);
        let composite = self.composite(group);
        // All sections that were generated for a composite share a key, but a group runs only one.
        let (item, _) = composite
            .frames_with_key(key)
            .into_iter()
            .find(|(_, body)| !composite.is_dynamic() || *body == group.body)?;
        Some(item)
    }

    /// The group of the node at `row`, if it is a composite that has started.
    pub fn started_group(&self, row: u32) -> Option<u32> {
        match self.kind(row) {
            NodeKind::Composite(_) => self.nodes.get(row).group(),
            _ => None,
        }
    }

    /// Checks that a part with at most `max_steps` steps can be restarted.
    pub fn check_restartable(
        &self,
        target: RestartTarget,
        max_steps: u32,
    ) -> Result<(), RestartError> {
        if self.stop.is_some() {
            return Err(RestartError::RunStopping);
        }
        if self.graph.has_fail_fast {
            return Err(RestartError::FailFast);
        }

        let counts = match target {
            RestartTarget::Step(row) => self.check_step(row)?,
            RestartTarget::Item { group, item } => self.check_item(group, item)?,
        };

        // The restarted part gets its earlier results back only as its steps are reached again. If
        // the run were cancelled before that, the results inside nested composites could be lost.
        if counts.succeeded > 0 && self.has_nested_composites(target) {
            return Err(RestartError::NestedResults);
        }

        let owned_groups = self
            .ended_with(target)
            .into_iter()
            .filter_map(|row| self.started_group(row));
        let owned_steps: u64 = owned_groups
            .map(|group| self.groups.get(group).counts.total())
            .sum();
        let steps = counts.total() + owned_steps;
        if steps > u64::from(max_steps) {
            return Err(RestartError::TooManySteps { steps, max_steps });
        }
        Ok(())
    }

    /// The rows of the section with the calls of a failed step, and of the streams that follow from
    /// it. They have ended because of that failure, and restart together with the step.
    pub fn ended_with(&self, target: RestartTarget) -> Vec<u32> {
        let RestartTarget::Step(row) = target else {
            return Vec::new();
        };
        let mut rows = Vec::from_iter(self.calls_section(row));
        let mut pending = self.stream_consumers(row);
        while let Some(stream) = pending.pop() {
            pending.extend(self.stream_consumers(stream));
            rows.push(stream);
        }
        rows.retain(|row| {
            matches!(
                self.nodes.get(*row).status,
                NodeStatus::Failed | NodeStatus::Skipped
            )
        });
        rows
    }

    /// Whether there are composites in the part.
    fn has_nested_composites(&self, target: RestartTarget) -> bool {
        let bodies = match target {
            RestartTarget::Item { group, item } => vec![self.body(self.groups.get(group), item)],
            RestartTarget::Step(row) => match self.composite_at(row) {
                // A step generates the body, so it may contain anything.
                Some(composite) if composite.is_dynamic() => return true,
                composite => composite.map_or_else(Vec::new, Composite::sections),
            },
        };
        bodies.into_iter().any(|body| self.has_composites(body))
    }

    /// Checks that the step can be restarted, and returns the counts of the steps nested in it.
    fn check_step(&self, row: u32) -> Result<NodeCounts, RestartError> {
        let node = self.nodes.get(row);
        if !node.status.has_ended() {
            return Err(RestartError::NotEnded);
        }
        if node.status != NodeStatus::Failed {
            return Err(RestartError::NotFailed);
        }

        let frame = self.frames.get(node.frame);
        if frame.remaining_steps == 0 && self.graph.finalizers.contains_key(&frame.section) {
            return Err(RestartError::FinalizersStarted);
        }
        let owned = self.ended_with(RestartTarget::Step(row));
        let started = self
            .downstream(row)
            .into_iter()
            .find(|other| *other != row && !owned.contains(other) && self.has_started(*other));
        if let Some(started) = started {
            let path = self
                .graph
                .graph
                .path(frame.section, frame.node(started), &frame.indices);
            return Err(RestartError::DownstreamStarted { path });
        }

        match self.started_group(row).map(|group| self.groups.get(group)) {
            None => Ok(NodeCounts::default()),
            Some(group) if group.outputs.is_empty() => Ok(group.counts),
            Some(_) => Err(RestartError::OutputsPublished),
        }
    }

    /// Checks that the ended item can be restarted, and returns the counts of its steps.
    fn check_item(&self, group: u32, item: u32) -> Result<NodeCounts, RestartError> {
        let group_row = self.groups.get(group);
        let has_own_record = group_row
            .range_starting_at(item)
            .is_some_and(|range| range.is_distinct && range.count == 1);
        if self.composite(group_row).is_loop() {
            Err(RestartError::LaterIteration)
        } else if group_row.is_reducing || group_row.phase != Phase::Running {
            Err(RestartError::Combining)
        } else if !has_own_record || group_row.is_dropped(item) {
            Err(RestartError::ItemNotRun)
        } else {
            Ok(self.counts_in(group, item))
        }
    }

    /// Whether a node has done anything that cannot be undone.
    fn has_started(&self, row: u32) -> bool {
        let node = self.nodes.get(row);
        matches!(node.status, NodeStatus::Ready | NodeStatus::Leased)
            || node.flags.has(NodeFlags::BACKOFF)
            || node.flags.has(NodeFlags::DECIDING)
            || node.end_reason == EndReason::Reused
            || node.end_reason == EndReason::WaitEnded
            || node.was_ever_leased()
            || self.started_group(row).is_some()
    }

    /// The node at `row` and all rows downstream of it.
    fn downstream(&self, row: u32) -> SortedSet<u32> {
        let frame = self.frames.get(self.nodes.get(row).frame);
        let section = self.graph.graph.section(frame.section);
        let mut downstream = SortedSet::from([row]);
        let mut stack = vec![frame.node(row)];
        while let Some(node_no) = stack.pop() {
            for &target in section.edges(node_no).targets {
                if downstream.insert(frame.row(target)) {
                    stack.push(target);
                }
            }
        }
        downstream
    }

    /// Counts the steps of an ended frame, including nested ones.
    pub(super) fn counts_in(&self, group: u32, item: u32) -> NodeCounts {
        let group = self.groups.get(group);
        let mut counts = NodeCounts::default();
        let Some(range) = group.range_starting_at(item) else {
            return counts;
        };

        let section = self.graph.graph.section(self.body(group, item));
        for node_no in section.nodes() {
            if section.kind(node_no).is_terminal() {
                continue;
            }
            let node = self.ended_nodes.get(range.block + node_no.0);
            counts.add(node.status, 1);
            if matches!(section.kind(node_no), NodeKind::Composite(_))
                && let Some(inner) = node.group()
            {
                counts += self.groups.get(inner).counts;
            }
        }
        counts
    }
}

impl RunTurn<'_> {
    pub fn restart(&mut self, target: RestartTarget, by: Option<String>) {
        self.run.retried_by.extend(by);
        match target {
            RestartTarget::Step(row) => self.restart_step(row),
            RestartTarget::Item { group, item } => self.restart_item(group, item),
        }
    }

    fn restart_step(&mut self, row: u32) {
        let frame = self.run.nodes.get(row).frame;
        let downstream = self.run.downstream(row);
        for row in &downstream {
            self.reset_node(*row);
        }
        self.clear_failure_if_resolved(frame);
        // The reset also erased the edges from nodes that stay ended, and will not end again.
        self.replay_edges(frame, &downstream);
        self.run_node(row);
    }

    fn clear_failure_if_resolved(&mut self, frame: u32) {
        let section = self.run.section(frame);
        let first = self.run.frames.get(frame).first_row;
        // The frame stays failed if another step, which is not being retried, also fails it.
        let has_failed =
            section.nodes().any(
                |node_no| match self.run.nodes.get(first + node_no.0).status {
                    NodeStatus::Failed => !section.has_on_failure(node_no),
                    NodeStatus::Succeeded => section.kind(node_no) == NodeKind::Fail,
                    _ => false,
                },
            );
        if !has_failed {
            let frame = self.run.frames.get_mut(frame);
            frame.flags.clear(FrameFlags::FAILED);
            let group = frame.group;
            let item = frame.item;
            if group != NONE {
                self.run.groups.get_mut(group).failing_items.remove(&item);
            }
        }
    }

    /// Resets a node as if none of its predecessors had ended.
    fn reset_node(&mut self, row: u32) {
        let node = self.run.nodes.get(row);
        let old_status = node.status;
        let frame = node.frame;
        let own_group = self.run.started_group(row);
        *self.run.nodes.get_mut(row) = NodeRow::new(frame);
        if !old_status.has_ended() {
            return;
        }

        let is_counted = self.run.blocks_finalizers(row);
        let frame_row = self.run.frames.get_mut(frame);
        frame_row.on_node_reset(is_counted);
        let group = frame_row.group;
        if let Some(own_group) = own_group {
            let nested_counts = self.run.groups.get(own_group).counts;
            self.update_counts(group, |counts| *counts -= nested_counts);
        }
        self.report_status(row, old_status, NodeStatus::Waiting);
    }

    /// Queues an ended item to be opened again.
    fn restart_item(&mut self, group: u32, item: u32) {
        let nested_counts = self.run.counts_in(group, item);
        let has_failed = self.run.has_failed(group, item);
        let steps =
            self.run.graph.step_counts[self.run.body(self.run.groups.get(group), item).0 as usize];
        let group_row = self.run.groups.get_mut(group);
        group_row.forget_end(item, has_failed);
        group_row.failing_items.remove(&item);
        group_row.retried.push(item);
        if group_row.start_opening() {
            self.run.agenda.push(AgendaItem::OpenFrames { group });
        }

        self.update_counts(group, |counts| {
            *counts -= nested_counts;
            counts.waiting += steps;
        });
    }
}
