//! The run log of a run as a stream of records, one node at a time, so that memory stays bounded.
//!
//! This is a depth-first walk with an explicit stack. A map `each` with one step `fit` yields
//! `each`, the frame `each.0`, `each.0.fit`, the frame `each.1`, and so on. An open frame is read
//! from its node rows, and an ended one from the summaries of its nodes. Consecutive items that
//! ended identically yield one `Repeated` record.

use std::iter;
use std::sync::Arc;

use dagmar_run_log::{
    AttemptRecord, AttemptStatus, FrameRecord, NodeRecord, NodeStatus, RankRecord, RepeatedFrames,
    RunLogEntry,
};
use dagmar_types::artifact::Artifact;
use dagmar_types::graph::{NodeKind, Task};
use dagmar_types::ids::{Fence, LogIndex, NodeNo, SectionNo, WorkerId, WorkerNo};
use dagmar_types::lease::LogRange;
use dagmar_types::limits::FOLDED_FRAMES_MAX;
use dagmar_types::metadata::StepMetadata;
use dagmar_types::output::OutputSource;
use dagmar_types::scope::{Rank, ValueView, artifacts_in};
use dagmar_types::time::{Span, WallTime};
use dagmar_types::value::Value;
use dagmar_types::{json_list, map_items};

use super::RunningTrials;
use super::added_frame_records::label_of;
use super::inputs::InputTracker;
use crate::query::inputs::input_artifacts;
use crate::rules::node_end::{output_source_of, rank_of};
use crate::rules::retry_step::RestartTarget;
use crate::state::composite::{GroupRow, ItemRange};
use crate::state::frame::FrameRow;
use crate::state::gang::RankSummary;
use crate::state::lease::LeaseRow;
use crate::state::node::{EndReason, NodeSummary};
use crate::state::run::RunRow;
use crate::state::trial::TrialRow;

/// What the records of a run need to know from outside it.
pub trait ClusterTables {
    /// The lease of this fence, even if it has expired.
    fn lease_row(&self, fence: Fence) -> Option<&LeaseRow>;
    fn worker_id(&self, worker: WorkerNo) -> WorkerId;
    fn worker_name(&self, worker: WorkerNo) -> &Arc<str>;
}

/// An output of a step.
struct RankedOutput {
    name: Arc<str>,
    /// Also encodes how the value was written; see [`output_source_of`].
    rank: Rank,
    value: Value,
}

/// The next record of a composite.
enum CompositeEntry {
    Frame(FrameRecord, FrameCursor),
    Range(RepeatedFrames),
}

enum Level {
    Frame(FrameCursor),
    Composite(CompositeCursor),
    /// The result of [`RunRow::unreached_items`].
    Unreached(iter::Flatten<std::vec::IntoIter<Vec<RunLogEntry>>>),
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
pub enum FrameLocation {
    /// An open frame: its rows start here.
    Open { first: u32 },
    /// An ended frame: its summaries start at `block` in the run's `ended_nodes`. Frames that ended
    /// identically can share a block, and `ended` is then the log index at which this one ended.
    Ended { block: u32, ended: Option<u64> },
}

impl FrameLocation {
    pub(super) fn of_frame(frame: &FrameRow) -> Self {
        FrameLocation::Open {
            first: frame.first_row,
        }
    }

    pub(super) fn of_range(range: &ItemRange) -> Self {
        FrameLocation::Ended {
            block: range.block,
            ended: (!range.is_distinct).then_some(range.ended_at),
        }
    }
}

/// A step in a frame that is open or has ended.
pub(super) struct StepInFrame {
    pub(crate) location: FrameLocation,
    pub(crate) section: SectionNo,
    pub(crate) node: NodeNo,
    pub(crate) indices: Arc<[u32]>,
    pub(crate) summary: NodeSummary,
}

/// The frames of one composite.
struct CompositeCursor {
    group: u32,
    next: u32,
    /// Offset of item `next` in the text of the list.
    list_offset: u32,
    /// The current range of identically ended items, and the first item after it.
    range: Option<(FrameLocation, u32)>,
    /// Views of the enclosing composites, outermost first.
    enclosing: Arc<[ValueView]>,
}

/// Steps in order of declaration, each composite followed by its frames. Terminals are left out.
pub struct NodeRecords<'a> {
    cluster: &'a dyn ClusterTables,
    run: &'a RunRow,
    running: Option<&'a RunningTrials>,
    /// Levels of nesting, the innermost last.
    stack: Vec<Level>,
}

impl<'a> NodeRecords<'a> {
    pub fn new(
        cluster: &'a dyn ClusterTables,
        run: &'a RunRow,
        running: Option<&'a RunningTrials>,
    ) -> Self {
        let location = FrameLocation::of_frame(run.frames.get(0));
        let root = FrameCursor::new(location, SectionNo(0), Arc::default());
        NodeRecords {
            cluster,
            run,
            running,
            stack: vec![Level::Frame(root)],
        }
    }

    /// Makes the frames of a composite the next entries. `group` is None if it has not started.
    fn enter_composite(
        &mut self,
        kind: NodeKind,
        record: &mut NodeRecord,
        group: Option<u32>,
        enclosing: &[ValueView],
    ) {
        let row = group.map(|group| self.run.groups.get(group));
        let unreached = self.run.unreached_items(kind, record, row);
        if !unreached.is_empty() {
            record.frame_count += unreached.len() as u32;
            self.stack
                .push(Level::Unreached(unreached.into_iter().flatten()));
        }
        if let (Some(group), Some(row)) = (group, row) {
            let enclosing = enclosing.iter().chain([&row.view]).cloned().collect();
            self.stack.push(Level::Composite(CompositeCursor::new(
                self.run, group, enclosing,
            )));
        }
    }

    /// Only the tasks and waits that have records of their own, each with its kind. A path would
    /// not tell the kind, because generated sections can have different steps of one name.
    pub(crate) fn tasks_and_waits(mut self) -> impl Iterator<Item = (NodeKind, NodeRecord)> + 'a {
        iter::from_fn(move || {
            loop {
                if let RunLogEntry::Node(record) = self.next()?
                    && let Some(Level::Frame(cursor)) = self.stack.last()
                {
                    // The cursor has just moved past the node.
                    let section = self.run.graph.graph.section(cursor.section);
                    let kind = section.kind(NodeNo(cursor.next - 1));
                    if matches!(kind, NodeKind::Task(_) | NodeKind::Wait(_)) {
                        return Some((kind, record));
                    }
                }
            }
        })
    }

    /// Leaves out the contents of the composites and frames that have not failed.
    pub fn within_failures(mut self) -> impl Iterator<Item = RunLogEntry> + 'a {
        iter::from_fn(move || {
            let entry = self.next()?;
            // If the entry is a frame or a started composite, `next` has just pushed a level for
            // its contents. Popping that level skips them.
            let status = match (&entry, self.stack.last()) {
                (RunLogEntry::Node(node), Some(Level::Composite(_))) => node.status,
                (RunLogEntry::Frame(frame), _) if frame.is_dropped() => NodeStatus::Skipped,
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
                Level::Frame(cursor) => {
                    let section = self.run.graph.graph.section(cursor.section);
                    if cursor.next == section.len() {
                        self.stack.pop();
                        continue;
                    }

                    let node_no = NodeNo(cursor.next);
                    cursor.next += 1;
                    let kind = section.kind(node_no);
                    if kind.is_terminal() {
                        continue;
                    }

                    let mut record = self.run.node_record(self.cluster, cursor, node_no);
                    if matches!(kind, NodeKind::Composite(_)) {
                        let group = self.run.node_summary(cursor.location, node_no).group();
                        let enclosing = cursor.enclosing.clone();
                        self.enter_composite(kind, &mut record, group, &enclosing);
                    }

                    let adjusted = match self.running {
                        Some(running) => running.adjust(record),
                        None => record,
                    };
                    return Some(RunLogEntry::Node(adjusted));
                }
                Level::Unreached(entries) => {
                    if let Some(entry) = entries.next() {
                        return Some(entry);
                    }
                    self.stack.pop();
                }
                Level::Composite(items) => match items.next_entry(self.cluster, self.run) {
                    Some(CompositeEntry::Frame(frame, cursor)) => {
                        self.stack.push(Level::Frame(cursor));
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
        FrameCursor {
            location,
            section,
            next: 0,
            indices,
            enclosing: Arc::default(),
            input_tracker: InputTracker::default(),
        }
    }
}

impl CompositeCursor {
    fn new(run: &RunRow, group: u32, enclosing: Arc<[ValueView]>) -> Self {
        let list_offset =
            json_list::first_cursor(run.groups.get(group).items.raw_json()).unwrap_or(0);
        CompositeCursor {
            group,
            next: run.groups.get(group).first,
            list_offset,
            range: None,
            enclosing,
        }
    }

    /// The next frame, open or ended; None at the items that have no frame yet.
    fn next_entry(&mut self, cluster: &dyn ClusterTables, run: &RunRow) -> Option<CompositeEntry> {
        let group = run.groups.get(self.group);
        // An item that waits to be retried has neither a frame nor a record, so step over it.
        while group.retried.contains(&self.next) {
            self.advance(run);
        }
        if group.added.is_some() {
            self.next = self.next_added_frame(run)?;
        }
        let item = self.next;
        if item >= group.next {
            return None;
        }

        if let Some(frame) = run.frame_of_item(self.group, item) {
            let location = FrameLocation::of_frame(frame);
            return Some(self.frame_record(run, location, NodeStatus::Leased));
        }

        if self.range.is_none_or(|(_, end)| item >= end) {
            let range = group.range_starting_at(item)?;
            self.range = Some((FrameLocation::of_range(range), item + range.count));
        }

        let (location, end) = self.range?;
        let body = run.body(group, item);
        let status = run.frame_status(location, body);
        if end - item > 1 && !run.has_composites(body) {
            return Some(CompositeEntry::Range(
                self.range_record(cluster, run, location, end, status),
            ));
        }
        Some(self.frame_record(run, location, status))
    }

    /// Finds the next call or streamed item that was opened. Their numbers have gaps, and a frame can
    /// be cancelled before it is opened.
    fn next_added_frame(&self, run: &RunRow) -> Option<u32> {
        let group = run.groups.get(self.group);
        let reducer = group.is_reducing.then(|| group.count - 1);
        let is_opened = |number: &u32| {
            run.frame_of_item(self.group, *number).is_some()
                || group.range_starting_at(*number).is_some()
        };
        let frames = &group.added.as_ref()?.frames;
        frames
            .iter_from(&self.next)
            .map(|(number, _)| *number)
            .chain(reducer)
            .filter(|number| *number >= self.next)
            .find(is_opened)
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
        let indices = group.indices_of(item);
        let body = run.body(group, item);
        let path = format!(
            "{}.{}",
            run.composite_path(self.group),
            composite.frame_key(item, body)
        );
        let listed_label = self.advance(run);
        let added = group.added_frame_record(item);
        let frame = FrameRecord {
            path: path.into(),
            label: added.as_ref().map_or(listed_label, label_of),
            status,
            added: added.map(Box::new),
        };
        let mut cursor = FrameCursor::new(location, body, indices);
        let inputs = group.initial_values(item, composite.is_loop());
        cursor.enclosing = if inputs.is_empty() {
            self.enclosing.clone()
        } else {
            self.enclosing.iter().cloned().chain([inputs]).collect()
        };
        CompositeEntry::Frame(frame, cursor)
    }

    /// One record for identically ended items; a long range continues in the next record.
    fn range_record(
        &mut self,
        cluster: &dyn ClusterTables,
        run: &RunRow,
        location: FrameLocation,
        end: u32,
        status: NodeStatus,
    ) -> RepeatedFrames {
        let group = run.groups.get(self.group);
        let first = self.next;
        let count = (end - first).min(FOLDED_FRAMES_MAX);
        let labels = (0..count).map(|_| self.advance(run)).collect();
        let section = run.graph.graph.section(group.body);
        let indices = group.indices_of(first);
        let mut cursor = FrameCursor::new(location, group.body, indices);
        cursor.enclosing = self.enclosing.clone();
        let nodes = section.steps().map(|node_no| {
            let record = run.node_record(cluster, &mut cursor, node_no);
            NodeRecord {
                path: section.name(node_no).into(),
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

    /// Moves past item `next`, and returns its label.
    fn advance(&mut self, run: &RunRow) -> Arc<str> {
        self.next += 1;
        let group = run.groups.get(self.group);
        if !run.composite(group).is_map() {
            // There is no list. For a conditional, `items` is the value that chose the branch.
            return map_items::label(group.items.raw_json()).into();
        }

        let list = group.items.raw_json();
        let Some(span) = json_list::next(list, self.list_offset) else {
            return Arc::default();
        };
        self.list_offset = span.next_cursor;
        map_items::label(&list[span.range()]).into()
    }
}

impl RunRow {
    /// One step, in the frame that `indices` name; None if that frame does not exist, or not yet.
    pub fn step_record(
        &self,
        cluster: &dyn ClusterTables,
        section: SectionNo,
        node: NodeNo,
        indices: &Arc<[u32]>,
    ) -> Option<NodeRecord> {
        let location = self.locate_frame(section, indices)?;
        let mut cursor = FrameCursor::new(location, section, indices.clone());
        cursor.input_tracker.is_single_record = true;
        Some(self.node_record(cluster, &mut cursor, node))
    }

    pub fn locate_frame(&self, section: SectionNo, indices: &[u32]) -> Option<FrameLocation> {
        let [outer_indices @ .., item] = indices else {
            return Some(FrameLocation::of_frame(self.frames.get(0)));
        };

        let group = self.group_running(section, outer_indices)?;
        if let Some(frame) = self.frame_of_item(group, *item) {
            // After a retry of the composite, the item may run another generated section.
            return (frame.section == section).then_some(FrameLocation::of_frame(frame));
        }

        let group = self.groups.get(group);
        if group.added.is_some() {
            // Added frames never share a range, and each call has a section of its own.
            let range = group.range_starting_at(*item)?;
            return (self.body(group, *item) == section).then(|| FrameLocation::of_range(range));
        }
        // Ranges are indexed only by their first item, so search backwards for the nearest.
        let range = (0..=*item)
            .rev()
            .find_map(|first| group.range_starting_at(first))?;
        let contains_item = range.first + range.count > *item;
        contains_item.then(|| FrameLocation::of_range(range))
    }

    /// The group of the composite that runs `section`, in the frame that `indices` name.
    pub(super) fn group_running(&self, section: SectionNo, indices: &[u32]) -> Option<u32> {
        let (parent, composite) = self.graph.graph.section(section).parent()?;
        let location = self.locate_frame(parent, indices)?;
        self.node_summary(location, composite).group()
    }

    pub(crate) fn has_composites(&self, section: SectionNo) -> bool {
        let section = self.graph.graph.section(section);
        section
            .nodes()
            .any(|node_no| matches!(section.kind(node_no), NodeKind::Composite(_)))
    }

    /// The status of an ended frame, derived from its nodes.
    fn frame_status(&self, location: FrameLocation, section_no: SectionNo) -> NodeStatus {
        let section = self.graph.graph.section(section_no);
        let mut status = NodeStatus::Succeeded;
        for node_no in section.nodes() {
            let node = self.node_summary(location, node_no);
            match section.kind(node_no) {
                NodeKind::Fail if node.status == NodeStatus::Succeeded => {
                    return NodeStatus::Failed;
                }
                _ if node.status == NodeStatus::Failed && !section.has_on_failure(node_no) => {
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
    pub(super) fn node_summary(&self, location: FrameLocation, node_no: NodeNo) -> NodeSummary {
        match location {
            FrameLocation::Open { first } => {
                NodeSummary::from_row(self.nodes.get(first + node_no.0))
            }
            FrameLocation::Ended { block, ended } => {
                let node = self.ended_nodes.get(block + node_no.0).clone();
                NodeSummary {
                    ended_at: ended.unwrap_or(node.ended_at),
                    ..node
                }
            }
        }
    }

    pub(super) fn step_in(
        &self,
        location: FrameLocation,
        section: SectionNo,
        node: NodeNo,
        indices: &Arc<[u32]>,
    ) -> StepInFrame {
        StepInFrame {
            location,
            section,
            node,
            indices: indices.clone(),
            summary: self.node_summary(location, node),
        }
    }

    /// The frames of a node; None unless it is a composite that has started.
    pub(super) fn group_of(&self, step: &StepInFrame) -> Option<&GroupRow> {
        self.graph.graph.composite_of(step.section, step.node)?;
        Some(self.groups.get(step.summary.group()?))
    }

    pub(super) fn last_trial(&self, summary: &NodeSummary) -> Option<&TrialRow> {
        summary.last_trial().map(|trial| self.trials.get(trial))
    }

    fn node_record(
        &self,
        cluster: &dyn ClusterTables,
        cursor: &mut FrameCursor,
        node_no: NodeNo,
    ) -> NodeRecord {
        let section = cursor.section;
        let step = self.step_in(cursor.location, section, node_no, &cursor.indices);
        let summary = &step.summary;
        let path: Arc<str> = self
            .graph
            .graph
            .path(section, node_no, &cursor.indices)
            .into();
        let imported = self.imported(section, node_no, &cursor.indices);
        let reused = match summary.end_reason {
            EndReason::Reused => imported.as_ref(),
            _ => None,
        };

        let mut outputs = self.own_outputs(&step);
        if summary.end_reason == EndReason::WaitEnded && summary.status == NodeStatus::Succeeded {
            outputs.extend(self.child_result(&step, &path));
        }
        if let Some(reused) = reused {
            for (name, value) in &reused.outputs {
                let rank = rank_of(self.rank(section, node_no), reused.source_of(name));
                outputs.push(RankedOutput {
                    name: name.clone(),
                    rank,
                    value: value.clone(),
                });
            }
        }

        let artifacts = match reused {
            Some(reused) => reused.artifacts.clone(),
            None => self.own_artifacts(&step),
        };
        let group = self.group_of(&step);
        let mut metadata = match reused {
            Some(reused) => reused.metadata.clone(),
            None if group.is_some() => StepMetadata::default(),
            None => self.own_metadata(summary),
        };
        let mut reason = match reused {
            Some(reused) => reused.reason.clone(),
            None => self.describe_end(&step).into(),
        };
        let graph = &self.graph.graph;
        let was_to_repeat = imported
            .as_ref()
            .is_some_and(|record| !record.status.has_ended() && !record.attempts.is_empty());
        if was_to_repeat
            && matches!(summary.status, NodeStatus::Cancelled | NodeStatus::Skipped)
            && graph.runs_once(graph.section(section).kind(node_no))
            && summary.last_trial().is_none()
        {
            metadata.awaits_repetition = true;
            reason = format!("{reason}; the next retry repeats it").into();
        }
        let approval = match summary.end_reason {
            EndReason::ApprovalDecided => self.approvals.get(&*path).cloned().map(Box::new),
            _ => reused.and_then(|reused| reused.approval.clone()),
        };
        let wait_ended_at = match summary.end_reason {
            EndReason::WaitEnded => self.wait_ends.get(&path).copied(),
            _ => reused.and_then(|reused| reused.wait_ended_at),
        };

        // Attempt numbers continue across the retries of a run.
        let earlier_attempts = imported.as_ref().map_or(0, NodeRecord::last_attempt);
        let mut attempts = imported.map_or_else(Vec::new, |imported| imported.attempts);
        for mut attempt in self.own_attempts(cluster, cursor, &step) {
            attempt.number += earlier_attempts;
            attempts.push(attempt);
        }

        let emitted = outputs.iter().map(|output| (&output.name, output.rank));
        cursor.input_tracker.mark_emitted(emitted);

        let has_ended = summary.status.has_ended();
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
                .map(|output| (output.name, output.value))
                .collect(),
            artifacts,
            metadata,
            frame_count: group.map_or(0, GroupRow::recorded_frame_count),
        }
    }

    /// The metadata of the attempt that has decided a node in this generation.
    pub fn own_metadata(&self, summary: &NodeSummary) -> StepMetadata {
        let trial = self.last_trial(summary);
        match (
            summary.status,
            trial.and_then(|trial| trial.details.as_ref()),
        ) {
            (NodeStatus::Succeeded, Some(details)) => details.metadata.clone(),
            (NodeStatus::Failed, Some(details)) => details.metadata.after_failure(),
            (NodeStatus::Cancelled, Some(details)) => details.metadata.after_cancellation(),
            _ => StepMetadata::default(),
        }
    }

    /// The output of a step that returns the result of its child run.
    fn child_result(&self, step: &StepInFrame, path: &str) -> Option<RankedOutput> {
        let graph = &self.graph.graph;
        let NodeKind::Wait(wait) = graph.section(step.section).kind(step.node) else {
            return None;
        };
        Some(RankedOutput {
            name: graph.wait(wait).output()?.into(),
            rank: rank_of(self.rank(step.section, step.node), OutputSource::File),
            value: self.child_results.get(path)?.clone(),
        })
    }

    /// The values that a node has written in this generation. Those of a failed step are discarded.
    fn own_outputs(&self, step: &StepInFrame) -> Vec<RankedOutput> {
        let summary = &step.summary;
        let mut outputs: Vec<RankedOutput> = Vec::new();
        if let Some(group) = self.group_of(step) {
            group.outputs.for_each_value(&mut |name, rank, value| {
                outputs.push(RankedOutput {
                    name: name.clone(),
                    rank,
                    value: value.clone(),
                });
            });
        } else if summary.status == NodeStatus::Succeeded
            && let Some(trial) = self.last_trial(summary)
            && let Some(details) = &trial.details
        {
            for output in &details.outputs {
                outputs.push(RankedOutput {
                    name: output.name.clone(),
                    rank: rank_of(self.rank(step.section, step.node), output.source),
                    value: output.value.clone(),
                });
            }
        }
        outputs
    }

    /// The artifacts that a node has stored in this generation.
    fn own_artifacts(&self, step: &StepInFrame) -> Vec<Artifact> {
        if let Some(group) = self.group_of(step) {
            return artifacts_in(&[&group.outputs], &|_| true);
        }
        let trial = self.last_trial(&step.summary);
        match (
            step.summary.status,
            trial.and_then(|trial| trial.details.as_ref()),
        ) {
            (NodeStatus::Succeeded | NodeStatus::Failed, Some(details)) => {
                details.artifacts.clone()
            }
            _ => Vec::new(),
        }
    }

    /// The attempts of a node in this generation, oldest first and numbered from 1.
    fn own_attempts(
        &self,
        cluster: &dyn ClusterTables,
        cursor: &mut FrameCursor,
        step: &StepInFrame,
    ) -> Vec<AttemptRecord> {
        let Some(task) = self.graph.graph.task_of(step.section, step.node) else {
            return Vec::new();
        };

        let mut trials = Vec::new();
        let mut next = step.summary.last_trial();
        while let Some(number) = next {
            let trial = self.trials.get(number);
            trials.push(trial);
            next = trial.previous();
        }

        let mut attempts = Vec::new();
        for trial in trials.into_iter().rev() {
            attempts.push(attempt_record(cluster, cursor, task, trial));
        }
        if step.summary.status == NodeStatus::Leased {
            attempts.extend(self.running_attempt(cluster, cursor, task, step.node));
        }
        attempts
    }

    /// The attempt that is leased now, as far as the state knows it.
    fn running_attempt(
        &self,
        cluster: &dyn ClusterTables,
        cursor: &mut FrameCursor,
        task: &Task,
        node_no: NodeNo,
    ) -> Option<AttemptRecord> {
        let FrameLocation::Open { first } = cursor.location else {
            return None;
        };
        let node = self.nodes.get(first + node_no.0);
        // The lease is live, unless it is that of a rank 0 that has ended before the other ranks.
        let lease = cluster.lease_row(Fence(node.fence))?;
        let gang = self.gangs.get(&(first + node_no.0));
        let view = self.attempt_view(first + node_no.0);
        let parameters = cursor
            .input_tracker
            .parameters(&cursor.enclosing, &view, task);
        Some(AttemptRecord {
            number: u32::from(node.failed_attempts) + 1,
            status: AttemptStatus::Running,
            reason: None,
            started_at: WallTime::default(),
            duration: Span::default(),
            worker: cluster.worker_name(lease.worker).clone(),
            // Only the fence: the location of the output is known once the attempt has ended.
            log: Some(log_on(
                cluster,
                lease.worker,
                LogRange {
                    fence: Fence(node.fence),
                    ..LogRange::default()
                },
            )),
            last_lines: Arc::default(),
            usage: None,
            parameters,
            artifacts: input_artifacts(&cursor.enclosing, &view, task),
            grant_index: LogIndex(lease.granted_at),
            record_index: LogIndex::default(),
            ranks: gang.map_or_else(Vec::new, |gang| rank_records(cluster, &gang.summaries())),
        })
    }
}

fn exported_names(outputs: &[RankedOutput]) -> Vec<Arc<str>> {
    outputs
        .iter()
        .filter(|output| output_source_of(output.rank) == OutputSource::Variable)
        .map(|output| output.name.clone())
        .collect()
}

fn log_on(cluster: &dyn ClusterTables, worker: WorkerNo, log: LogRange) -> LogRange {
    LogRange {
        worker: cluster.worker_id(worker).short(),
        ..log
    }
}

fn rank_records(cluster: &dyn ClusterTables, ranks: &[RankSummary]) -> Vec<RankRecord> {
    let mut records = Vec::new();
    for rank in ranks {
        let worker = cluster.worker_id(rank.worker).short();
        records.push(RankRecord {
            worker: cluster.worker_name(rank.worker).clone(),
            status: rank.status,
            reason: rank.reason,
            log: rank.log.map(|log| LogRange { worker, ..log }),
        });
    }
    records
}

fn attempt_record(
    cluster: &dyn ClusterTables,
    cursor: &mut FrameCursor,
    task: &Task,
    trial: &TrialRow,
) -> AttemptRecord {
    let parameters = cursor
        .input_tracker
        .parameters(&cursor.enclosing, &trial.view, task);
    let details = trial.details.as_deref();
    AttemptRecord {
        number: u32::from(trial.number),
        status: trial.status,
        reason: trial.reason,
        started_at: trial.started_at,
        duration: trial.duration,
        worker: cluster.worker_name(trial.worker).clone(),
        log: details.and_then(|details| Some(log_on(cluster, trial.worker, details.log?))),
        last_lines: details.map_or_else(Arc::default, |details| details.last_lines.clone()),
        usage: trial.usage.as_deref().copied(),
        parameters,
        artifacts: input_artifacts(&cursor.enclosing, &trial.view, task),
        grant_index: LogIndex(trial.granted_at),
        record_index: LogIndex(trial.recorded_at),
        ranks: details.map_or_else(Vec::new, |details| rank_records(cluster, &details.ranks)),
    }
}

impl RunRow {
    /// The records of one step or item, followed by those of everything nested in it.
    pub fn records_of(
        &self,
        cluster: &dyn ClusterTables,
        target: RestartTarget,
    ) -> Vec<RunLogEntry> {
        let (first, level) = match target {
            RestartTarget::Step(row) => {
                let node = self.nodes.get(row);
                let frame = self.frames.get(node.frame);
                let location = FrameLocation::of_frame(frame);
                let mut cursor = FrameCursor::new(location, frame.section, frame.indices.clone());
                cursor.enclosing = self.enclosing_views(node.frame);
                let record = self.node_record(cluster, &mut cursor, frame.node(row));
                let items = self
                    .started_group(row)
                    .map(|group| Level::Composite(self.composite_cursor(group)));
                (Some(RunLogEntry::Node(record)), items)
            }
            RestartTarget::Item { group, item } => {
                let mut items = CompositeCursor {
                    next: item,
                    ..self.composite_cursor(group)
                };
                match items.next_entry(cluster, self) {
                    Some(CompositeEntry::Frame(frame, cursor)) => {
                        (Some(RunLogEntry::Frame(frame)), Some(Level::Frame(cursor)))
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
            cluster,
            run: self,
            running: None,
            stack,
        };
        first.into_iter().chain(inside).collect()
    }

    /// Whether an ended item makes its map fail.
    pub fn has_failed(&self, group: u32, item: u32) -> bool {
        let group_row = self.groups.get(group);
        group_row.range_starting_at(item).is_some_and(|range| {
            let location = FrameLocation::of_range(range);
            self.frame_status(location, self.body(group_row, item)) == NodeStatus::Failed
        })
    }

    fn composite_cursor(&self, group: u32) -> CompositeCursor {
        let group_row = self.groups.get(group);
        let enclosing = self.enclosing_views(self.nodes.get(group_row.node).frame);
        CompositeCursor::new(
            self,
            group,
            enclosing.iter().chain([&group_row.view]).cloned().collect(),
        )
    }

    /// Views of the composites that enclose a frame, outermost first.
    fn enclosing_views(&self, mut frame: u32) -> Arc<[ValueView]> {
        let mut views = Vec::new();
        while !self.frames.get(frame).is_root() {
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
