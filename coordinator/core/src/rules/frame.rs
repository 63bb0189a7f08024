//! Opening and ending frames. The end of the root frame ends the run.
//!
//! A frame is one instance of a section: the pipeline itself, a map item, an iteration or a branch.

use std::ops::Range;
use std::sync::Arc;

use dagmar_common::ids::SectionNo;
use dagmar_common::record::{NodeStatus, RunStatus};
use dagmar_common::scope::ValueView;

use crate::effect::{Effect, RunEvent};
use crate::rules::RunTurn;
use crate::state::footprint;
use crate::state::frame::{FrameFlags, FrameRow};
use crate::state::node::{EndReason, NONE, NodeRow};
use crate::state::run::{AgendaItem, StopReason};

impl RunTurn<'_> {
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
        let mut row = FrameRow {
            section,
            group,
            item,
            item_start: item_text.start,
            item_end: item_text.end,
            first_row: NONE,
            remaining_nodes: length,
            remaining_steps: self
                .run
                .graph
                .finalizers
                .get(&section)
                .map_or(0, |finalizers| finalizers.regular_steps),
            flags: FrameFlags::default(),
            result: ValueView::default(),
            indices,
            item_values: Vec::new(),
        };
        // Reuse the rows of an ended frame of this section, for which the run is charged already.
        let frame = match self.run.free_frames.get_mut(&section.0).and_then(Vec::pop) {
            Some(frame) => {
                row.first_row = self.run.frames.get(frame).first_row;
                for node in row.first_row..row.first_row + length {
                    *self.run.nodes.get_mut(node) = NodeRow::new(frame);
                }
                *self.run.frames.get_mut(frame) = row;
                frame
            }
            None => {
                let path = footprint::INDEX * row.indices.len() as u64;
                self.charge(self.run.graph.frame_costs(section).rows + path);
                let frame = self.run.frames.len() as u32;
                row.first_row = self.run.nodes.extend(length, &NodeRow::new(frame));
                self.run.frames.push(row)
            }
        };

        self.run
            .agenda
            .push(AgendaItem::StartFrame { frame, from: 0 });
        // The last regular step to end triggers the finalizers, but a section may have none.
        if self
            .run
            .graph
            .finalizers
            .get(&section)
            .is_some_and(|finalizers| finalizers.regular_steps == 0)
        {
            self.schedule_finalizers(frame);
        }
        frame
    }

    /// Starts the heads, which wait for no edge, and skips nodes that no head leads to.
    pub(super) fn start_frame(&mut self, frame: u32, from: u32, unit_limit: u32) {
        let row = self.run.frames.get(frame);
        let first = row.first_row;
        let section = row.section;
        let length = self.run.graph.graph.section(section).len();
        let mut cursor = from;
        let mut scanned = 0;
        while cursor < length {
            let rows = self.run.graph.graph.section(section);
            let no = dagmar_common::ids::NodeNo(cursor);
            cursor += 1;
            scanned += 1;
            if scanned % self.ruleset.edges_per_unit == 0 {
                self.units += 1;
            }

            if rows.incoming(no) == 0 && self.may_proceed(first + no.0) {
                let is_head = rows.is_head(no);
                // A plain task only joins a queue, so the scan can go on. Any other node may add
                // agenda items that go first, so the scan saves its position beneath them and
                // returns.
                let only_enqueues = is_head
                    && self.run.is_plain_task(rows.kind(no))
                    && self.run.condition(first + no.0).is_none()
                    && self.reusable_record(first + no.0).is_none();
                if !only_enqueues && cursor < length {
                    self.run.agenda.push(AgendaItem::StartFrame {
                        frame,
                        from: cursor,
                    });
                }

                if is_head {
                    self.run_node(first + no.0);
                } else {
                    self.end_node(
                        first + no.0,
                        NodeStatus::Skipped,
                        EndReason::NotReached,
                        NONE,
                    );
                }

                if !only_enqueues {
                    return;
                }
                self.units += 1;
            }

            if self.units >= unit_limit && cursor < length {
                self.run.agenda.push(AgendaItem::StartFrame {
                    frame,
                    from: cursor,
                });
                return;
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
            Some(StopReason::TimeLimit | StopReason::StateLimit { .. }) => RunStatus::Failed,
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
