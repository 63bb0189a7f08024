//! The frames of a composite that gains them while another step (`owner`) is still running.
//!
//! Each is a call of a dynamic function, or an item of a stream. An ordinary map finds its frames
//! in a list that it has from the start. These are added one by one instead. Their numbers can have
//! gaps, because a frame keeps its number when a run is retried.

use dagmar_state_types::cow_map::CowMap;
use dagmar_types::ids::SectionNo;
use dagmar_types::scope::ValueView;
use dagmar_types::value::Value;

use super::composite::GroupRow;
use super::frame::FrameRow;
use super::run::RunRow;

#[derive(Clone, Debug, Default)]
pub struct AddedFrames {
    /// Whether the last frame has been added. Until then the composite cannot end.
    pub(crate) is_closed: bool,
    /// All frames by their numbers, except that of a reducer.
    pub(crate) frames: CowMap<u32, AddedFrame>,
    /// The frames that wait to be opened. The lowest number is next.
    pub queued: CowMap<u32, ()>,
    /// The number of steps in the queued frames.
    pub(crate) queued_steps: u64,
}

#[derive(Clone, Debug)]
pub struct AddedFrame {
    pub(crate) body: SectionNo,
    pub(crate) input: FrameInput,
    /// Whether this frame alone was asked to stop. It may still have succeeded.
    pub(crate) is_cancelled: bool,
}

/// The values that a frame gives to its steps.
#[derive(Clone, Debug)]
pub enum FrameInput {
    Item(Value),
    Arguments(ValueView),
}

impl AddedFrame {
    pub fn item(&self) -> Option<&Value> {
        match &self.input {
            FrameInput::Item(item) => Some(item),
            FrameInput::Arguments(_) => None,
        }
    }
}

/// How far an added frame has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameProgress {
    /// It has not been added, or was cancelled while it was queued.
    NotOpened,
    Queued,
    /// It has this row among the frames of its run.
    Open(u32),
    Ended,
}

impl GroupRow {
    pub fn added_frame(&self, number: u32) -> Option<&AddedFrame> {
        self.added.as_ref()?.frames.get(&number)
    }

    pub fn added_mut(&mut self) -> &mut AddedFrames {
        match &mut self.added {
            Some(added) => added,
            None => unreachable!("only an open-ended composite gains frames"),
        }
    }

    /// Queues a frame with that many steps. Returns by how much the numbers in use have grown.
    pub(crate) fn queue_frame(&mut self, number: u32, frame: AddedFrame, steps: u64) -> u32 {
        let new_numbers = (number + 1).saturating_sub(self.count);
        self.count += new_numbers;
        self.next = self.count;
        let added = self.added_mut();
        added.frames.insert(number, frame);
        added.queued.insert(number, ());
        added.queued_steps += steps;
        new_numbers
    }

    /// The added frame that opens next.
    pub fn first_queued(&self) -> Option<u32> {
        let (number, ()) = self.added.as_ref()?.queued.first()?;
        Some(*number)
    }

    pub fn is_frame_cancelled(&self, number: u32) -> bool {
        self.added_frame(number)
            .is_some_and(|frame| frame.is_cancelled)
    }

    /// The JSON text of an open frame's item.
    pub fn item_text(&self, frame: &FrameRow) -> &str {
        match self.added_frame(frame.item).and_then(AddedFrame::item) {
            Some(item) => item.raw_json(),
            None => &self.items.raw_json()[frame.item_start as usize..frame.item_end as usize],
        }
    }
}

impl RunRow {
    pub fn frame_progress(&self, group: u32, number: u32) -> FrameProgress {
        let group_row = self.groups.get(group);
        let is_queued = group_row
            .added
            .as_ref()
            .is_some_and(|added| added.queued.contains_key(&number));
        if is_queued {
            FrameProgress::Queued
        } else if let Some(frame) = self.open_frames.get(&(group, number)) {
            FrameProgress::Open(*frame)
        } else if group_row.range_starting_at(number).is_some() {
            FrameProgress::Ended
        } else {
            FrameProgress::NotOpened
        }
    }
}
