//! The run log of a run as a stream of records, one node at a time, so that memory stays bounded.

use std::collections::BTreeMap;
use std::iter;
use std::sync::Arc;

use dagmar_common::data::Pattern;
use dagmar_common::graph::NodeKind;
use dagmar_common::ids::{Fence, LogIndex, NodeNo, SectionNo, WorkerNo};
use dagmar_common::lease::{LogPlace, OutputWay};
use dagmar_common::limits::FOLDED_FRAMES_MAX;
use dagmar_common::output::OutputKind;
use dagmar_common::record::{
    Alike, AttemptRecord, AttemptStatus, FrameRecord, NodeRecord, NodeStatus, RunLogEntry,
};
use dagmar_common::time::{Span, WallTime};
use dagmar_common::value::Value;
use dagmar_common::view::{Rank, View};

use super::RunningTrials;
use super::inputs::Seen;
use crate::rules::end::{rank_of, way_of};
use crate::rules::items;
use crate::rules::restart::Part;
use crate::state::State;
use crate::state::node::{EndReason, NONE, PastNode};
use crate::state::run::RunRow;
use crate::state::trial::TrialRow;

/// The next record of a composite.
enum Next {
    Frame(FrameRecord, Block),
    Alike(Alike),
}

/// Steps in order of declaration, each composite followed by its frames. Terminals are left out.
pub struct NodeRecords<'a> {
    state: &'a State,
    run: &'a RunRow,
    begun: Option<&'a RunningTrials>,
    /// Levels of nesting, the innermost last.
    stack: Vec<Level>,
}

enum Level {
    Block(Block),
    Items(Items),
}

/// The nodes of one frame.
struct Block {
    source: Source,
    section: SectionNo,
    next: u32,
    indices: Arc<[u32]>,
    /// Views of the enclosing composites, outermost first.
    around: Arc<[View]>,
    seen: Seen,
}

#[derive(Clone, Copy)]
pub(super) enum Source {
    /// An open frame: its rows begin here.
    Open { first: u32 },
    /// An ended frame: its block, and the time when it ended if the block does not hold it.
    Past { block: u32, ended: Option<u64> },
}

/// The frames of one composite.
struct Items {
    group: u32,
    next: u32,
    /// Offset of item `next` in the text of the list.
    cursor: u32,
    /// The current range of identically ended items, and its end.
    range: Option<(Source, u32)>,
    /// Open frames by item.
    open: BTreeMap<u32, u32>,
    /// Views of the enclosing composites, outermost first.
    around: Arc<[View]>,
}

impl<'a> NodeRecords<'a> {
    pub(super) fn new(state: &'a State, run: &'a RunRow, begun: Option<&'a RunningTrials>) -> Self {
        let source = Source::Open { first: run.frames.get(0).first };
        let root = Block::new(source, SectionNo(0), Arc::default());
        NodeRecords { state, run, begun, stack: vec![Level::Block(root)] }
    }
}

impl Iterator for NodeRecords<'_> {
    type Item = RunLogEntry;

    fn next(&mut self) -> Option<RunLogEntry> {
        loop {
            match self.stack.last_mut()? {
                Level::Block(block) => {
                    let section = self.run.graph.graph.section(block.section);
                    if block.next == section.len() {
                        self.stack.pop();
                        continue;
                    }
                    let no = NodeNo(block.next);
                    block.next += 1;
                    let kind = section.kind(no);
                    if kind.is_terminal() {
                        continue;
                    }
                    let record = self.run.node_record(self.state, block, no);
                    let group = self.run.facts(block.source, no).group;
                    if group != NONE && matches!(kind, NodeKind::Composite(_)) {
                        let seen = &self.run.groups.get(group).seen;
                        let around = block.around.iter().chain([seen]).cloned().collect();
                        self.stack.push(Level::Items(Items::new(self.run, group, around)));
                    }
                    let adjusted = match self.begun {
                        Some(begun) => begun.adjust(record),
                        None => record,
                    };
                    return Some(RunLogEntry::Node(adjusted));
                }
                Level::Items(items) => match items.step(self.state, self.run) {
                    Some(Next::Frame(frame, block)) => {
                        self.stack.push(Level::Block(block));
                        return Some(RunLogEntry::Frame(frame));
                    }
                    Some(Next::Alike(alike)) => return Some(RunLogEntry::Alike(alike)),
                    None => {
                        self.stack.pop();
                    }
                },
            }
        }
    }
}

impl Block {
    fn new(source: Source, section: SectionNo, indices: Arc<[u32]>) -> Self {
        let (around, seen) = (Arc::default(), Seen::default());
        Block { source, section, next: 0, indices, around, seen }
    }
}

impl Items {
    fn new(run: &RunRow, group: u32, around: Arc<[View]>) -> Self {
        let mut open = BTreeMap::new();
        if run.groups.get(group).open > 0 {
            let frames = (0..).zip(run.frames.iter());
            let mine = frames.filter(|(_, frame)| !frame.is_free() && frame.group == group);
            open.extend(mine.map(|(number, frame)| (frame.item, number)));
        }
        let cursor = items::begin(run.groups.get(group).items.spelled()).unwrap_or(0);
        Items { group, next: run.groups.get(group).first, cursor, range: None, open, around }
    }

    /// The next frame, open or ended; None at the items that have no frame yet.
    fn step(&mut self, state: &State, run: &RunRow) -> Option<Next> {
        let group = run.groups.get(self.group);
        while group.again.contains(&self.next) {
            self.take_label(run);
        }
        let item = self.next;
        if item >= group.next {
            return None;
        }
        if let Some(frame) = self.open.get(&item) {
            let source = Source::Open { first: run.frames.get(*frame).first };
            return Some(self.frame(run, source, NodeStatus::Leased));
        }
        if self.range.is_none_or(|(_, end)| item >= end) {
            let past = group.past_from(item)?;
            let ended = (!past.is_special).then_some(past.ended);
            let source = Source::Past { block: past.block, ended };
            self.range = Some((source, item + past.count));
        }
        let (source, end) = self.range?;
        let body = run.body(group, item);
        let status = run.frame_status(source, body);
        if end - item > 1 && !run.holds_composites(body) {
            return Some(Next::Alike(self.alike(state, run, source, end, status)));
        }
        Some(self.frame(run, source, status))
    }

    fn frame(&mut self, run: &RunRow, source: Source, status: NodeStatus) -> Next {
        let (group, item) = (run.groups.get(self.group), self.next);
        let composite = run.composite(group);
        let indices: Arc<[u32]> = group.indices.iter().copied().chain([item]).collect();
        let body = run.body(group, item);
        let path = format!("{}.{}", run.composite_path(self.group), composite.key(item, body));
        let frame = FrameRecord { path: path.into(), label: self.take_label(run), status };
        let mut block = Block::new(source, body, indices);
        let given = group.initial_values(item, composite.is_loop());
        block.around = if given.is_empty() {
            self.around.clone()
        } else {
            self.around.iter().cloned().chain([given]).collect()
        };
        Next::Frame(frame, block)
    }

    /// One record for identically ended items; a long range continues in the next record.
    fn alike(
        &mut self,
        state: &State,
        run: &RunRow,
        source: Source,
        end: u32,
        status: NodeStatus,
    ) -> Alike {
        let group = run.groups.get(self.group);
        let first = self.next;
        let count = (end - first).min(FOLDED_FRAMES_MAX);
        let labels = (0..count).map(|_| self.take_label(run)).collect();
        let section = run.graph.graph.section(group.body);
        let indices = group.indices.iter().copied().chain([first]).collect();
        let block = Block::new(source, group.body, indices);
        let mut block = Block { around: self.around.clone(), ..block };
        let steps = section.nodes().filter(|no| !section.kind(*no).is_terminal());
        let nodes = steps.map(|no| {
            let record = run.node_record(state, &mut block, no);
            NodeRecord { path: section.name(no).into(), ..record }
        });
        let composite = run.composite_path(self.group).into();
        Alike { composite, first, count, labels, status, nodes: nodes.collect() }
    }

    /// The text of item `next`, strings without quotes; then moves on to the item after it. The
    /// branch of a conditional has the value that chose it.
    fn take_label(&mut self, run: &RunRow) -> Arc<str> {
        self.next += 1;
        let group = run.groups.get(self.group);
        let list = group.items.spelled();
        let found = if run.composite(group).is_map() {
            items::next(list, self.cursor)
        } else {
            Some((0, list.len() as u32, 0))
        };
        let Some((start, end, after)) = found else { return Arc::default() };
        self.cursor = after;
        let item = &list[start as usize..end as usize];
        if item.starts_with('"') { Value::from_spelled(item).bare().into() } else { item.into() }
    }
}

impl RunRow {
    /// One step, in the frame that `indices` name; None if that frame does not exist, or not yet.
    pub(super) fn step_record(
        &self,
        state: &State,
        section: SectionNo,
        node: NodeNo,
        indices: &Arc<[u32]>,
    ) -> Option<NodeRecord> {
        let source = self.source_of(section, indices)?;
        let mut block = Block::new(source, section, indices.clone());
        block.seen.is_single_record = true;
        Some(self.node_record(state, &mut block, node))
    }

    pub(super) fn source_of(&self, section: SectionNo, indices: &[u32]) -> Option<Source> {
        let [around @ .., item] = indices else {
            return Some(Source::Open { first: self.frames.get(0).first });
        };
        let open = self.frames.iter().find(|frame| {
            !frame.is_free() && frame.section == section && *frame.indices == *indices
        });
        if let Some(frame) = open {
            return Some(Source::Open { first: frame.first });
        }
        let (above, composite) = self.graph.graph.section(section).parent()?;
        let group = self.facts(self.source_of(above, around)?, composite).group;
        if group == NONE {
            return None;
        }
        let group = self.groups.get(group);
        let past = (0..=*item).rev().find_map(|first| group.past_from(first))?;
        let ended = (!past.is_special).then_some(past.ended);
        let holds = past.first + past.count > *item;
        holds.then_some(Source::Past { block: past.block, ended })
    }

    pub(crate) fn holds_composites(&self, section: SectionNo) -> bool {
        let section = self.graph.graph.section(section);
        section.nodes().any(|no| matches!(section.kind(no), NodeKind::Composite(_)))
    }

    /// The dot path of the composite of this map.
    pub(crate) fn composite_path(&self, group: u32) -> String {
        let row = self.groups.get(group);
        let graph = &self.graph.graph;
        match graph.section(row.body).parent() {
            Some((section, node)) => graph.path(section, node, &row.indices),
            None => String::new(),
        }
    }

    /// The status of an ended frame, derived from its nodes.
    fn frame_status(&self, source: Source, section_no: SectionNo) -> NodeStatus {
        let section = self.graph.graph.section(section_no);
        let mut status = NodeStatus::Succeeded;
        for no in section.nodes() {
            let node = self.facts(source, no);
            match section.kind(no) {
                NodeKind::Fail if node.status == NodeStatus::Succeeded => {
                    return NodeStatus::Failed;
                }
                _ if node.status == NodeStatus::Failed && !section.has_on_failure(no) => {
                    return NodeStatus::Failed;
                }
                _ if node.status == NodeStatus::Cancelled || node.why == EndReason::FailFast => {
                    status = NodeStatus::Cancelled;
                }
                _ => {}
            }
        }
        status
    }
}

impl RunRow {
    /// The facts about a node, from its row or from the block of its ended frame.
    pub(super) fn facts(&self, source: Source, no: NodeNo) -> PastNode {
        match source {
            Source::Open { first } => PastNode::of(self.nodes.get(first + no.0)),
            Source::Past { block, ended } => {
                let node = self.past.get(block + no.0).clone();
                PastNode { ended: ended.unwrap_or(node.ended), ..node }
            }
        }
    }

    fn node_record(&self, state: &State, block: &mut Block, no: NodeNo) -> NodeRecord {
        let facts = self.facts(block.source, no);
        let section = self.graph.graph.section(block.section);
        let is_group = matches!(section.kind(no), NodeKind::Composite(_)) && facts.group != NONE;
        let mut trials = Vec::new();
        let mut trial = facts.trials;
        while trial != NONE {
            let row = self.trials.get(trial);
            trials.push(row);
            trial = row.previous;
        }
        let imported = self.imported(block.section, no, &block.indices);
        let earlier = imported.as_ref().map_or(0, NodeRecord::last_attempt);
        let reused = imported.as_ref().filter(|_| facts.why == EndReason::Reused);
        let mut outputs: Vec<(Arc<str>, Rank, Value)> = Vec::new();
        if is_group {
            let written = &self.groups.get(facts.group).written;
            written.each(&mut |name, rank, value| {
                outputs.push((name.clone(), rank, value.clone()));
            });
        } else if matches!(facts.status, NodeStatus::Succeeded | NodeStatus::Failed) {
            let rest = trials.first().and_then(|trial| trial.rest.as_deref());
            // The parameters of a failed step are discarded.
            let counts = |name: &str| {
                let is_success = facts.status == NodeStatus::Succeeded;
                is_success || OutputKind::of(name).survives_failure()
            };
            let written = rest.iter().flat_map(|rest| &rest.outputs);
            let written = written.filter(|one| counts(&one.name));
            let rank = |way| rank_of(self.rank(block.section, no), way);
            outputs.extend(written.map(|one| (one.name.clone(), rank(one.way), one.value.clone())));
        }
        if let Some(reused) = reused {
            let rank = |name| rank_of(self.rank(block.section, no), reused.way_of(name));
            let own = reused.outputs.iter();
            outputs.extend(own.map(|(name, value)| (name.clone(), rank(name), value.clone())));
        }
        let reason = match reused {
            Some(reused) => reused.reason.clone(),
            None => self.reason(block.source, block.section, no, &facts, &block.indices).into(),
        };
        let approval = match facts.why {
            EndReason::Decided => {
                self.decision(block.section, no, &block.indices).cloned().map(Box::new)
            }
            _ => reused.and_then(|reused| reused.approval.clone()),
        };
        let got = self.input_patterns(section.kind(no));
        let mut own: Vec<_> =
            trials.iter().rev().map(|trial| attempt(state, block, &got, trial)).collect();
        if facts.status == NodeStatus::Leased && !is_group {
            own.extend(self.running(state, block, &got, no));
        }
        let mut attempts = imported.map_or_else(Vec::new, |imported| imported.attempts);
        attempts.extend(
            own.into_iter().map(|own| AttemptRecord { number: earlier + own.number, ..own }),
        );
        block.seen.mark_emitted(outputs.iter().map(|(name, rank, _)| (name, *rank)));
        NodeRecord {
            path: self.graph.graph.path(block.section, no, &block.indices).into(),
            status: facts.status,
            reason,
            approval,
            attempts,
            ended: facts.status.has_ended().then_some(LogIndex(facts.ended)),
            exported: outputs
                .iter()
                .filter(|(_, rank, _)| way_of(*rank) == OutputWay::Variable)
                .map(|(name, ..)| name.clone())
                .collect(),
            outputs: outputs.into_iter().map(|(name, _, value)| (name, value)).collect(),
            frames: if is_group { self.groups.get(facts.group).frames() } else { 0 },
        }
    }

    /// The patterns of a task's input files.
    fn input_patterns(&self, kind: NodeKind) -> Vec<Pattern> {
        let NodeKind::Task(task) = kind else { return Vec::new() };
        let patterns = self.graph.tasks[task.0 as usize].catalog.got();
        patterns.filter_map(|pattern| Pattern::new(pattern).ok()).collect()
    }

    /// The attempt that is leased now, as far as the state knows it.
    fn running(
        &self,
        state: &State,
        block: &mut Block,
        got: &[Pattern],
        no: NodeNo,
    ) -> Option<AttemptRecord> {
        let Source::Open { first } = block.source else { return None };
        let node = self.nodes.get(first + no.0);
        let lease = state.leases.live(Fence(node.fence))?;
        let parameters = block.seen.inputs(&block.around, &node.view, got);
        Some(AttemptRecord {
            number: u32::from(node.failed) + 1,
            status: AttemptStatus::Running,
            reason: None,
            began: WallTime::default(),
            took: Span::default(),
            worker: worker_name(state, lease.worker),
            // Only the fence: the location of the output is known once the attempt has ended.
            log: Some(LogPlace { fence: Fence(node.fence), ..LogPlace::default() }),
            last_lines: Arc::default(),
            parameters,
            granted: LogIndex(lease.granted),
            recorded: LogIndex::default(),
        })
    }
}

fn attempt(state: &State, block: &mut Block, got: &[Pattern], trial: &TrialRow) -> AttemptRecord {
    let parameters = block.seen.inputs(&block.around, &trial.seen, got);
    AttemptRecord {
        number: u32::from(trial.number),
        status: trial.status,
        reason: trial.reason,
        began: trial.began,
        took: trial.took,
        worker: worker_name(state, trial.worker),
        log: trial.rest.as_ref().and_then(|rest| rest.log),
        last_lines: trial.rest.as_ref().map_or_else(Arc::default, |rest| rest.last_lines.clone()),
        parameters,
        granted: LogIndex(trial.granted),
        recorded: LogIndex(trial.recorded),
    }
}

fn worker_name(state: &State, worker: WorkerNo) -> Arc<str> {
    state.workers.get(worker).name.clone()
}

impl RunRow {
    pub(crate) fn part(&self, state: &State, part: Part) -> Vec<RunLogEntry> {
        let (first, level) = match part {
            Part::Step(row) => {
                let node = self.nodes.get(row);
                let frame = self.frames.get(node.frame);
                let source = Source::Open { first: frame.first };
                let mut block = Block::new(source, frame.section, frame.indices.clone());
                block.around = self.around(node.frame);
                let record = self.node_record(state, &mut block, frame.node(row));
                let has_frames =
                    matches!(self.kind(row), NodeKind::Composite(_)) && node.link != NONE;
                let items = has_frames.then(|| Level::Items(self.items(node.link)));
                (Some(RunLogEntry::Node(record)), items)
            }
            Part::Item { group, item } => {
                match (Items { next: item, ..self.items(group) }).step(state, self) {
                    Some(Next::Frame(frame, block)) => {
                        (Some(RunLogEntry::Frame(frame)), Some(Level::Block(block)))
                    }
                    Some(Next::Alike(alike)) => (Some(RunLogEntry::Alike(alike)), None),
                    None => (None, None),
                }
            }
        };
        let stack = level.into_iter().collect();
        let inside = NodeRecords { state, run: self, begun: None, stack };
        first.into_iter().chain(iter::once(inside).flatten()).collect()
    }

    /// Whether an ended item makes its map fail.
    pub(crate) fn has_failed(&self, group: u32, item: u32) -> bool {
        let row = self.groups.get(group);
        row.past_from(item).is_some_and(|past| {
            let source = Source::Past { block: past.block, ended: None };
            self.frame_status(source, self.body(row, item)) == NodeStatus::Failed
        })
    }

    fn items(&self, group: u32) -> Items {
        let row = self.groups.get(group);
        let around = self.around(self.nodes.get(row.node).frame);
        Items::new(self, group, around.iter().chain([&row.seen]).cloned().collect())
    }

    /// Views of the composites that enclose a frame, outermost first.
    fn around(&self, mut frame: u32) -> Arc<[View]> {
        let mut views = Vec::new();
        while self.frames.get(frame).group != NONE {
            let row = self.frames.get(frame);
            let group = self.groups.get(row.group);
            let given = group.initial_values(row.item, self.composite(group).is_loop());
            views.extend(Some(given).filter(|given| !given.is_empty()));
            views.push(group.seen.clone());
            frame = self.nodes.get(group.node).frame;
        }
        views.reverse();
        views.into()
    }
}
