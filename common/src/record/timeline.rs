//! The timeline of a run: its steps as rows, each with the times at which it waited and ran.
//!
//! A query asks for one *part* of the run: the root, a composite such as the map `each`, or a frame
//! such as its item `each.3`. The rows are the part's direct children, and are built in one pass
//! over the run log. The log does not say when a step became ready, so that is derived from the
//! ends of its predecessors, in each frame (*level*) from the root down to the part.

mod critical_path;
mod time_range;

use std::cell::OnceCell;
use std::collections::HashMap;
use std::sync::Arc;

use self::critical_path::{Lateness, NodeEnd, critical_nodes};
pub use self::time_range::TimeRange;
use super::{AttemptRecord, NodeCounts, NodeRecord, NodeStatus, RunLogEntry, RunRecord, unfold};
use crate::cache_status::CacheStatus;
use crate::graph::{Graph, NodeKind, Section, StepKind};
use crate::ids::{CompositeNo, NodeNo, SectionNo};
use crate::time::WallTime;
use crate::value::Value;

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
    /// The start and the end of the attempts here and inside. Attempts of earlier generations count
    /// only for a step that kept its result.
    pub started_at: Option<WallTime>,
    pub ended_at: Option<WallTime>,
    pub attempts: Vec<AttemptRecord>,
    pub outputs: Vec<(Arc<str>, Value)>,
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

    builder.compute_ready_times();
    builder.mark_critical_path();
    let mut rows: Vec<_> = builder
        .rows
        .into_iter()
        .zip(builder.is_candidate)
        .filter_map(|(row, is_kept)| is_kept.then_some(row))
        .collect();
    // The order is known only now, so the builder has kept all matching rows for paging here.
    if query.failed_first {
        rows.sort_by_cached_key(|row| (row.status != NodeStatus::Failed, !row.is_critical));
        rows = rows
            .into_iter()
            .skip(query.offset)
            .take(query.limit)
            .collect();
    }

    Ok(Timeline {
        rows,
        total: builder.total as u64,
    })
}

/// The start of a retry: older attempts belong to an earlier generation. The first generation has
/// no such limit, since the clocks of workers differ.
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
    /// The rows that may be on the page. For a loop all of them.
    rows: Vec<TimelineRow>,
    /// The node of each row; None for frames.
    nodes: Vec<Option<NodeNo>>,
    /// Whether each row is on the page or, if the rows are yet to be sorted, may be.
    is_candidate: Vec<bool>,
    /// Whether the entries that follow belong to the last row.
    is_inside: bool,
}

/// An enclosing frame, and the end times of its nodes.
struct Level<'a> {
    path: &'a str,
    graph: &'a Graph,
    number: SectionNo,
    section: &'a Section,
    /// The nodes by their names, for entries that do not come in the order of the nodes.
    nodes: OnceCell<HashMap<&'a str, NodeNo>>,
    ends: Vec<Option<WallTime>>,
    /// The node that the entries are in.
    current: Option<NodeNo>,
    /// The composite that leads to the next level, or to the rows.
    composite_node: Option<NodeNo>,
    /// The path of the next level, if that is an iteration of a loop.
    iteration: Option<&'a str>,
    /// The end of the iterations before that one.
    iteration_ready: Option<WallTime>,
    node_ends: Vec<NodeEnd>,
    /// The key of the frame of `composite_node` that ends last, apart from that of a reducer.
    last_frame: String,
    last_frame_lateness: Option<Lateness>,
}

impl<'a> TimelineBuilder<'a> {
    fn new(graph: &'a Graph, query: &'a TimelineQuery, record: &RunRecord) -> TimelineBuilder<'a> {
        let path = query.part();
        let submitted_at = record.submitted_at;
        let generation_start = generation_start(record);
        let mut levels = vec![Level::new(graph, SectionNo(0), "")];
        let mut composite = None;
        let mut offset = 0;
        // Descend by one `STEP.KEY` pair of the path at a time. `composite` stays set if the path
        // ends at a composite, whose frames are then the rows.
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

            // The newest section counts, if steps generate them.
            let Some((_, body)) = graph.composite(number).frames_with_key(key).pop() else {
                break;
            };
            offset += name.len() + 1 + key.len();
            level.iteration = graph.composite(number).is_loop().then_some(&path[..offset]);
            levels.push(Level::new(graph, body, &path[..offset]));
            offset += 1;
            composite = None;
        }

        let is_loop = composite.is_some_and(|number| graph.composite(number).is_loop());
        TimelineBuilder {
            query,
            part: path,
            submitted_at,
            generation_start,
            levels,
            composite,
            is_loop,
            total: 0,
            rows: Vec::new(),
            nodes: Vec::new(),
            is_candidate: Vec::new(),
            is_inside: false,
        }
    }

    fn push(&mut self, entry: RunLogEntry) {
        let (path, started_at, end) = match &entry {
            RunLogEntry::Node(node) => (
                node.path.clone(),
                start_time(node, self.generation_start),
                end_time(node),
            ),
            RunLogEntry::Frame(frame) => (frame.path.clone(), None, None),
            RunLogEntry::Repeated(_) => return,
        };

        let started_at = started_at.filter(|started_at| *started_at >= self.generation_start);
        for level in &mut self.levels {
            level.record_end(&path, end);
            if let RunLogEntry::Node(node) = &entry {
                level.record_lateness(node);
            }
        }

        if self.is_row(&path) {
            self.add_row(entry);
        } else if self.is_inside
            && let (Some(row), RunLogEntry::Node(node)) = (self.rows.last_mut(), &entry)
            && strip_ancestor(&path, &row.path).is_some()
        {
            // A step nested in the last row adds to that row. It extends the row's times only if it
            // ran in this generation or, like an approval, ended in it without an attempt.
            let is_decided = node.attempts.is_empty() && end >= Some(self.generation_start);
            if started_at.is_some() || is_decided {
                row.started_at = row.started_at.into_iter().chain(started_at).min();
                row.ended_at = row.ended_at.max(end);
            }
            row.counts.add(node.status, 1);
            row.cached_count += u32::from(CacheStatus::is_hit_in(&node.outputs));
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
        let is_candidate = is_selected && (is_on_page || self.query.failed_first);
        self.total += usize::from(is_selected);
        // An iteration on another page is kept too, because its end is when the next one is ready.
        self.is_inside = is_candidate || self.is_loop;
        if !self.is_inside {
            return;
        }

        self.is_candidate.push(is_candidate);
        let place = self
            .levels
            .last()
            .and_then(|level| Some((level, level.current?)));
        self.nodes.push(place.map(|(_, node)| node));
        self.rows.push(match entry {
            RunLogEntry::Node(node) => {
                let kind = place.map(|(level, node)| level.graph.step_kind(level.number, node));
                TimelineRow {
                    kind: kind.unwrap_or_default(),
                    ..node_row(node, self.generation_start)
                }
            }
            RunLogEntry::Frame(frame) => TimelineRow {
                path: frame.path,
                label: frame.label,
                status: frame.status,
                kind: StepKind::Frame,
                ..TimelineRow::default()
            },
            RunLogEntry::Repeated(_) => return,
        });
    }

    /// Whether a path is that of a row: directly inside the part, or the part if it is a step.
    fn is_row(&self, path: &str) -> bool {
        match self.composite {
            None if path == self.part => self.levels.last().is_some_and(|level| level.path != path),
            _ => strip_ancestor(path, self.part).is_some_and(|rest| !rest.contains('.')),
        }
    }

    /// Marks the critical rows. There are none unless every frame around them is critical.
    fn mark_critical_path(&mut self) {
        for (depth, level) in self.levels.iter().enumerate() {
            let critical = critical_nodes(level.graph, level.number, &level.node_ends);
            let is_critical = |node: NodeNo| critical[node.0 as usize];
            match (level.composite_node, self.levels.get(depth + 1)) {
                (Some(composite), _) if !is_critical(composite) => return,
                (_, Some(inner)) if !level.is_critical_frame(inner.path) => return,
                (_, Some(_)) => {}
                // The innermost level, where the rows are the frames of a composite.
                (Some(_), None) => {
                    for row in &mut self.rows {
                        row.is_critical = level.is_critical_frame(&row.path);
                    }
                }
                // The innermost level, where the rows are its own steps.
                (None, None) => {
                    for (row, node) in self.rows.iter_mut().zip(&self.nodes) {
                        row.is_critical = node.is_some_and(is_critical);
                    }
                }
            }
        }
    }

    /// Computes when each row could run first, from the ends of everything before it.
    fn compute_ready_times(&mut self) {
        // From the root inwards: each level starts when its composite became ready.
        let mut start = self.submitted_at;
        for level in &self.levels {
            let ready = level.ready_times(start);
            let decided_at = |node: NodeNo| level.decided_at(node, ready[node.0 as usize]);
            match level.composite_node {
                Some(node) => {
                    let node_ready = ready[node.0 as usize];
                    start = level
                        .iteration_ready
                        .map_or(node_ready, |ready| ready.max(node_ready));
                }
                None => {
                    for (row, node) in self.rows.iter_mut().zip(&self.nodes) {
                        row.ready_at = node.map(|node| ready[node.0 as usize]);
                        if let Some(end) = node.and_then(decided_at) {
                            row.started_at = row.ready_at;
                            row.ended_at = Some(end);
                        }
                    }
                }
            }
        }

        if self.composite.is_some() {
            // The iterations of a loop follow each other; all other frames could start at once.
            for row in &mut self.rows {
                row.ready_at = Some(start);
                if self.is_loop
                    && let Some(ended_at) = row.ended_at
                {
                    start = ended_at;
                }
            }
        }

        for row in &mut self.rows {
            // Until a worker reports when an attempt started, assume that it started when it was
            // ready.
            let assumed_start = row.ready_at.unwrap_or(self.submitted_at);
            for attempt in &mut row.attempts {
                if attempt.started_at.0 <= 0 {
                    attempt.started_at = assumed_start;
                }
            }
            if row.started_at.is_some_and(|started_at| started_at.0 <= 0) {
                row.started_at = Some(assumed_start);
            }

            // A part with only waits has no attempt that gives its start.
            if row.counts.total() > 0 && row.ended_at.is_some() {
                row.started_at = row.started_at.or(row.ready_at);
            }
            let never_ran = row.status.has_ended() && row.started_at.is_none();

            // A step that waits for an event has a reason; others wait for their predecessors.
            let is_blocked = row.status == NodeStatus::Waiting && row.reason.is_empty();
            if is_blocked || never_ran {
                row.ready_at = None;
            }
            if !row.status.has_ended() {
                row.ended_at = None;
            }
        }
    }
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
            ends: vec![None; section.len() as usize],
            current: None,
            composite_node: None,
            iteration: None,
            iteration_ready: None,
            node_ends: vec![NodeEnd::default(); section.len() as usize],
            last_frame: String::new(),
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

    /// The end of a step that has waited without a process.
    fn decided_at(&self, node: NodeNo, ready: WallTime) -> Option<WallTime> {
        match self.section.kind(node) {
            NodeKind::Wait(_) => self.ends[node.0 as usize].map(|end| end.max(ready)),
            _ => None,
        }
    }

    /// Records the end of a node, or of a step inside it.
    fn record_end(&mut self, path: &str, end: Option<WallTime>) {
        let Some(relative_path) = strip_ancestor(path, self.path) else {
            return;
        };
        if !relative_path.contains('.') {
            self.current = self.node(relative_path);
        }

        if let Some(last) = self.current {
            let recorded = &mut self.ends[last.0 as usize];
            *recorded = (*recorded).max(end);
            // Iterations come in their order, and each frame before its steps.
            if self.iteration == Some(path) {
                self.iteration_ready = *recorded;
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
        match path.split('.').nth(1) {
            None => end.is_skipped = step.status == NodeStatus::Skipped,
            Some(key) => {
                if self.composite_node == Some(node)
                    && lateness >= self.last_frame_lateness
                    && !self.is_sequential(key)
                {
                    self.last_frame_lateness = lateness;
                    key.clone_into(&mut self.last_frame);
                }
            }
        }
    }

    /// Whether a frame of `composite_node` runs alone: an iteration, or that of a reducer.
    fn is_sequential(&self, key: &str) -> bool {
        let kind = self.composite_node.map(|node| self.section.kind(node));
        let Some(NodeKind::Composite(composite)) = kind else {
            return false;
        };
        let composite = self.graph.composite(composite);
        composite.is_loop() || (composite.is_map() && key.parse::<u32>().is_err())
    }

    fn is_critical_frame(&self, path: &str) -> bool {
        let key = path.rsplit('.').next().unwrap_or_default();
        key == self.last_frame || self.is_sequential(key)
    }

    /// The time from which each node could run. A node without attempts ends when it starts.
    fn ready_times(&self, start: WallTime) -> Vec<WallTime> {
        let mut ready = vec![start; self.ends.len()];
        let mut pending_edges: Vec<u32> = self
            .section
            .nodes()
            .map(|node| self.section.incoming(node))
            .collect();
        let heads = self
            .section
            .nodes()
            .filter(|node| pending_edges[node.0 as usize] == 0);
        let mut next: Vec<NodeNo> = heads.collect();

        // A finalizer without `needs` waits for all regular steps, although it has no edges.
        let ends_section = |node: &NodeNo| self.graph.ends_section(self.number, *node);
        let regular = self.section.nodes().filter(|node| !ends_section(node));
        let last = regular.filter_map(|node| self.ends[node.0 as usize]).max();
        for node in self.section.nodes().filter(ends_section) {
            ready[node.0 as usize] = last.unwrap_or(start);
        }

        // In topological order, a node is ready at the latest end among its predecessors.
        while let Some(node) = next.pop() {
            let end = self.ends[node.0 as usize].unwrap_or(ready[node.0 as usize]);
            for (_, target) in self.section.edges(node).iter() {
                let index = target.0 as usize;
                ready[index] = ready[index].max(end);
                pending_edges[index] -= 1;
                if pending_edges[index] == 0 {
                    next.push(target);
                }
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
        started_at: start_time(&node, generation_start),
        ended_at: end_time(&node),
        frame_count: node.frame_count,
        cached_count: CacheStatus::is_hit_in(&node.outputs).into(),
        path: node.path,
        attempts: node.attempts,
        outputs: node.outputs,
        ..TimelineRow::default()
    }
}

/// The first attempt of this generation, or of all if the step kept its result.
fn start_time(node: &NodeRecord, generation_start: WallTime) -> Option<WallTime> {
    let current = node
        .attempts
        .iter()
        .find(|attempt| attempt.started_at >= generation_start);
    let reused = match node.status {
        NodeStatus::Succeeded | NodeStatus::Failed => node.attempts.first(),
        _ => None,
    };
    current.or(reused).map(|first| first.started_at)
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
