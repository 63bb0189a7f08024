//! Composites: frames open lazily from a cursor, and frames that ended identically are stored as a
//! range.

use std::sync::Arc;

use dagmar_common::ids::CompositeNo;
use dagmar_common::record::{Counts, NodeStatus};
use dagmar_common::view::View;

use crate::rules::{RunTurn, items, mode};
use crate::state::frame::FrameMarks;
use crate::state::group::{GroupRow, Merge, PastItems, Phase};
use crate::state::node::{NONE, PastNode, Why};
use crate::state::run::AgendaItem;

impl RunTurn<'_> {
    pub(super) fn start_group(&mut self, row: u32, composite: CompositeNo) {
        let graph = self.run.graph.clone();
        let mode = graph.graph.composite(composite);
        let frames = match mode::frames(self.run, row, mode) {
            Ok(Some(frames)) => frames,
            Ok(None) => return self.ask_for_text(row),
            Err(why) => return self.end_node(row, NodeStatus::Failed, why, NONE),
        };
        let node = self.run.nodes.get(row);
        let frame = self.run.frames.get(node.frame);
        let (around, indices, before) = (frame.group, frame.indices.clone(), node.status);
        let is_halted = frame.marks.has(FrameMarks::STOPPED) && !self.is_spared(row);
        let seen = node.view.clone();
        let mut group = GroupRow {
            node: row,
            composite,
            body: mode.body(frames.first.min(frames.end.saturating_sub(1))),
            items: frames.items,
            cursor: frames.cursor,
            given: frames.given,
            first: frames.first,
            count: frames.end,
            next: frames.first,
            again: Vec::new(),
            open: 0,
            ended: 0,
            failed: 0,
            cancelled: 0,
            phase: Phase::Running,
            is_opening: true,
            is_halted,
            reduces: false,
            has_results: false,
            counts: Counts::default(),
            indices,
            seen,
            scope: Default::default(),
            past: Default::default(),
            order: Default::default(),
            merge: Merge::default(),
            written: View::default(),
        };
        let steps = self.run.steps_ahead(&group);
        group.counts.waiting = steps;
        let group = self.run.groups.push(group);
        self.recount(around, |counts| counts.waiting += steps);
        let node = self.run.nodes.get_mut(row);
        node.link = group;
        node.status = NodeStatus::Leased;
        self.report(row, before, NodeStatus::Leased);
        match frames.fault {
            Some(why) => self.end_group(group, NodeStatus::Failed, why),
            None => self.run.agenda.push(AgendaItem::Open { group }),
        }
    }

    /// Opens the next frame, if there is one and the concurrency limit allows it.
    pub(super) fn open_frame_of(&mut self, group: u32) {
        if self.keep_alike(group) {
            return self.run.agenda.push(AgendaItem::Open { group });
        }
        let room = self.room(group);
        let row = self.run.groups.get(group);
        let (is_map, list) = (self.run.composite(row).is_map(), row.items.spelled());
        let found = match row.again.first() {
            _ if row.open >= room => None,
            Some(item) if is_map => {
                items::nth(list, *item).map(|(start, end)| (*item, start, end, row.cursor))
            }
            Some(item) => Some((*item, 0, list.len() as u32, row.cursor)),
            None if row.next >= row.count || row.is_cut() => None,
            None if row.reduces => Some((row.next, 0, 0, 0)),
            None if is_map => items::next(list, row.cursor)
                .map(|(start, end, after)| (row.next, start, end, after)),
            None => Some((row.next, 0, list.len() as u32, 0)),
        };
        let row = self.run.groups.get_mut(group);
        let Some((item, start, end, after)) = found else {
            row.is_opening = false;
            if row.all_ended() && row.phase == Phase::Running {
                self.run.agenda.push(AgendaItem::GroupEnded { group });
            }
            return;
        };
        match item == row.next {
            true => row.next += 1,
            false => row.again.retain(|other| *other != item),
        }
        row.open += 1;
        row.cursor = after;
        let (is_halted, node) = (row.is_halted, row.node);
        let indices: Arc<[u32]> =
            row.indices.iter().copied().chain(std::iter::once(item)).collect();
        let body = self.run.body(self.run.groups.get(group), item);
        self.run.agenda.push(AgendaItem::Open { group });
        let frame = self.open_frame(body, group, (item, start, end), indices);
        if is_halted {
            self.run.frames.get_mut(frame).marks.set(FrameMarks::STOPPED);
        }
        if self.is_closing(node) {
            self.run.frames.get_mut(frame).marks.set(FrameMarks::CLOSING);
        }
    }

    /// The number of frames of the composite that may be open at once.
    fn room(&self, group: u32) -> u32 {
        let composite = self.run.composite(self.run.groups.get(group));
        composite.max_parallel().unwrap_or_else(|| {
            let twice = u32::try_from(self.capacity / 500).unwrap_or(u32::MAX);
            twice.max(self.ruleset.map_frames_open)
        })
    }

    /// Ends a frame of a composite: keeps its record and frees its rows.
    pub(super) fn inner_ended(&mut self, frame: u32) {
        let is_followed = self.is_followed(frame);
        self.record_frame(frame);
        let row = self.run.frames.get_mut(frame);
        let (group, marks, section) = (row.group, row.marks, row.section);
        row.marks.set(FrameMarks::FREE);
        row.result = View::default();
        row.indices = Arc::default();
        let (first, length) = (row.first, self.run.graph.graph.section(section).len());
        if marks.has(FrameMarks::SPECIAL) {
            for node in first..first + length {
                self.run.nodes.get_mut(node).view = View::default();
            }
        }
        self.run.free.entry(section.0).or_default().push(frame);
        // A frame that stopped itself after a failure has failed; it was not cancelled.
        let is_failed = marks.has(FrameMarks::FAILED);
        let stopped_itself = is_failed && marks.has(FrameMarks::STOPPED) && self.run.stop.is_none();
        let row = self.run.groups.get_mut(group);
        row.open -= 1;
        row.ended += 1;
        row.failed += u32::from(is_failed);
        row.cancelled += u32::from(marks.has(FrameMarks::CANCELLED) && !stopped_itself);
        if is_followed {
            self.add_frame(group);
        }
        let row = self.run.groups.get_mut(group);
        if !row.is_opening && row.phase == Phase::Running {
            if row.next < row.count || !row.again.is_empty() {
                row.is_opening = true;
                self.run.agenda.push(AgendaItem::Open { group });
            } else if row.all_ended() {
                self.run.agenda.push(AgendaItem::GroupEnded { group });
            }
        }
    }

    /// Appends one frame.
    pub(super) fn add_frame(&mut self, group: u32) {
        self.run.groups.get_mut(group).count += 1;
        let row = self.run.groups.get(group);
        let steps = self.run.graph.steps[self.run.body(row, row.count - 1).0 as usize];
        self.recount(group, |counts| counts.waiting += steps);
    }

    /// Records how the nodes of `frame` ended. A frame that ended like the one before it only
    /// extends that range.
    fn record_frame(&mut self, frame: u32) {
        let result = self.left_by(frame);
        let row = self.run.frames.get(frame);
        let (first, item) = (row.first, row.item);
        let length = self.run.graph.graph.section(row.section).len();
        let around = self.run.groups.get(row.group);
        let is_item = self.run.composite(around).is_map() && !around.is_reducer(item);
        let is_special = row.marks.has(FrameMarks::SPECIAL)
            || !result.is_empty()
            || self.run.imported.is_some()
            || !is_item;
        let ended = self.entry.index.0;
        let group = self.run.groups.get_mut(row.group);
        group.has_results |= !result.is_empty();
        let mut block = None;
        if let Some(last) = group.past.last_mut()
            && !is_special
            && !last.is_special
        {
            let is_alike = (0..length).all(|node| {
                let row = PastNode::of(self.run.nodes.get(first + node));
                row.is_like(self.run.past.get(last.block + node))
            });
            if is_alike && last.ended == ended && last.first + last.count == item {
                last.count += 1;
                return;
            }
            block = is_alike.then_some(last.block);
        }
        let block = block.unwrap_or_else(|| {
            let block = self.run.past.len() as u32;
            for node in first..first + length {
                self.run.past.push(PastNode::of(self.run.nodes.get(node)));
            }
            block
        });
        let past = PastItems { first: item, count: 1, block, is_special, ended, result };
        let place = group.past.push(past);
        group.note(item, place);
    }

    /// Cancels the frames of a composite that are not open yet.
    pub(super) fn cancel_unopened(&mut self, group: u32) {
        self.cut(group, |counts, steps| counts.cancelled += steps);
        let row = self.run.groups.get(group);
        if row.all_ended() && row.phase == Phase::Running && !row.is_opening {
            self.run.agenda.push(AgendaItem::GroupEnded { group });
        }
    }

    /// Drops all frames that are not open yet; `count` adds their steps to the right counter.
    pub(super) fn cut(&mut self, group: u32, count: impl Fn(&mut Counts, u64)) {
        let steps = self.run.steps_ahead(self.run.groups.get(group));
        let row = self.run.groups.get_mut(group);
        let dropped = row.count - row.next;
        if dropped == 0 || row.is_cut() {
            return;
        }
        row.cancelled += dropped;
        row.ended += dropped;
        // `next` stays where the composite was cut; later frames are never opened.
        row.cursor = NONE;
        self.recount(group, |counts| {
            counts.waiting -= steps;
            count(counts, steps);
        });
    }

    /// Ends the composite once all of its frames have ended.
    pub(super) fn group_ended(&mut self, group: u32) {
        let row = self.run.groups.get(group);
        if row.phase != Phase::Running {
            return;
        }
        let (status, why) = row.verdict();
        let is_loop = self.run.composite(row).is_loop();
        let makes_lists = self.run.makes_lists(row);
        let has_values =
            row.has_results || (makes_lists && !self.declared_lists(row.composite).is_empty());
        // A failed loop keeps the values of its earlier iterations.
        let hands_on = match status {
            NodeStatus::Succeeded => true,
            NodeStatus::Failed => is_loop,
            _ => false,
        };
        if hands_on && has_values {
            let row = self.run.groups.get_mut(group);
            row.phase = Phase::Merging;
            if is_loop || row.reduces {
                // The last frame has the combined result: the last iteration, or the reducer.
                row.merge.next = row.count - 1;
            }
            self.run.agenda.push(AgendaItem::Merge { group });
            return;
        }
        self.end_group(group, status, why);
    }

    pub(super) fn end_group(&mut self, group: u32, status: NodeStatus, why: Why) {
        let row = self.run.groups.get_mut(group);
        row.phase = Phase::Ended;
        row.merge = Merge::default();
        let node = row.node;
        self.end_node(node, status, why, NONE);
    }
}

impl GroupRow {
    /// How the composite ends, once all of its frames have ended.
    pub(super) fn verdict(&self) -> (NodeStatus, Why) {
        match (self.cancelled, self.failed) {
            (0, 0) => (NodeStatus::Succeeded, Why::Plain),
            (0, _) => (NodeStatus::Failed, Why::ItemsFailed),
            (_, 1..) if self.is_halted => (NodeStatus::Failed, Why::ItemsFailed),
            (_, _) if self.is_halted => (NodeStatus::Cancelled, Why::FailFast),
            (_, _) => (NodeStatus::Cancelled, Why::RunStopped),
        }
    }
}
