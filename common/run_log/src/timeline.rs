//! The timeline of a run: its steps as rows, each with the times at which it waited and ran.
//!
//! A query asks for one part of the run: the root, a composite such as the map `each`, or a frame
//! such as its item `each.3`. The rows are the part's direct children, and are built in one pass
//! over the run log. The log does not say when a step became ready, so that is derived from the
//! ends of its predecessors, in each frame from the root down to the part.

mod critical_path;
mod time_range;

use std::cell::OnceCell;
use std::collections::HashMap;
use std::sync::Arc;

use self::critical_path::{Lateness, NodeEnd, critical_nodes};
pub use self::time_range::TimeRange;
use dagmar_types::artifact::Artifact;
use dagmar_types::graph::{Graph, NodeKind, Section, StepKind};
use dagmar_types::ids::{CompositeNo, NodeNo, SectionNo};
use dagmar_types::metadata::StepMetadata;
use dagmar_types::time::WallTime;
use dagmar_types::value::Value;

use super::{AttemptRecord, NodeCounts, NodeRecord, NodeStatus, RunLogEntry, RunRecord, unfold};

/// A request for the rows of one part of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TimelineQuery {
    /// The dot path of a composite or a frame whose content is requested, or of a single step;
    /// empty for the root.
    pub path: String,
    /// Empty for rows of every status.
    pub statuses: Vec<NodeStatus>,
    /// The number of rows to skip.
    pub offset: usize,
    pub limit: usize,
    /// Sorts failed rows first, then critical ones.
    pub failed_first: bool,
    /// Requests the row of the composite or frame at `path` instead of its content.
    pub only_self: bool,
}

impl TimelineQuery {
    /// The path of the part to which the requested rows belong.
    fn part(&self) -> &str {
        if !self.only_self {
            return &self.path;
        }
        self.path.rsplit_once('.').map_or("", |(parent, _)| parent)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Timeline {
    pub rows: Vec<TimelineRow>,
    /// The number of rows in this part with the requested statuses.
    pub total: u64,
}

/// A step, or a frame of a composite.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TimelineRow {
    pub path: Arc<str>,
    /// The text of the item; empty for steps.
    pub label: Arc<str>,
    pub status: NodeStatus,
    pub reason: Arc<str>,
    /// When everything before it had ended; None if it waits for others, or never runs.
    pub ready_at: Option<WallTime>,
    /// The start and the end of a step's latest attempt, or of all attempts inside the row. Attempts
    /// of earlier generations count only for a step that kept its result.
    pub started_at: Option<WallTime>,
    pub ended_at: Option<WallTime>,
    pub attempts: Vec<AttemptRecord>,
    pub outputs: Vec<(Arc<str>, Value)>,
    pub artifacts: Vec<Artifact>,
    pub metadata: StepMetadata,
    pub frame_count: u32,
    /// The steps inside a composite or a frame, by status.
    pub counts: NodeCounts,
    /// The cache hits here and inside.
    pub cached_count: u32,
    /// Whether it is on the critical path of the whole run.
    pub is_critical: bool,
    pub kind: StepKind,
}

/// Collects the rows of one part of a run from its run log.
pub fn timeline<E>(
    graph: &Graph,
    record: &RunRecord,
    entries: impl Iterator<Item = Result<RunLogEntry, E>>,
    query: &TimelineQuery,
) -> Result<Timeline, E> {
    let mut builder = TimelineBuilder::new(graph, query, record);
    for entry in entries {
        unfold(entry?, &mut |entry| {
            builder.push(entry);
            Ok(())
        })?;
    }

    Ok(builder.finish())
}

/// The time before which an attempt belongs to an earlier generation of the run. A run that was
/// never retried has no earlier generation. It gets the lowest possible time, so that an attempt
/// counts even if the clock of its worker is behind.
fn generation_start(record: &RunRecord) -> WallTime {
    if record.generation == 0 {
        WallTime(i64::MIN)
    } else {
        record.submitted_at
    }
}

/// Builds the rows of one part of a run from its entries.
struct TimelineBuilder<'a> {
    query: &'a TimelineQuery,
    part: &'a str,
    submitted_at: WallTime,
    generation_start: WallTime,
    /// The frames around the part, outermost first, starting with the root.
    levels: Vec<Level<'a>>,
    /// The composite whose frames are the rows.
    composite: Option<CompositeNo>,
    /// Whether the rows are iterations, each of which needs the end of the one before.
    is_loop: bool,
    /// The number of matching rows so far, including those on other pages.
    total: usize,
    rows: Vec<KeptRow>,
    /// Whether the latest row in the log is in `rows`. If not, the steps inside it are ignored.
    is_latest_row_kept: bool,
    /// The latest dropped frame inside a row. Its steps do not count towards that row.
    dropped_frame: Option<Arc<str>>,
}

/// A row that may be on the requested page, or any iteration of a loop. An iteration is needed even
/// if it is on another page, because its end is when the next one is ready.
struct KeptRow {
    row: TimelineRow,
    /// The node in the innermost level. For a frame, this is the node of its composite.
    node: Option<NodeNo>,
    /// This is final unless the query has `failed_first`, for which the rows are yet to be sorted.
    may_be_on_page: bool,
}

/// An enclosing frame, and the end times of its nodes.
struct Level<'a> {
    path: &'a str,
    graph: &'a Graph,
    number: SectionNo,
    section: &'a Section,
    /// The nodes by their names, for entries that do not come in the order of the nodes.
    nodes: OnceCell<HashMap<&'a str, NodeNo>>,
    /// For each node, the latest end of the node itself and of the steps inside it.
    end_times: Vec<Option<WallTime>>,
    /// The node of this frame that the log has listed last. The log is depth first, so the entries
    /// of more deeply nested steps belong to this node.
    current: Option<NodeNo>,
    /// The composite that leads to the next level, or to the rows.
    composite_node: Option<NodeNo>,
    /// The path of the next level, if that is an iteration of a loop.
    iteration: Option<&'a str>,
    /// The end of the iterations before that one.
    earlier_iterations_end: Option<WallTime>,
    /// For each node, the input of [`critical_nodes`].
    node_ends: Vec<NodeEnd>,
    /// Among the frames of `composite_node` that run in parallel, the one that ends last.
    last_frame_key: String,
    last_frame_lateness: Option<Lateness>,
}

impl<'a> TimelineBuilder<'a> {
    fn new(graph: &'a Graph, query: &'a TimelineQuery, record: &RunRecord) -> TimelineBuilder<'a> {
        let part = query.part();
        let (levels, composite) = levels_around(graph, part);
        let is_loop = composite.is_some_and(|number| graph.composite(number).is_loop());
        TimelineBuilder {
            query,
            part,
            submitted_at: record.submitted_at,
            generation_start: generation_start(record),
            levels,
            composite,
            is_loop,
            total: 0,
            rows: Vec::new(),
            is_latest_row_kept: false,
            dropped_frame: None,
        }
    }

    /// Takes the next entry of the run log. The caller has unfolded `Repeated` entries.
    fn push(&mut self, entry: RunLogEntry) {
        let end = match &entry {
            RunLogEntry::Node(node) => end_time(node),
            RunLogEntry::Frame(_) => None,
            RunLogEntry::Repeated(_) => return,
        };

        for level in &mut self.levels {
            level.record_end(entry.path(), end);
            if let RunLogEntry::Node(node) = &entry {
                level.record_lateness(node);
            }
        }

        if self.is_row(entry.path()) {
            self.add_row(entry);
        } else if self.is_latest_row_kept {
            self.add_to_latest_row(&entry);
        }
    }

    fn add_to_latest_row(&mut self, entry: &RunLogEntry) {
        let Some(KeptRow { row, .. }) = self.rows.last_mut() else {
            return;
        };
        let is_inside = |outer: &str| strip_ancestor(entry.path(), outer).is_some();
        if !is_inside(&row.path) || self.dropped_frame.as_deref().is_some_and(is_inside) {
            return;
        }
        match entry {
            RunLogEntry::Node(node) => row.add_nested_step(node, self.generation_start),
            RunLogEntry::Frame(frame) if frame.is_dropped() => {
                if frame.composite() == &*row.path {
                    row.frame_count = row.frame_count.saturating_sub(1);
                }
                self.dropped_frame = Some(frame.path.clone());
            }
            RunLogEntry::Frame(_) | RunLogEntry::Repeated(_) => {}
        }
    }

    /// Adds a row, if it is on the page: a run can have a hundred thousand of them.
    fn add_row(&mut self, entry: RunLogEntry) {
        let (path, status) = match &entry {
            RunLogEntry::Node(node) => (&*node.path, node.status),
            RunLogEntry::Frame(frame) => (&*frame.path, frame.status),
            RunLogEntry::Repeated(_) => return,
        };

        let is_selected = (self.query.statuses.is_empty() || self.query.statuses.contains(&status))
            && (!self.query.only_self || path == self.query.path);
        let index = self.total.checked_sub(self.query.offset);
        let is_on_page = index.is_some_and(|index| index < self.query.limit);
        let may_be_on_page = is_selected && (is_on_page || self.query.failed_first);
        self.total += usize::from(is_selected);
        self.is_latest_row_kept = may_be_on_page || self.is_loop;
        if !self.is_latest_row_kept {
            return;
        }

        let place = self
            .levels
            .last()
            .and_then(|level| Some((level, level.current?)));
        let row = match entry {
            RunLogEntry::Node(node) => {
                let kind = place.map(|(level, node)| level.graph.step_kind(level.number, node));
                TimelineRow {
                    kind: kind.unwrap_or_default(),
                    ..node_row(node, self.generation_start)
                }
            }
            RunLogEntry::Frame(frame) => TimelineRow {
                reason: if frame.is_dropped() { "dropped" } else { "" }.into(),
                path: frame.path,
                label: frame.label,
                status: frame.status,
                kind: StepKind::Frame,
                ..TimelineRow::default()
            },
            RunLogEntry::Repeated(_) => return,
        };
        self.rows.push(KeptRow {
            row,
            node: place.map(|(_, node)| node),
            may_be_on_page,
        });
    }

    /// Whether a path is that of a row: directly inside the part, or the part if it is a step.
    fn is_row(&self, path: &str) -> bool {
        if path != self.part {
            return strip_ancestor(path, self.part).is_some_and(|rest| !rest.contains('.'));
        }
        let is_frame = self.levels.last().is_some_and(|level| level.path == path);
        !is_frame && self.composite.is_none()
    }

    fn finish(mut self) -> Timeline {
        self.compute_ready_times();
        self.mark_critical_path();

        let mut rows: Vec<TimelineRow> = self
            .rows
            .into_iter()
            .filter(|kept| kept.may_be_on_page)
            .map(|kept| kept.row)
            .collect();
        for row in &mut rows {
            row.assume_missing_starts(self.submitted_at);
            row.clear_unreached_times();
        }

        // This order is known only now, so `add_row` has kept the matching rows of all pages.
        if self.query.failed_first {
            rows.sort_by_cached_key(|row| (row.status != NodeStatus::Failed, !row.is_critical));
            rows = rows
                .into_iter()
                .skip(self.query.offset)
                .take(self.query.limit)
                .collect();
        }
        Timeline {
            rows,
            total: self.total as u64,
        }
    }

    /// Marks the critical rows. There are none unless every frame around them is critical.
    fn mark_critical_path(&mut self) {
        for (depth, level) in self.levels.iter().enumerate() {
            let critical = critical_nodes(level.graph, level.number, &level.node_ends);
            let is_critical = |node: NodeNo| critical[node.0 as usize];
            if level.composite_node.is_some_and(|node| !is_critical(node)) {
                return;
            }
            if let Some(inner) = self.levels.get(depth + 1) {
                if !level.is_critical_frame(inner.path) {
                    return;
                }
                continue;
            }

            // This is the innermost level.
            let are_rows_frames = level.composite_node.is_some();
            for KeptRow { row, node, .. } in &mut self.rows {
                row.is_critical = if are_rows_frames {
                    level.is_critical_frame(&row.path)
                } else {
                    node.is_some_and(is_critical)
                };
            }
        }
    }

    /// Computes when each row could run first, from the ends of everything before it.
    fn compute_ready_times(&mut self) {
        // From the root inwards: each level starts when its composite became ready.
        let mut start = self.submitted_at;
        for level in &self.levels {
            let ready = level.ready_times(start);
            if let Some(node) = level.composite_node {
                start = ready[node.0 as usize];
                if let Some(end) = level.earlier_iterations_end {
                    start = start.max(end);
                }
            } else {
                // Only the innermost level can lack a composite. The rows are then its steps.
                level.set_step_times(&mut self.rows, &ready);
            }
        }

        if self.composite.is_some() {
            self.set_frame_ready_times(start);
        }
    }

    /// The iterations of a loop follow each other; all other frames could start at once.
    fn set_frame_ready_times(&mut self, composite_ready_at: WallTime) {
        let mut ready_at = composite_ready_at;
        for KeptRow { row, .. } in &mut self.rows {
            row.ready_at = Some(ready_at);
            if self.is_loop
                && let Some(ended_at) = row.ended_at
            {
                ready_at = ended_at;
            }
        }
    }
}

impl TimelineRow {
    /// Counts a step inside this row. The step extends the row's times only if it ran in this
    /// generation or, like an approval, ended in it without an attempt.
    fn add_nested_step(&mut self, step: &NodeRecord, generation_start: WallTime) {
        let start = start_time(step, generation_start).filter(|start| *start >= generation_start);
        let end = end_time(step);
        let has_ended_without_attempt =
            step.attempts.is_empty() && end.is_some_and(|end| end >= generation_start);
        if start.is_some() || has_ended_without_attempt {
            self.started_at = self.started_at.into_iter().chain(start).min();
            self.ended_at = self.ended_at.max(end);
        }
        self.counts.add(step.status, 1);
        self.cached_count += u32::from(step.metadata.is_cache_hit());
    }

    /// Where the log has no start time, assumes that the work started when it was ready.
    fn assume_missing_starts(&mut self, submitted_at: WallTime) {
        let assumed_start = self.ready_at.unwrap_or(submitted_at);
        for attempt in &mut self.attempts {
            if !is_reported(attempt.started_at) {
                attempt.started_at = assumed_start;
            }
        }
        if self.started_at.is_some_and(|start| !is_reported(start)) {
            self.started_at = Some(assumed_start);
        }

        // If all steps inside this row only wait, as approvals do, no attempt gives it a start.
        if self.counts.total() > 0 && self.ended_at.is_some() {
            self.started_at = self.started_at.or(self.ready_at);
        }
    }

    /// Ready times and ends are computed for every row. This removes those that its status rules
    /// out.
    fn clear_unreached_times(&mut self) {
        let never_ran = self.status.has_ended() && self.started_at.is_none();
        // A step that waits for an event has a reason; others wait for their predecessors.
        let is_blocked = self.status == NodeStatus::Waiting && self.reason.is_empty();
        if is_blocked || never_ran {
            self.ready_at = None;
        }
        if !self.status.has_ended() {
            self.ended_at = None;
        }
    }
}

/// Returns the frames along a dot path, starting with the root, and the composite at which the path
/// ends, if any. For `outer.1.inner`, these are the root and `outer.1`, and the map `inner`.
fn levels_around<'a>(graph: &'a Graph, path: &'a str) -> (Vec<Level<'a>>, Option<CompositeNo>) {
    let mut levels = vec![Level::new(graph, SectionNo(0), "")];
    let mut composite = None;
    let mut offset = 0;
    // Descend by one `STEP.KEY` pair at a time. `path[offset..]` is what remains.
    while offset < path.len()
        && let Some(level) = levels.last_mut()
    {
        let (name, rest) = path[offset..]
            .split_once('.')
            .unwrap_or((&path[offset..], ""));
        let Some(node) = level.node(name) else { break };
        let NodeKind::Composite(number) = level.section.kind(node) else {
            break;
        };

        level.composite_node = Some(node);
        composite = Some(number);
        let key = rest.split('.').next().filter(|key| !key.is_empty());
        let Some(key) = key else { break };

        // A dynamic composite has one section for each time that it was generated. Use the newest.
        let Some((_, body)) = graph.composite(number).frames_with_key(key).pop() else {
            break;
        };
        offset += name.len() + 1 + key.len();
        level.iteration = graph.composite(number).is_loop().then_some(&path[..offset]);
        levels.push(Level::new(graph, body, &path[..offset]));
        offset += 1;
        composite = None;
    }
    (levels, composite)
}

impl<'a> Level<'a> {
    fn new(graph: &'a Graph, number: SectionNo, path: &'a str) -> Level<'a> {
        let section = graph.section(number);
        Level {
            path,
            graph,
            number,
            section,
            nodes: OnceCell::new(),
            end_times: vec![None; section.len() as usize],
            current: None,
            composite_node: None,
            iteration: None,
            earlier_iterations_end: None,
            node_ends: vec![NodeEnd::default(); section.len() as usize],
            last_frame_key: String::new(),
            last_frame_lateness: None,
        }
    }

    fn node(&self, name: &str) -> Option<NodeNo> {
        // Entries mostly come in the order of the nodes, so the next one is tried first.
        let next = NodeNo(self.current.map_or(0, |last| last.0 + 1));
        if next.0 < self.section.len() && self.section.name(next) == name {
            return Some(next);
        }
        let by_name = self.nodes.get_or_init(|| {
            self.section
                .nodes()
                .map(|node| (self.section.name(node), node))
                .collect()
        });
        by_name.get(name).copied()
    }

    /// Applies the result of [`Self::ready_times`] to rows that are steps of this level.
    fn set_step_times(&self, rows: &mut [KeptRow], ready: &[WallTime]) {
        for KeptRow { row, node, .. } in rows {
            let Some(node) = *node else { continue };
            let ready_at = ready[node.0 as usize];
            row.ready_at = Some(ready_at);

            // A wait has no attempts, so it lasts from when it became ready until it was decided.
            if matches!(self.section.kind(node), NodeKind::Wait(_))
                && let Some(end) = self.end_times[node.0 as usize]
            {
                row.started_at = Some(ready_at);
                row.ended_at = Some(end.max(ready_at));
            }
        }
    }

    /// Moves `current` to the node at or around `path`, and extends that node's time to `end`.
    fn record_end(&mut self, path: &str, end: Option<WallTime>) {
        let Some(relative_path) = strip_ancestor(path, self.path) else {
            return;
        };
        if !relative_path.contains('.') {
            self.current = self.node(relative_path);
        }

        if let Some(node) = self.current {
            let recorded = &mut self.end_times[node.0 as usize];
            *recorded = (*recorded).max(end);
            // Iterations come in their order, and each frame before its steps. So at the entry of
            // the frame, `recorded` covers exactly the iterations before it.
            if self.iteration == Some(path) {
                self.earlier_iterations_end = *recorded;
            }
        }
    }

    /// Records how late a step ends, after [`Self::record_end`] has found its node.
    fn record_lateness(&mut self, step: &NodeRecord) {
        let (Some(path), Some(node)) = (strip_ancestor(&step.path, self.path), self.current) else {
            return;
        };
        let lateness = Lateness::of(step);
        let end = &mut self.node_ends[node.0 as usize];
        end.lateness = end.lateness.max(lateness);
        // `path` is `NODE` for the node itself, and starts with `NODE.KEY` for a step inside it.
        match path.split('.').nth(1) {
            None => end.is_skipped = step.status == NodeStatus::Skipped,
            Some(key) => {
                if self.composite_node == Some(node)
                    && lateness >= self.last_frame_lateness
                    && !self.is_sequential(key)
                {
                    self.last_frame_lateness = lateness;
                    key.clone_into(&mut self.last_frame_key);
                }
            }
        }
    }

    /// Whether a frame of `composite_node` runs alone: an iteration, or that of a reducer.
    fn is_sequential(&self, key: &str) -> bool {
        let node = self.composite_node;
        let Some(composite) = node.and_then(|node| self.graph.composite_of(self.number, node))
        else {
            return false;
        };
        // The frames of a map's items have their indices as keys.
        let is_reducer = composite.is_map() && key.parse::<u32>().is_err();
        composite.is_loop() || is_reducer
    }

    fn is_critical_frame(&self, path: &str) -> bool {
        let key = path.rsplit('.').next().unwrap_or_default();
        key == self.last_frame_key || self.is_sequential(key)
    }

    /// The time from which each node could run. A node without attempts ends when it starts.
    fn ready_times(&self, start: WallTime) -> Vec<WallTime> {
        let mut ready = vec![start; self.end_times.len()];

        // A finalizer without `needs` waits for all regular steps, although it has no edges.
        let ends_section = |node: &NodeNo| self.graph.ends_section(self.number, *node);
        let regular = self.section.nodes().filter(|node| !ends_section(node));
        let last = regular
            .filter_map(|node| self.end_times[node.0 as usize])
            .max();
        for node in self.section.nodes().filter(ends_section) {
            ready[node.0 as usize] = last.unwrap_or(start);
        }

        // In topological order, a node is ready at the latest end among its predecessors.
        for node in self.section.nodes_by_rank() {
            let end = self.end_times[node.0 as usize].unwrap_or(ready[node.0 as usize]);
            for (_, target) in self.section.edges(node).iter() {
                let index = target.0 as usize;
                ready[index] = ready[index].max(end);
            }
        }
        ready
    }
}

/// The rest of a path after its enclosing frame or composite.
fn strip_ancestor<'p>(path: &'p str, outer: &str) -> Option<&'p str> {
    if outer.is_empty() {
        return Some(path);
    }
    path.strip_prefix(outer)?.strip_prefix('.')
}

fn node_row(node: NodeRecord, generation_start: WallTime) -> TimelineRow {
    TimelineRow {
        status: node.status,
        reason: node.reason.clone(),
        started_at: latest_start_time(&node, generation_start),
        ended_at: end_time(&node),
        frame_count: node.frame_count,
        cached_count: node.metadata.is_cache_hit().into(),
        path: node.path,
        attempts: node.attempts,
        outputs: node.outputs,
        artifacts: node.artifacts,
        metadata: node.metadata,
        ..TimelineRow::default()
    }
}

/// The start of a running attempt is 0 until its worker reports it.
fn is_reported(start: WallTime) -> bool {
    start.0 > 0
}

/// When the first attempt of this generation started. For a step that has kept its result from an
/// earlier generation, this is when the attempt with that result started.
fn start_time(node: &NodeRecord, generation_start: WallTime) -> Option<WallTime> {
    let current = node
        .attempts
        .iter()
        .find(|attempt| attempt.started_at >= generation_start);
    let reused = match node.status {
        NodeStatus::Succeeded | NodeStatus::Failed => node.deciding_attempt(),
        _ => None,
    };
    current.or(reused).map(|first| first.started_at)
}

/// When the latest attempt started. A step's own duration counts from here, so that it includes
/// neither the attempts that failed before nor the pauses between them.
fn latest_start_time(node: &NodeRecord, generation_start: WallTime) -> Option<WallTime> {
    let first = start_time(node, generation_start)?;
    let mut starts = node.attempts.iter().map(|attempt| attempt.started_at);
    Some(starts.rfind(|start| is_reported(*start)).unwrap_or(first))
}

fn end_time(node: &NodeRecord) -> Option<WallTime> {
    if let Some(attempt) = node.deciding_attempt() {
        return Some(attempt.started_at.plus(attempt.duration));
    }
    if let Some(decision) = &node.approval {
        return Some(decision.decided_at);
    }
    node.wait_ended_at
}

#[cfg(test)]
mod tests;
