//! `fail_fast`: a section or composite that is certain to fail stops its remaining steps.
//!
//! This halts only that frame or composite. Stopping a whole run, as a cancel does, is separate.
//!
//! Failure handlers are exempt once their chain has started, so that a cleanup is never
//! interrupted. The composite ends when its last trial has ended.

use dagmar_run_log::NodeStatus;
use dagmar_state_types::effect::Effect;
use dagmar_types::ids::Fence;

use crate::rules::RunTurn;
use crate::state::frame::FrameFlags;
use crate::state::node::{EndReason, NONE, NodeFlags};
use crate::state::run::AgendaItem;

impl RunTurn<'_> {
    /// Marks a frame as certain to fail.
    pub(super) fn mark_failing(&mut self, frame: u32) {
        let is_tolerated = self.charge_allowance(frame);
        let row = self.run.frames.get_mut(frame);
        row.flags.set(FrameFlags::FAILED);
        if !self.run.graph.has_fail_fast || row.is_halted() {
            return;
        }

        let section = row.section;
        let group = row.group;
        let remaining = row.remaining_nodes;
        // The failure of a call is for its function to handle.
        let composite_fails_fast = group != NONE
            && self.run.groups.get(group).calls.is_none()
            && self.run.composite(self.run.groups.get(group)).fail_fast;
        let graph = &self.run.graph.graph;
        let section_fails_fast = graph.fail_fast.binary_search(&section).is_ok();
        if composite_fails_fast && !is_tolerated {
            self.halt_group(group);
        } else if remaining > 0 && section_fails_fast {
            self.halt_frame(frame);
        }
    }

    /// Counts a failing item against `allow_failures`; true if its map can still succeed.
    fn charge_allowance(&mut self, frame: u32) -> bool {
        let graph = self.run.graph.clone();
        let frame_row = self.run.frames.get(frame);
        let group = frame_row.group;
        let item = frame_row.item;
        if group == NONE || self.run.groups.get(group).is_reducer(item) {
            return false;
        }

        if self.run.groups.get(group).stream.is_some() {
            return self.count_failing_stream_item(group, item);
        }

        let composite = graph.graph.composite(self.run.groups.get(group).composite);
        let Some(allowance) = composite.allowance() else {
            return false;
        };
        let failing = &mut self.run.groups.get_mut(group).failing_items;
        failing.insert(item);
        allowance.allows(failing.len())
    }

    /// Whether this node must not start, because its run or an enclosing section was stopped.
    pub fn is_stopped(&self, row: u32) -> bool {
        let frame = self.run.nodes.get(row).frame;
        let is_halted = self.run.frames.get(frame).is_halted();
        (self.run.stop.is_some() || is_halted) && !self.is_exempt_from_stop(row)
    }

    /// The end reason of a node for which [`RunTurn::is_stopped`] holds.
    pub(super) fn stop_reason(&self) -> EndReason {
        if self.run.stop.is_some() {
            EndReason::RunStopped
        } else {
            EndReason::FailFast
        }
    }

    /// Whether the node continues after a stop: it is a failure handler or a finalizer.
    pub(super) fn is_exempt_from_stop(&self, row: u32) -> bool {
        let is_in_handler = self.run.nodes.get(row).flags.has(NodeFlags::IN_HANDLER);
        (is_in_handler && self.run.stop.is_none()) || self.runs_after_stop(row)
    }

    pub(super) fn halt_group(&mut self, group: u32) {
        let node = self.run.groups.get(group).node;
        // The composite was stopped with its run, which determines how it ends.
        if self.run.stop.is_some() && !self.is_exempt_from_stop(node) && !self.is_in_cleanup(node) {
            return;
        }

        let group_row = self.run.groups.get_mut(group);
        if std::mem::replace(&mut group_row.is_halted, true) {
            return;
        }

        // Frames may have results of an earlier generation to reuse, so they are still opened.
        if !self.run.may_reuse_results() {
            self.truncate_group(group);
        }
        self.run
            .agenda
            .push(AgendaItem::HaltFrames { group, frame: 0 });
    }

    pub(super) fn halt_frame(&mut self, frame: u32) {
        self.run.frames.get_mut(frame).flags.set(FrameFlags::HALTED);
        self.run
            .agenda
            .push(AgendaItem::HaltNodes { frame, from: 0 });
    }

    /// Halts the open frames of `group`. A group has no list of them, so this scans all frames of
    /// the run, starting at `from`.
    pub(super) fn halt_frames(&mut self, group: u32, from: u32, unit_limit: u32) {
        for frame in from..self.run.frames.len() as u32 {
            let next = frame + 1;
            let rest = AgendaItem::HaltFrames { group, frame: next };
            self.count_visit(next - from);

            let row = self.run.frames.get(frame);
            if row.group == group && !row.is_free() && !row.is_halted() {
                // The agenda is a stack, so the frame is halted before this scan resumes.
                self.run.agenda.push(rest);
                return self.halt_frame(frame);
            }
            if self.units >= unit_limit {
                return self.run.agenda.push(rest);
            }
        }

        let row = self.run.groups.get(group);
        if row.all_ended() && !row.is_opening {
            self.run.agenda.push(AgendaItem::GroupEnded { group });
        }
    }

    pub(super) fn halt_nodes(&mut self, frame: u32, from: u32, unit_limit: u32) {
        let row = self.run.frames.get(frame);
        let first = row.first_row;
        let length = self.run.section(frame).len();

        // The rows may have been reused by a later frame.
        if row.is_free() || !row.is_halted() {
            return;
        }
        for no in from..length {
            self.count_visit(no + 1);
            if self.units >= unit_limit {
                return self
                    .run
                    .agenda
                    .push(AgendaItem::HaltNodes { frame, from: no });
            }

            let is_active = self.run.nodes.get(first + no).is_in_progress();
            if is_active && !self.is_exempt_from_stop(first + no) {
                self.units += 1;
                self.run.agenda.push(AgendaItem::HaltNodes {
                    frame,
                    from: no + 1,
                });
                return self.halt_node(first + no);
            }
        }
    }

    fn halt_node(&mut self, row: u32) {
        let node = self.run.nodes.get(row);
        match node.status {
            // A running composite is `Leased` too.
            NodeStatus::Leased => match node.group() {
                Some(group) => self.halt_group(group),
                None => self.cancel_trial(row),
            },
            // A node counts as skipped only if it cannot have run. Any earlier lease may have run,
            // even a prefetched one that left no attempt.
            _ if node.was_ever_leased() || node.last_trial().is_some() => {
                self.end_waiting(row, NodeStatus::Cancelled, EndReason::FailFast);
            }
            _ => self.end_waiting(row, NodeStatus::Skipped, EndReason::FailFast),
        }
    }

    /// Asks the worker of a running trial to stop it.
    pub(super) fn cancel_trial(&mut self, row: u32) {
        if self.run.is_force_cancelled || self.run.refused_steps.contains(&row) {
            self.stop_cleanup(row);
        }

        let node = self.run.nodes.get_mut(row);
        // The request is sent only once, except that a stopped run repeats it.
        if node.flags.has(NodeFlags::CANCELLING) && self.run.stop.is_none() {
            return;
        }
        node.flags.set(NodeFlags::CANCELLING);
        let fence = Fence(node.fence);
        if let Some(gang) = self.run.gangs.get_mut(&row) {
            gang.stop(self.out);
        } else if let Some(lease) = self.leases.live(fence) {
            self.out.effects.push(Effect::Cancel {
                worker: lease.worker,
                fence,
            });
        }
    }
}
