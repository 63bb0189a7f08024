//! The invariants of the frames and calls that running steps add. Above all, no function waits for
//! a call that nothing will ever end.

use dagmar_state_types::holds;

use crate::state::added_frames::{AddedFrames, FrameProgress};
use crate::state::calls::Calls;
use crate::state::node::NodeFlags;
use crate::state::run::RunRow;

impl RunRow {
    pub(super) fn check_added_frames(
        &self,
        number: u32,
        added: &AddedFrames,
    ) -> Result<(), String> {
        let group = self.groups.get(number);
        let mut queued_steps = 0;
        for frame in added.queued.keys() {
            queued_steps += self.graph.step_counts[self.body(group, *frame).0 as usize];
            holds!(
                self.frame_of_item(number, *frame).is_none()
                    && group.range_starting_at(*frame).is_none(),
                "group {number}: frame {frame} is queued although it was opened"
            );
        }
        holds!(
            added.queued_steps == queued_steps,
            "group {number} has {queued_steps} queued steps"
        );
        holds!(
            added.queued.is_empty()
                || group.is_opening
                || group.open > 0
                || self.is_stream_suspended(group),
            "group {number} will never open its queued frames"
        );

        let waiting = (added.queued.len() + group.retried.len()) as u32;
        holds!(
            group.is_reducing || waiting + group.open + group.ended == added.frames.len() as u32,
            "group {number} has lost count of its frames"
        );
        match &group.calls {
            Some(calls) => self.check_calls(number, calls, added),
            None => Ok(()),
        }
    }

    fn check_calls(&self, group: u32, calls: &Calls, added: &AddedFrames) -> Result<(), String> {
        let is_awaited = !added.is_closed && !self.is_ending(calls.owner);
        let mut deliveries = 0;
        for (frame, call) in calls.rows.iter() {
            holds!(
                calls.frame_by_key.get(&call.key) == Some(frame) && *frame < calls.next_frame,
                "call {frame} is not indexed"
            );
            let delivered = call.end.as_ref().map(|end| end.delivery);
            if let Some(delivery) = delivered.or(call.reserved_delivery) {
                deliveries += 1;
                holds!(
                    calls.deliveries.get(&delivery) == Some(frame),
                    "call {frame} is not among the deliveries"
                );
            }

            let will_end = match self.frame_progress(group, *frame) {
                FrameProgress::Queued | FrameProgress::Open(_) => true,
                FrameProgress::NotOpened | FrameProgress::Ended => {
                    let definition = call.next_definition();
                    calls.compiling.is_some() && calls.uncompiled.contains_key(&definition)
                }
            };
            if is_awaited && call.is_wanted && call.end.is_none() {
                holds!(will_end, "call {frame} will never end");
            }
        }
        holds!(
            calls.deliveries.len() == deliveries,
            "group {group} has a withdrawn delivery"
        );
        Ok(())
    }

    /// Whether the step at `row` has ended, or may be about to be stopped.
    fn is_ending(&self, row: u32) -> bool {
        let node = self.nodes.get(row);
        if self.is_cleaning_up(row) && !self.is_force_cancelled {
            return node.status.has_ended();
        }
        node.status.has_ended()
            || node.flags.has(NodeFlags::CANCELLING)
            || self.stop.is_some()
            || self.frames.get(node.frame).is_halted()
    }
}
