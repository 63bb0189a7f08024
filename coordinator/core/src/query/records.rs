//! The run log of a run as a stream of records, one node at a time, so that memory stays bounded.
//!
//! This is a depth-first walk with an explicit stack. A map `each` with one step `fit` yields
//! `each`, the frame `each.0`, `each.0.fit`, the frame `each.1`, and so on. An open frame is read
//! from its node rows, and an ended one from its *block* of summaries. Consecutive items that ended
//! identically yield one `Repeated` record.

use std::collections::BTreeMap;
use std::iter;
use std::sync::Arc;

use dagmar_common::graph::{NodeKind, Task};
use dagmar_common::ids::{Fence, LogIndex, NodeNo, SectionNo, WorkerNo};
use dagmar_common::lease::{LogRange, OutputSource};
use dagmar_common::limits::FOLDED_FRAMES_MAX;
use dagmar_common::output::OutputKind;
use dagmar_common::record::{
    AttemptRecord, AttemptStatus, FrameRecord, NodeRecord, NodeStatus, RepeatedFrames, RunLogEntry,
};
use dagmar_common::scope::{Rank, ValueView};
use dagmar_common::time::{Span, WallTime};
use dagmar_common::value::Value;
use dagmar_common::{json_list, map_items};

use super::RunningTrials;
use super::inputs::InputTracker;
use crate::rules::node_end::{output_source_of, rank_of};
use crate::rules::retry_step::RestartTarget;
use crate::state::State;
use crate::state::composite::GroupRow;
use crate::state::node::{EndReason, NONE, NodeSummary};
use crate::state::run::RunRow;
use crate::state::trial::TrialRow;

/// An output of a step. The rank also tells how it was written.
type RankedOutput = (Arc<str>, Rank, Value);

/// The next record of a composite.
enum CompositeEntry {
    Frame(FrameRecord, FrameCursor),
    Range(RepeatedFrames),
}

/// Steps in order of declaration, each composite followed by its frames. Terminals are left out.
pub struct NodeRecords<'a> {
    state: &'a State,
    run: &'a RunRow,
    running: Option<&'a RunningTrials>,
    /// Levels of nesting, the innermost last.
    stack: Vec<Level>,
}

enum Level {
    Frame(FrameCursor),
    Composite(CompositeCursor),
}

/// The nodes of one frame.
struct FrameCursor {
    location: FrameLocation,
    section: SectionNo,
    next: u32,
    indices: Arc<[u32]>,
    /// Views of the enclosing composites, outermost first.
    enclosing: Arc<[ValueView]>,
    input_tracker: InputTracker,
}

#[derive(Clone, Copy)]
pub(super) enum FrameLocation {
    /// An open frame: its rows start here.
    Open { first: u32 },
    /// An ended frame: its block, and the time when it ended if the block does not hold it.
    Ended { block: u32, ended: Option<u64> },
}

/// The frames of one composite.
struct CompositeCursor {
    group: u32,
    next: u32,
    /// Offset of item `next` in the text of the list.
    cursor: u32,
    /// The current range of identically ended items, and its end.
    range: Option<(FrameLocation, u32)>,
    /// Open frames by item.
    open: BTreeMap<u32, u32>,
    /// Views of the enclosing composites, outermost first.
    enclosing: Arc<[ValueView]>,
}

impl<'a> NodeRecords<'a> {
    pub(super) fn new(
        state: &'a State,
        run: &'a RunRow,
        running: Option<&'a RunningTrials>,
    ) -> Self {
        let location = FrameLocation::Open {
            first: run.frames.get(0).first_row,
        };
        let root = FrameCursor::new(location, SectionNo(0), Arc::default());
        NodeRecords {
            state,
            run,
            running,
            stack: vec![Level::Frame(root)],
        }
    }

    /// Leaves out the contents of the composites and frames that have not failed.
    pub(crate) fn within_failures(mut self) -> impl Iterator<Item = RunLogEntry> + 'a {
        iter::from_fn(move || {
            let entry = self.next()?;
            // An entry with contents has just opened a level for them.
            let status = match (&entry, self.stack.last()) {
                (RunLogEntry::Node(node), Some(Level::Composite(_))) => node.status,
                (RunLogEntry::Frame(frame), _) => frame.status,
                _ => return Some(entry),
            };
            if status != NodeStatus::Failed {
                self.stack.pop();
            }
            Some(entry)
        })
    }
}

impl Iterator for NodeRecords<'_> {
    type Item = RunLogEntry;

    fn next(&mut self) -> Option<RunLogEntry> {
        loop {
            match self.stack.last_mut()? {
                Level::Frame(block) => {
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
                    let group = self.run.node_summary(block.location, no).group;
                    if group != NONE && matches!(kind, NodeKind::Composite(_)) {
                        let view = &self.run.groups.get(group).view;
                        let enclosing = block.enclosing.iter().chain([view]).cloned().collect();
                        self.stack.push(Level::Composite(CompositeCursor::new(
                            self.run, group, enclosing,
                        )));
                    }

                    let adjusted = match self.running {
                        Some(running) => running.adjust(record),
                        None => record,
                    };
                    return Some(RunLogEntry::Node(adjusted));
                }
                Level::Composite(items) => match items.next_entry(self.state, self.run) {
                    Some(CompositeEntry::Frame(frame, block)) => {
                        self.stack.push(Level::Frame(block));
                        return Some(RunLogEntry::Frame(frame));
                    }
                    Some(CompositeEntry::Range(repeated)) => {
                        return Some(RunLogEntry::Repeated(repeated));
                    }
                    None => {
                        self.stack.pop();
                    }
                },
            }
        }
    }
}

impl FrameCursor {
    fn new(location: FrameLocation, section: SectionNo, indices: Arc<[u32]>) -> Self {
        let enclosing = Arc::default();
        let input_tracker = InputTracker::default();
        FrameCursor {
            location,
            section,
            next: 0,
            indices,
            enclosing,
            input_tracker,
        }
    }
}

impl CompositeCursor {
    fn new(run: &RunRow, group: u32, enclosing: Arc<[ValueView]>) -> Self {
        let mut open = BTreeMap::new();
        if run.groups.get(group).open > 0 {
            let frames = (0..).zip(run.frames.iter());
            let own_frames = frames.filter(|(_, frame)| !frame.is_free() && frame.group == group);
            open.extend(own_frames.map(|(number, frame)| (frame.item, number)));
        }

        let cursor = json_list::first_cursor(run.groups.get(group).items.raw_json()).unwrap_or(0);
        CompositeCursor {
            group,
            next: run.groups.get(group).first,
            cursor,
            range: None,
            open,
            enclosing,
        }
    }

    /// The next frame, open or ended; None at the items that have no frame yet.
    fn next_entry(&mut self, state: &State, run: &RunRow) -> Option<CompositeEntry> {
        let group = run.groups.get(self.group);
        // An item that waits to be retried has neither a frame nor a record, so step over it.
        while group.retried.contains(&self.next) {
            self.take_label(run);
        }
        let item = self.next;
        if item >= group.next {
            return None;
        }

        if let Some(frame) = self.open.get(&item) {
            let location = FrameLocation::Open {
                first: run.frames.get(*frame).first_row,
            };
            return Some(self.frame_record(run, location, NodeStatus::Leased));
        }

        if self.range.is_none_or(|(_, end)| item >= end) {
            let range = group.range_starting_at(item)?;
            let ended = (!range.is_distinct).then_some(range.ended_at);
            let location = FrameLocation::Ended {
                block: range.block,
                ended,
            };
            self.range = Some((location, item + range.count));
        }

        let (location, end) = self.range?;
        let body = run.body(group, item);
        let status = run.frame_status(location, body);
        if end - item > 1 && !run.has_composites(body) {
            return Some(CompositeEntry::Range(
                self.range_record(state, run, location, end, status),
            ));
        }
        Some(self.frame_record(run, location, status))
    }

    fn frame_record(
        &mut self,
        run: &RunRow,
        location: FrameLocation,
        status: NodeStatus,
    ) -> CompositeEntry {
        let group = run.groups.get(self.group);
        let item = self.next;
        let composite = run.composite(group);
        let indices: Arc<[u32]> = group.indices.iter().copied().chain([item]).collect();
        let body = run.body(group, item);
        let path = format!(
            "{}.{}",
            run.composite_path(self.group),
            composite.frame_key(item, body)
        );
        let frame = FrameRecord {
            path: path.into(),
            label: self.take_label(run),
            status,
        };
        let mut block = FrameCursor::new(location, body, indices);
        let inputs = group.initial_values(item, composite.is_loop());
        block.enclosing = if inputs.is_empty() {
            self.enclosing.clone()
        } else {
            self.enclosing.iter().cloned().chain([inputs]).collect()
        };
        CompositeEntry::Frame(frame, block)
    }

    /// One record for identically ended items; a long range continues in the next record.
    fn range_record(
        &mut self,
        state: &State,
        run: &RunRow,
        location: FrameLocation,
        end: u32,
        status: NodeStatus,
    ) -> RepeatedFrames {
        let group = run.groups.get(self.group);
        let first = self.next;
        let count = (end - first).min(FOLDED_FRAMES_MAX);
        let labels = (0..count).map(|_| self.take_label(run)).collect();
        let section = run.graph.graph.section(group.body);
        let indices = group.indices.iter().copied().chain([first]).collect();
        let block = FrameCursor::new(location, group.body, indices);
        let mut block = FrameCursor {
            enclosing: self.enclosing.clone(),
            ..block
        };
        let steps = section
            .nodes()
            .filter(|no| !section.kind(*no).is_terminal());
        let nodes = steps.map(|no| {
            let record = run.node_record(state, &mut block, no);
            NodeRecord {
                path: section.name(no).into(),
                ..record
            }
        });
        let composite = run.composite_path(self.group).into();
        RepeatedFrames {
            composite,
            first_index: first,
            count,
            labels,
            status,
            nodes: nodes.collect(),
        }
    }

    /// The label of item `next`; then moves on to the item after it. The
    /// branch of a conditional has the value that chose it.
    fn take_label(&mut self, run: &RunRow) -> Arc<str> {
        self.next += 1;
        let group = run.groups.get(self.group);
        let list = group.items.raw_json();
        let span = if run.composite(group).is_map() {
            json_list::next(list, self.cursor)
        } else {
            Some((0, list.len() as u32, 0))
        };

        let Some((start, end, next_cursor)) = span else {
            return Arc::default();
        };
        self.cursor = next_cursor;
        map_items::label(&list[start as usize..end as usize]).into()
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
        let location = self.locate_frame(section, indices)?;
        let mut block = FrameCursor::new(location, section, indices.clone());
        block.input_tracker.is_single_record = true;
        Some(self.node_record(state, &mut block, node))
    }

    pub(super) fn locate_frame(
        &self,
        section: SectionNo,
        indices: &[u32],
    ) -> Option<FrameLocation> {
        let [outer_indices @ .., item] = indices else {
            return Some(FrameLocation::Open {
                first: self.frames.get(0).first_row,
            });
        };

        let open = self.frames.iter().find(|frame| {
            !frame.is_free() && frame.section == section && *frame.indices == *indices
        });
        if let Some(frame) = open {
            return Some(FrameLocation::Open {
                first: frame.first_row,
            });
        }

        let (parent, composite) = self.graph.graph.section(section).parent()?;
        let group = self
            .node_summary(self.locate_frame(parent, outer_indices)?, composite)
            .group;
        if group == NONE {
            return None;
        }

        let group = self.groups.get(group);
        // Ranges are indexed only by their first item, so search backwards for the nearest.
        let range = (0..=*item)
            .rev()
            .find_map(|first| group.range_starting_at(first))?;
        let ended = (!range.is_distinct).then_some(range.ended_at);
        let contains_item = range.first + range.count > *item;
        contains_item.then_some(FrameLocation::Ended {
            block: range.block,
            ended,
        })
    }

    pub(crate) fn has_composites(&self, section: SectionNo) -> bool {
        let section = self.graph.graph.section(section);
        section
            .nodes()
            .any(|no| matches!(section.kind(no), NodeKind::Composite(_)))
    }

    /// The status of an ended frame, derived from its nodes.
    fn frame_status(&self, location: FrameLocation, section_no: SectionNo) -> NodeStatus {
        let section = self.graph.graph.section(section_no);
        let mut status = NodeStatus::Succeeded;
        for no in section.nodes() {
            let node = self.node_summary(location, no);
            match section.kind(no) {
                NodeKind::Fail if node.status == NodeStatus::Succeeded => {
                    return NodeStatus::Failed;
                }
                _ if node.status == NodeStatus::Failed && !section.has_on_failure(no) => {
                    return NodeStatus::Failed;
                }
                _ if node.status == NodeStatus::Cancelled
                    || node.end_reason == EndReason::FailFast =>
                {
                    status = NodeStatus::Cancelled;
                }
                _ => {}
            }
        }
        status
    }
}

impl RunRow {
    /// The summary of a node, from its row or from the block of its ended frame.
    pub(super) fn node_summary(&self, location: FrameLocation, no: NodeNo) -> NodeSummary {
        match location {
            FrameLocation::Open { first } => NodeSummary::from_row(self.nodes.get(first + no.0)),
            FrameLocation::Ended { block, ended } => {
                let node = self.ended_nodes.get(block + no.0).clone();
                NodeSummary {
                    ended_at: ended.unwrap_or(node.ended_at),
                    ..node
                }
            }
        }
    }

    /// The frames of a node; None unless it is a composite that has started.
    pub(super) fn group_of(
        &self,
        section: SectionNo,
        no: NodeNo,
        summary: &NodeSummary,
    ) -> Option<&GroupRow> {
        let kind = self.graph.graph.section(section).kind(no);
        let is_group = matches!(kind, NodeKind::Composite(_)) && summary.group != NONE;
        is_group.then(|| self.groups.get(summary.group))
    }

    pub(super) fn last_trial(&self, summary: &NodeSummary) -> Option<&TrialRow> {
        (summary.last_trial != NONE).then(|| self.trials.get(summary.last_trial))
    }

    fn node_record(&self, state: &State, block: &mut FrameCursor, no: NodeNo) -> NodeRecord {
        let section = block.section;
        let summary = self.node_summary(block.location, no);
        let path: Arc<str> = self.graph.graph.path(section, no, &block.indices).into();
        let imported = self.imported(section, no, &block.indices);
        let reused = match summary.end_reason {
            EndReason::Reused => imported.as_ref(),
            _ => None,
        };

        let mut outputs = self.own_outputs(section, no, &summary);
        if let Some(reused) = reused {
            for (name, value) in &reused.outputs {
                let rank = rank_of(self.rank(section, no), reused.source_of(name));
                outputs.push((name.clone(), rank, value.clone()));
            }
        }

        let reason = match reused {
            Some(reused) => reused.reason.clone(),
            None => self
                .describe_end(block.location, section, no, &summary, &block.indices)
                .into(),
        };
        let approval = match summary.end_reason {
            EndReason::ApprovalDecided => self
                .approval_decision(section, no, &block.indices)
                .cloned()
                .map(Box::new),
            _ => reused.and_then(|reused| reused.approval.clone()),
        };
        let wait_ended_at = match summary.end_reason {
            EndReason::WaitEnded => self.wait_ends.get(&path).copied(),
            _ => reused.and_then(|reused| reused.wait_ended_at),
        };

        // Attempt numbers continue across the retries of a run.
        let earlier_attempts = imported.as_ref().map_or(0, NodeRecord::last_attempt);
        let mut attempts = imported.map_or_else(Vec::new, |imported| imported.attempts);
        for mut attempt in self.own_attempts(state, block, no, &summary) {
            attempt.number += earlier_attempts;
            attempts.push(attempt);
        }

        let emitted = outputs.iter().map(|(name, rank, _)| (name, *rank));
        block.input_tracker.mark_emitted(emitted);

        let has_ended = summary.status.has_ended();
        let group = self.group_of(section, no, &summary);
        NodeRecord {
            path,
            status: summary.status,
            reason,
            approval,
            wait_ended_at,
            attempts,
            end_index: has_ended.then_some(LogIndex(summary.ended_at)),
            exported: exported_names(&outputs),
            outputs: outputs
                .into_iter()
                .map(|(name, _, value)| (name, value))
                .collect(),
            frame_count: group.map_or(0, |group| group.frame_count()),
        }
    }

    /// What a node has written in this generation.
    fn own_outputs(
        &self,
        section: SectionNo,
        no: NodeNo,
        summary: &NodeSummary,
    ) -> Vec<RankedOutput> {
        let mut outputs: Vec<RankedOutput> = Vec::new();
        if let Some(group) = self.group_of(section, no, summary) {
            group.outputs.for_each(&mut |name, rank, value| {
                outputs.push((name.clone(), rank, value.clone()));
            });
        } else if matches!(summary.status, NodeStatus::Succeeded | NodeStatus::Failed)
            && let Some(trial) = self.last_trial(summary)
            && let Some(details) = &trial.details
        {
            let is_success = summary.status == NodeStatus::Succeeded;
            for output in &details.outputs {
                // The parameters of a failed step are discarded.
                if is_success || OutputKind::of(&output.key).survives_failure() {
                    let rank = rank_of(self.rank(section, no), output.source);
                    outputs.push((output.key.clone(), rank, output.value.clone()));
                }
            }
        }
        outputs
    }

    /// The attempts of a node in this generation, oldest first and numbered from 1.
    fn own_attempts(
        &self,
        state: &State,
        block: &mut FrameCursor,
        no: NodeNo,
        summary: &NodeSummary,
    ) -> Vec<AttemptRecord> {
        let NodeKind::Task(task) = self.graph.graph.section(block.section).kind(no) else {
            return Vec::new();
        };
        let task = self.graph.graph.task(task);

        let mut trials = Vec::new();
        let mut number = summary.last_trial;
        while number != NONE {
            let trial = self.trials.get(number);
            trials.push(trial);
            number = trial.previous;
        }

        let mut attempts = Vec::new();
        for trial in trials.into_iter().rev() {
            attempts.push(attempt_record(state, block, task, trial));
        }
        if summary.status == NodeStatus::Leased {
            attempts.extend(self.running_attempt(state, block, task, no));
        }
        attempts
    }

    /// The attempt that is leased now, as far as the state knows it.
    fn running_attempt(
        &self,
        state: &State,
        block: &mut FrameCursor,
        task: &Task,
        no: NodeNo,
    ) -> Option<AttemptRecord> {
        let FrameLocation::Open { first } = block.location else {
            return None;
        };
        let node = self.nodes.get(first + no.0);
        let lease = state.leases.live(Fence(node.fence))?;
        let view = self.attempt_view(first + no.0);
        let parameters = block.input_tracker.inputs(&block.enclosing, &view, task);
        Some(AttemptRecord {
            number: u32::from(node.failed_attempts) + 1,
            status: AttemptStatus::Running,
            reason: None,
            started_at: WallTime::default(),
            duration: Span::default(),
            worker: worker_name(state, lease.worker),
            // Only the fence: the location of the output is known once the attempt has ended.
            log: Some(log_on(
                state,
                lease.worker,
                LogRange {
                    fence: Fence(node.fence),
                    ..LogRange::default()
                },
            )),
            last_lines: Arc::default(),
            usage: None,
            parameters,
            grant_index: LogIndex(lease.granted_at),
            record_index: LogIndex::default(),
        })
    }
}

fn exported_names(outputs: &[RankedOutput]) -> Vec<Arc<str>> {
    outputs
        .iter()
        .filter(|(_, rank, _)| output_source_of(*rank) == OutputSource::Variable)
        .map(|(name, ..)| name.clone())
        .collect()
}

fn log_on(state: &State, worker: WorkerNo, log: LogRange) -> LogRange {
    LogRange {
        worker: state.workers.get(worker).id.short(),
        ..log
    }
}

fn attempt_record(
    state: &State,
    block: &mut FrameCursor,
    task: &Task,
    trial: &TrialRow,
) -> AttemptRecord {
    let parameters = block
        .input_tracker
        .inputs(&block.enclosing, &trial.view, task);
    AttemptRecord {
        number: u32::from(trial.number),
        status: trial.status,
        reason: trial.reason,
        started_at: trial.started_at,
        duration: trial.duration,
        worker: worker_name(state, trial.worker),
        log: trial
            .details
            .as_ref()
            .and_then(|details| Some(log_on(state, trial.worker, details.log?))),
        last_lines: trial
            .details
            .as_ref()
            .map_or_else(Arc::default, |details| details.last_lines.clone()),
        usage: trial.usage.as_deref().copied(),
        parameters,
        grant_index: LogIndex(trial.granted_at),
        record_index: LogIndex(trial.recorded_at),
    }
}

fn worker_name(state: &State, worker: WorkerNo) -> Arc<str> {
    state.workers.get(worker).name.clone()
}

impl RunRow {
    pub(crate) fn records_of(&self, state: &State, target: RestartTarget) -> Vec<RunLogEntry> {
        let (first, level) = match target {
            RestartTarget::Step(row) => {
                let node = self.nodes.get(row);
                let frame = self.frames.get(node.frame);
                let location = FrameLocation::Open {
                    first: frame.first_row,
                };
                let mut block = FrameCursor::new(location, frame.section, frame.indices.clone());
                block.enclosing = self.enclosing_views(node.frame);
                let record = self.node_record(state, &mut block, frame.node(row));
                let has_frames =
                    matches!(self.kind(row), NodeKind::Composite(_)) && node.link != NONE;
                let items = has_frames.then(|| Level::Composite(self.composite_cursor(node.link)));
                (Some(RunLogEntry::Node(record)), items)
            }
            RestartTarget::Item { group, item } => {
                let mut cursor = CompositeCursor {
                    next: item,
                    ..self.composite_cursor(group)
                };
                match cursor.next_entry(state, self) {
                    Some(CompositeEntry::Frame(frame, block)) => {
                        (Some(RunLogEntry::Frame(frame)), Some(Level::Frame(block)))
                    }
                    Some(CompositeEntry::Range(repeated)) => {
                        (Some(RunLogEntry::Repeated(repeated)), None)
                    }
                    None => (None, None),
                }
            }
        };

        let stack = level.into_iter().collect();
        let inside = NodeRecords {
            state,
            run: self,
            running: None,
            stack,
        };
        first.into_iter().chain(inside).collect()
    }

    /// Whether an ended item makes its map fail.
    pub(crate) fn has_failed(&self, group: u32, item: u32) -> bool {
        let row = self.groups.get(group);
        row.range_starting_at(item).is_some_and(|range| {
            let location = FrameLocation::Ended {
                block: range.block,
                ended: None,
            };
            self.frame_status(location, self.body(row, item)) == NodeStatus::Failed
        })
    }

    fn composite_cursor(&self, group: u32) -> CompositeCursor {
        let row = self.groups.get(group);
        let enclosing = self.enclosing_views(self.nodes.get(row.node).frame);
        CompositeCursor::new(
            self,
            group,
            enclosing.iter().chain([&row.view]).cloned().collect(),
        )
    }

    /// Views of the composites that enclose a frame, outermost first.
    fn enclosing_views(&self, mut frame: u32) -> Arc<[ValueView]> {
        let mut views = Vec::new();
        while self.frames.get(frame).group != NONE {
            let row = self.frames.get(frame);
            let group = self.groups.get(row.group);
            let inputs = group.initial_values(row.item, self.composite(group).is_loop());
            if !inputs.is_empty() {
                views.push(inputs);
            }
            views.push(group.view.clone());
            frame = self.nodes.get(group.node).frame;
        }
        views.reverse();
        views.into()
    }
}
