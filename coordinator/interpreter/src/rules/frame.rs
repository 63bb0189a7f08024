//! Opening and ending frames. The end of the root frame ends the run.
//!
//! A frame is one instance of a section: the pipeline itself, a map item, an iteration or a branch.

use std::ops::Range;
use std::sync::Arc;

use dagmar_run_log::RunStatus;
use dagmar_state_types::effect::{Effect, RunEvent};
use dagmar_types::ids::{NodeNo, SectionNo};
use dagmar_types::scope::ValueView;

use crate::rules::RunTurn;
use crate::rules::join::JoinResult;
use crate::state::footprint;
use crate::state::frame::{FrameFlags, FrameRow};
use crate::state::node::{NONE, NodeRow};
use crate::state::run::{AgendaItem, StopReason};

impl RunTurn<'_> {
    /// Opens the frame of the pipeline itself. It is in no composite, so it has no group and no item.
    pub fn open_root_frame(&mut self) {
        self.open_frame(SectionNo(0), NONE, 0, 0..0, Arc::default());
    }

    /// Opens a frame with all nodes waiting; `StartFrame` on the agenda starts them.
    pub fn open_frame(
        &mut self,
        section: SectionNo,
        group: u32,
        item: u32,
        item_text: Range<u32>,
        indices: Arc<[u32]>,
    ) -> u32 {
        let length = self.run.graph.graph.section(section).len();
        let finalizers = self.run.graph.finalizers.get(&section);
        let steps_before_finalizers = finalizers.map(|finalizers| finalizers.regular_steps);
        let row = FrameRow {
            section,
            group,
            item,
            item_start: item_text.start,
            item_end: item_text.end,
            first_row: NONE,
            remaining_nodes: length,
            remaining_steps: steps_before_finalizers.unwrap_or(0),
            flags: FrameFlags::default(),
            result: ValueView::default(),
            indices,
            item_values: Vec::new(),
        };
        let frame = self.allocate_frame(row);
        if !self.run.frames.get(frame).is_root() {
            self.run.open_frames.insert((group, item), frame);
        }

        self.run
            .agenda
            .push(AgendaItem::StartFrame { frame, from: 0 });
        // The last regular step to end triggers the finalizers, but a section may have none.
        if steps_before_finalizers == Some(0) {
            self.schedule_finalizers(frame);
        }
        frame
    }

    /// Gives a new frame its node rows, sets its `first_row`, and returns its number. If possible,
    /// it takes the rows of an ended frame of the same section, for which the run is charged already.
    fn allocate_frame(&mut self, mut row: FrameRow) -> u32 {
        let section = row.section;
        let length = self.run.graph.graph.section(section).len();
        match self.run.free_frames.get_mut(&section.0).and_then(Vec::pop) {
            Some(frame) => {
                row.first_row = self.run.frames.get(frame).first_row;
                for node in row.first_row..row.first_row + length {
                    *self.run.nodes.get_mut(node) = NodeRow::new(frame);
                }
                *self.run.frames.get_mut(frame) = row;
                frame
            }
            None => {
                let path_bytes = footprint::INDEX * row.indices.len() as u64;
                self.charge(self.run.graph.frame_costs(section).rows + path_bytes);
                let frame = self.run.frames.len() as u32;
                row.first_row = self.run.nodes.extend(length, &NodeRow::new(frame));
                self.run.frames.push(row)
            }
        }
    }

    /// Visits the nodes without incoming edges, from node number `from` on. It starts those that
    /// are the head of a chain, and skips the others, which nothing can reach. This is a
    /// [scan](crate::rules), so it may pause.
    pub(super) fn start_frame(&mut self, frame: u32, from: u32, unit_limit: u32) {
        let length = self.run.section(frame).len();
        for node_no in (from..length).map(NodeNo) {
            let next = node_no.0 + 1;
            let rest = (next < length).then_some(AgendaItem::StartFrame { frame, from: next });
            self.count_visit(next - from);

            let section = self.run.section(frame);
            let row = self.run.frames.get(frame).row(node_no);
            if section.incoming(node_no) == 0 && self.may_proceed(row) {
                let join = if section.is_head(node_no) {
                    JoinResult::Run
                } else {
                    JoinResult::NotReached
                };
                if self.apply_join(row, join, rest).is_break() {
                    return;
                }
            }

            if self.units >= unit_limit {
                return self.run.agenda.extend(rest);
            }
        }
    }

    pub(super) fn end_frame(&mut self, frame: u32) {
        if self.run.frames.get(frame).is_root() {
            self.end_run(frame);
        } else {
            self.end_nested_frame(frame);
        }
    }

    fn end_run(&mut self, frame: u32) {
        let is_failed = self.run.frames.get(frame).flags.has(FrameFlags::FAILED);
        let status = match &self.run.stop {
            Some(StopReason::Cancelled { .. }) => RunStatus::Cancelled,
            Some(
                StopReason::TimeLimit | StopReason::StateLimit { .. } | StopReason::Error { .. },
            ) => RunStatus::Failed,
            None if is_failed => RunStatus::Failed,
            None => RunStatus::Succeeded,
        };

        self.run.status = status;
        self.run.ended = Some(self.entry.wall);
        self.run.last_index = self.entry.index;
        if self.run.time_limit_timer != NONE {
            self.timers
                .remove(std::mem::replace(&mut self.run.time_limit_timer, NONE));
        }

        // An unfinished sweep would find nothing more to stop.
        self.run.agenda.clear();
        self.touch();
        let run = self.run.number;
        let index = self.entry.index;
        self.out
            .effects
            .push(Effect::Event(RunEvent::RunEnded { run, status, index }));
        self.out.effects.push(Effect::Archive { run });
    }
}
