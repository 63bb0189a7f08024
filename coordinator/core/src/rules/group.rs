//! Composites: their frames, which open lazily from a cursor, and what depends on their mode.
//!
//! Frames that ended identically are stored as one range.

use std::sync::Arc;

use dagmar_common::graph::{Branch, Composite, CompositeMode, Given, NodeKind};
use dagmar_common::ids::{CompositeNo, Digest, SectionNo};
use dagmar_common::large;
use dagmar_common::lease::OutputWay;
use dagmar_common::record::{Counts, NodeStatus};
use dagmar_common::value::Value;
use dagmar_common::view::View;

use crate::ask::scope;
use crate::rules::end::{rank_of, way_of};
use crate::rules::{RunTurn, items};
use crate::state::frame::FrameFlags;
use crate::state::group::{GroupRow, Merge, PastItems, Phase};
use crate::state::node::{EndReason, NONE, PastNode};
use crate::state::run::{AgendaItem, RunRow};

impl RunTurn<'_> {
    pub(super) fn start_group(&mut self, row: u32, composite: CompositeNo) {
        let graph = self.run.graph.clone();
        let mode = graph.graph.composite(composite);
        let frames = match initial_frames(self.run, row, mode) {
            Ok(Some(frames)) => frames,
            Ok(None) => return self.request_content(row),
            Err(why) => return self.end_node(row, NodeStatus::Failed, why, NONE),
        };
        let node = self.run.nodes.get(row);
        let frame = self.run.frames.get(node.frame);
        let (around, indices, before) = (frame.group, frame.indices.clone(), node.status);
        let is_halted = frame.flags.has(FrameFlags::STOPPED) && !self.is_spared(row);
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
        let steps = self.run.unopened_steps(&group);
        group.counts.waiting = steps;
        let group = self.run.groups.push(group);
        self.recount(around, |counts| counts.waiting += steps);
        let node = self.run.nodes.get_mut(row);
        node.link = group;
        node.status = NodeStatus::Leased;
        self.report(row, before, NodeStatus::Leased);
        match frames.failure {
            Some(why) => self.end_group(group, NodeStatus::Failed, why),
            None => self.run.agenda.push(AgendaItem::Open { group }),
        }
    }

    /// Opens the next frame, if there is one and the concurrency limit allows it.
    pub(super) fn open_frame_of(&mut self, group: u32) {
        if self.reuse_item_range(group) {
            return self.run.agenda.push(AgendaItem::Open { group });
        }
        let max_open_frames = self.max_open_frames(group);
        let row = self.run.groups.get(group);
        let (is_map, list) = (self.run.composite(row).is_map(), row.items.spelled());
        let found = match row.again.first() {
            _ if row.open >= max_open_frames => None,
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
        if item == row.next {
            row.next += 1;
        } else {
            row.again.retain(|other| *other != item);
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
            self.run.frames.get_mut(frame).flags.set(FrameFlags::STOPPED);
        }
        if self.is_closing(node) {
            self.run.frames.get_mut(frame).flags.set(FrameFlags::CLOSING);
        }
    }

    /// The number of frames of the composite that may be open at once.
    fn max_open_frames(&self, group: u32) -> u32 {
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
        let (group, flags, section) = (row.group, row.flags, row.section);
        row.flags.set(FrameFlags::FREE);
        row.result = View::default();
        row.indices = Arc::default();
        let (first, length) = (row.first, self.run.graph.graph.section(section).len());
        if flags.has(FrameFlags::SPECIAL) {
            for node in first..first + length {
                self.run.nodes.get_mut(node).view = View::default();
            }
        }
        self.run.free.entry(section.0).or_default().push(frame);
        // A frame that stopped itself after a failure has failed; it was not cancelled.
        let is_failed = flags.has(FrameFlags::FAILED);
        let stopped_itself = is_failed && flags.has(FrameFlags::STOPPED) && self.run.stop.is_none();
        let row = self.run.groups.get_mut(group);
        row.open -= 1;
        row.ended += 1;
        row.failed += u32::from(is_failed);
        row.cancelled += u32::from(flags.has(FrameFlags::CANCELLED) && !stopped_itself);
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
        let result = self.frame_result(frame);
        let row = self.run.frames.get(frame);
        let (first, item) = (row.first, row.item);
        let length = self.run.graph.graph.section(row.section).len();
        let around = self.run.groups.get(row.group);
        let is_item = self.run.composite(around).is_map() && !around.is_reducer(item);
        let is_special = row.flags.has(FrameFlags::SPECIAL)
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
        let index = group.past.push(past);
        group.note(item, index);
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
        let steps = self.run.unopened_steps(self.run.groups.get(group));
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
        let publishes_values = match status {
            NodeStatus::Succeeded => true,
            NodeStatus::Failed => is_loop,
            _ => false,
        };
        if publishes_values && has_values {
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

    pub(super) fn end_group(&mut self, group: u32, status: NodeStatus, why: EndReason) {
        let row = self.run.groups.get_mut(group);
        row.phase = Phase::Ended;
        row.merge = Merge::default();
        let node = row.node;
        self.end_node(node, status, why, NONE);
    }
}

impl GroupRow {
    /// How the composite ends, once all of its frames have ended.
    pub(super) fn verdict(&self) -> (NodeStatus, EndReason) {
        match (self.cancelled, self.failed) {
            (0, 0) => (NodeStatus::Succeeded, EndReason::Plain),
            (0, _) => (NodeStatus::Failed, EndReason::ItemsFailed),
            (_, 1..) if self.is_halted => (NodeStatus::Failed, EndReason::ItemsFailed),
            (_, _) if self.is_halted => (NodeStatus::Cancelled, EndReason::FailFast),
            (_, _) => (NodeStatus::Cancelled, EndReason::RunStopped),
        }
    }
}

/// The initial frames of a composite.
pub(super) struct Frames {
    pub first: u32,
    /// One past the last frame.
    pub end: u32,
    /// The list of a map, or the value on which a conditional branches.
    pub items: Value,
    pub cursor: u32,
    /// The arguments of a nested section.
    pub given: View,
    /// Why the composite fails without opening a frame.
    pub failure: Option<EndReason>,
}

impl Frames {
    fn range(first: u32, end: u32) -> Self {
        let (items, given) = (Value::from_spelled(""), View::default());
        Frames { first, end, items, cursor: 0, given, failure: None }
    }
}

/// Chooses the frames of the composite at `row`, or returns why it fails. None if the leader must
/// first compile its section or load its list.
fn initial_frames(
    run: &RunRow,
    row: u32,
    composite: &Composite,
) -> Result<Option<Frames>, EndReason> {
    let frames = match &composite.mode {
        CompositeMode::Map { iterate_on, .. } => {
            let items = scope::find(run, row, iterate_on).ok_or(EndReason::NoParameter)?;
            let items = match large::text_of(&items) {
                None => items,
                Some(text) => match run.lists.get(&text) {
                    Some(items) => items.clone(),
                    None => return Ok(None),
                },
            };
            let end = items::count(items.spelled()).ok_or(EndReason::NotAList)?;
            let cursor = items::begin(items.spelled()).ok_or(EndReason::NotAList)?;
            Frames { items, cursor, ..Frames::range(0, end) }
        }
        CompositeMode::Parallel { branches, .. } => Frames::range(0, branches.len() as u32),
        CompositeMode::Nested { with, .. } => {
            Frames { given: given(run, row, with)?, ..Frames::range(0, 1) }
        }
        CompositeMode::Written { with, .. } => {
            let source = run.written_value(row).ok_or(EndReason::NoParameter)?;
            let given = given(run, row, with)?;
            match composite.written(Digest::of(source.spelled().as_bytes())) {
                Some(frame) => Frames { given, ..Frames::range(frame, frame + 1) },
                None => return Ok(None),
            }
        }
        CompositeMode::Conditional { parameter, branches, has_default } => {
            let items = scope::find(run, row, parameter).ok_or(EndReason::NoParameter)?;
            let frames = match chosen(&items, branches, *has_default) {
                Some(branch) => Frames::range(branch, branch + 1),
                None => Frames { failure: Some(EndReason::NoBranch), ..Frames::range(0, 0) },
            };
            Frames { items, ..frames }
        }
        CompositeMode::Loop { .. } => Frames::range(0, 1),
    };
    Ok(Some(frames))
}

/// Resolves the arguments (`with`) of a section.
fn given(run: &RunRow, row: u32, with: &[Given]) -> Result<View, EndReason> {
    let mut given = View::default();
    for one in with {
        let value = match one {
            Given::Value { value, .. } => value.clone(),
            Given::Parameter { from, .. } => {
                scope::find(run, row, from).ok_or(EndReason::NoParameter)?
            }
        };
        given = given.with(&one.name().into(), 0, value);
    }
    Ok(given)
}

/// The branch whose name is the value in JSON or Python notation; otherwise the default.
fn chosen(value: &Value, branches: &[Branch], has_default: bool) -> Option<u32> {
    let last = branches.len() - usize::from(has_default);
    let (json, bare) = (value.spelled(), value.bare());
    let python = match json {
        "true" => "True",
        "false" => "False",
        "null" => "None",
        _ => json,
    };
    let is_match = |branch: &Branch| [json, &bare, python].contains(&branch.name.as_str());
    let index = branches[..last].iter().position(is_match);
    index.or(has_default.then_some(last)).map(|index| index as u32)
}

impl RunTurn<'_> {
    /// Whether another frame follows the one that is ending: the next iteration of a loop.
    pub(super) fn is_followed(&self, frame: u32) -> bool {
        let row = self.run.frames.get(frame);
        let group = self.run.groups.get(row.group);
        let CompositeMode::Loop { max_iterations, break_on, .. } = &self.run.mode(group) else {
            return false;
        };
        let is_over = |name: &String| {
            scope::find_at_end(self.run, frame, name).is_some_and(|value| value.spelled() == "true")
        };
        let is_stopped = row.flags.has(FrameFlags::CANCELLED) || row.flags.has(FrameFlags::STOPPED);
        !row.flags.has(FrameFlags::FAILED)
            && (!is_stopped || self.continues_when_halted(frame))
            && row.item + 1 < *max_iterations
            && !break_on.as_ref().is_some_and(is_over)
    }

    /// Whether a loop halted by `fail_fast` still opens its next iteration. A reused failure can
    /// halt it before its own reused iterations, which may have run earlier, are imported. The
    /// first iteration without a result ends the loop as cancelled.
    fn continues_when_halted(&self, frame: u32) -> bool {
        let row = self.run.frames.get(frame);
        let Some(imported) = &self.run.imported else { return false };
        let next = || format!("{}.{}.", self.run.composite_path(row.group), row.item + 1);
        self.run.groups.get(row.group).is_halted
            && (!row.flags.has(FrameFlags::CANCELLED) || imported.has_result_in(&next()))
    }

    /// The results of an ended frame: its own values and, in a loop, those of earlier iterations
    /// that it did not overwrite.
    pub(super) fn frame_result(&self, frame: u32) -> View {
        let row = self.run.frames.get(frame);
        let group = self.run.groups.get(row.group);
        if !self.run.composite(group).is_loop() {
            return row.result.clone();
        }
        let mut left = group.initial_values(row.item, true);
        row.result.each(&mut |name, rank, value| {
            // A name that is list-valued in one iteration is list-valued for the whole loop.
            let ways = [left.get(name).map(|(rank, _)| way_of(rank)), Some(way_of(rank))];
            let way = if ways.contains(&Some(OutputWay::File)) {
                OutputWay::File
            } else {
                OutputWay::Variable
            };
            left = left.with(name, rank_of(row.item + 1, way), value.clone());
        });
        left
    }
}

impl RunRow {
    pub fn composite(&self, group: &GroupRow) -> &Composite {
        self.graph.graph.composite(group.composite)
    }

    pub fn mode(&self, group: &GroupRow) -> &CompositeMode {
        &self.composite(group).mode
    }

    /// The section of a frame.
    pub fn body(&self, group: &GroupRow, frame: u32) -> SectionNo {
        let composite = self.composite(group);
        if composite.is_written() {
            return group.body;
        }
        let reducer = composite.reducer().filter(|_| group.is_reducer(frame));
        reducer.unwrap_or_else(|| composite.body(frame))
    }

    /// The value from which the section of the composite at `row` is compiled.
    pub fn written_value(&self, row: u32) -> Option<Value> {
        match &self.composite_at(row)?.mode {
            CompositeMode::Written { parameter, .. } => scope::find(self, row, parameter),
            _ => None,
        }
    }

    /// The list of the map at `row`; None for any other composite.
    pub fn list_at(&self, row: u32) -> Option<Value> {
        match &self.composite_at(row)?.mode {
            CompositeMode::Map { iterate_on, .. } => scope::find(self, row, iterate_on),
            _ => None,
        }
    }

    /// The frame in which the composite at `row` runs the section that was compiled from `source`.
    pub fn written_frame(&self, row: u32, source: Digest) -> Option<u32> {
        self.composite_at(row)?.written(source)
    }

    pub fn composite_at(&self, row: u32) -> Option<&Composite> {
        let NodeKind::Composite(composite) = self.kind(row) else { return None };
        Some(self.graph.graph.composite(composite))
    }

    /// Whether the values of the frames become lists: those of a map do, until they are reduced.
    pub fn makes_lists(&self, group: &GroupRow) -> bool {
        self.composite(group).is_map() && !group.reduces
    }

    pub fn frame_noun(&self, group: &GroupRow) -> &'static str {
        match self.mode(group) {
            CompositeMode::Map { .. } => "item",
            CompositeMode::Loop { .. } => "iteration",
            CompositeMode::Parallel { .. }
            | CompositeMode::Conditional { .. }
            | CompositeMode::Nested { .. }
            | CompositeMode::Written { .. } => "branch",
        }
    }

    /// The steps in frames that are not open yet, or never will be.
    pub fn unopened_steps(&self, group: &GroupRow) -> u64 {
        let (composite, steps) = (self.composite(group), &self.graph.steps);
        let of = |frame: u32| steps[composite.body(frame).0 as usize];
        if composite.branches().is_empty() {
            let body = self.body(group, group.next);
            u64::from(group.count - group.next) * steps[body.0 as usize]
        } else {
            (group.next..group.count).map(of).sum()
        }
    }
}
