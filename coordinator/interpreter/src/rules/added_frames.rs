//! Open-ended composites, which start before the step in front of them has ended, and gain frames
//! until they are closed. Calls and streams are both built on them.
//!
//! An added frame waits in a queue of its `GroupRow`. From there on it is opened, stopped and
//! recorded by the same rules as the item of an ordinary map.

use dagmar_types::ids::{CompositeNo, SectionNo};

use crate::rules::RunTurn;
use crate::rules::composites::InitialFrames;
use crate::state::added_frames::{AddedFrame, FrameInput, FrameProgress};
use crate::state::composite::Phase;
use crate::state::footprint;
use crate::state::run::AgendaItem;

impl RunTurn<'_> {
    /// Starts the composite at `row` without frames, and returns its group.
    pub(super) fn start_open_ended(&mut self, row: u32, composite: CompositeNo) -> u32 {
        let definition = self.run.graph.graph.composite(composite);
        let body = if definition.is_dynamic() {
            // Each call brings its own section, and none may have been compiled yet.
            self.run.locate(row).0
        } else {
            definition.body(0)
        };
        let group = self.add_group(row, composite, body, InitialFrames::range(0, 0));
        self.run.groups.get_mut(group).become_open_ended();
        group
    }

    /// Adds a frame. Its number must not be that of a frame that is queued or open.
    pub(super) fn queue_frame(
        &mut self,
        group: u32,
        number: u32,
        body: SectionNo,
        input: FrameInput,
    ) {
        let frame = AddedFrame {
            body,
            input,
            is_cancelled: false,
        };
        self.enqueue_frame(group, number, frame);
    }

    /// Adds a frame in which no step starts. Opening it puts it on record, together with the results
    /// that its steps have from before a retry.
    pub(super) fn queue_cancelled_frame(
        &mut self,
        group: u32,
        number: u32,
        body: SectionNo,
        input: FrameInput,
    ) {
        let frame = AddedFrame {
            body,
            input,
            is_cancelled: true,
        };
        self.enqueue_frame(group, number, frame);
    }

    fn enqueue_frame(&mut self, group: u32, number: u32, frame: AddedFrame) {
        if self.run.groups.get(group).added_frame(number).is_some() {
            self.forget_frame_end(group, number);
        } else {
            let item_bytes = frame.item().map_or(0, |item| item.raw_json().len());
            self.charge(footprint::ADDED_FRAME + item_bytes as u64);
        }

        let steps = self.run.graph.step_counts[frame.body.0 as usize];
        let group_row = self.run.groups.get_mut(group);
        let new_numbers = group_row.queue_frame(number, frame, steps);
        // The index of ended frames also has an entry for each number that is skipped.
        self.charge(footprint::ITEM * u64::from(new_numbers));
        self.update_counts(group, |counts| counts.waiting += steps);
        self.advance_group(group);
    }

    /// Takes the steps of a frame out of the totals of the run. Does nothing unless it has ended.
    pub(super) fn uncount_ended_frame(&mut self, group: u32, number: u32) {
        let ended_steps = self.run.counts_in(group, number);
        self.update_counts(group, |counts| *counts -= ended_steps);
    }

    /// Undoes the end of a frame that runs again.
    fn forget_frame_end(&mut self, group: u32, number: u32) {
        self.uncount_ended_frame(group, number);

        let has_failed = self.run.has_failed(group, number);
        let group_row = self.run.groups.get_mut(group);
        group_row.forget_end(number, has_failed);
        if has_failed {
            group_row.failing_items.remove(&number);
        } else {
            group_row.cancelled = group_row.cancelled.saturating_sub(1);
        }
    }

    /// Takes a frame out of the queue, and returns the number of its steps. None if it is not there.
    pub(super) fn dequeue_frame(&mut self, group: u32, number: u32) -> Option<u64> {
        let added = self.run.groups.get_mut(group).added.as_mut()?;
        added.queued.remove(&number)?;
        let body = added.frames.get(&number)?.body;
        let steps = self.run.graph.step_counts[body.0 as usize];
        added.queued_steps -= steps;
        Some(steps)
    }

    /// Stops one frame. An open one ends when its steps have stopped, and a queued one never opens.
    pub(super) fn cancel_frame(&mut self, group: u32, number: u32) {
        if let Some(steps) = self.dequeue_frame(group, number) {
            self.count_unopened_as_cancelled(group, 1, steps);
        } else if let FrameProgress::Open(frame) = self.run.frame_progress(group, number) {
            self.halt_frame(frame);
        } else {
            return;
        }

        let added = self.run.groups.get_mut(group).added_mut();
        if let Some(frame) = added.frames.get_mut(&number) {
            frame.is_cancelled = true;
        }
    }

    /// Cancels all queued frames of a group that is being stopped.
    pub(super) fn cancel_queued_frames(&mut self, group: u32) {
        if self.run.groups.get(group).first_queued().is_none() {
            return;
        }
        let added = self.run.groups.get_mut(group).added_mut();
        let frames = std::mem::take(&mut added.queued).len() as u32;
        let steps = std::mem::take(&mut added.queued_steps);
        self.count_unopened_as_cancelled(group, frames, steps);
    }

    fn count_unopened_as_cancelled(&mut self, group: u32, frames: u32, steps: u64) {
        self.run.groups.get_mut(group).cancel_unopened(frames);
        self.update_counts(group, |counts| counts.waiting -= steps);
        self.advance_group(group);
    }

    /// Lets the composite end as soon as the frames that it has now have ended.
    pub(super) fn close_group(&mut self, group: u32) {
        self.run.groups.get_mut(group).added_mut().is_closed = true;
        self.advance_group(group);
    }

    /// Schedules what follows a change to the frames of any group: opening more, or its end.
    pub(super) fn advance_group(&mut self, group: u32) {
        let group_row = self.run.groups.get_mut(group);
        if group_row.added.is_some()
            && group_row.first_queued().is_none()
            && group_row.retried.is_empty()
        {
            // The group may stay without frames for long, and has none that waits for room.
            self.run.throttled_maps.remove(&group);
        }
        if group_row.is_opening || group_row.phase != Phase::Running {
            return;
        }

        if group_row.next < group_row.count
            || !group_row.retried.is_empty()
            || group_row.first_queued().is_some()
        {
            group_row.start_opening();
            self.run.agenda.push(AgendaItem::OpenFrames { group });
        } else if group_row.all_ended() {
            self.run.agenda.push(AgendaItem::GroupEnded { group });
        }
    }
}
