//! The timeline of a run: its steps as rows, each with the times at which it waited and ran.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::sync::Arc;

use super::{AttemptRecord, Counts, NodeRecord, NodeStatus, RunLogEntry, RunRecord, spread};
use crate::graph::{Graph, NodeKind, Section};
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
    pub skip: usize,
    pub most: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Timeline {
    pub rows: Vec<Row>,
    /// The number of rows in this part with the requested statuses.
    pub total: u64,
}

/// A step, or a frame of a composite.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Row {
    pub path: Arc<str>,
    /// The text of the item; empty for steps.
    pub label: Arc<str>,
    pub status: NodeStatus,
    pub reason: Arc<str>,
    /// When everything before it had ended; None if it waits for others, or never runs.
    pub ready: Option<WallTime>,
    /// The start and the end of the attempts here and inside. Attempts of earlier generations count
    /// only for a step that kept its result.
    pub began: Option<WallTime>,
    pub ended: Option<WallTime>,
    pub attempts: Vec<AttemptRecord>,
    pub outputs: Vec<(Arc<str>, Value)>,
    pub frames: u32,
    /// The steps inside a composite or a frame, by status.
    pub counts: Counts,
}

/// Collects the rows of one part of a run from its run log.
pub fn timeline<E>(
    graph: &Graph,
    record: &RunRecord,
    entries: impl Iterator<Item = Result<RunLogEntry, E>>,
    question: &TimelineQuery,
) -> Result<Timeline, E> {
    let mut part = Part::of(graph, question, record);
    for entry in entries {
        spread(entry?, &mut |entry| {
            part.take(entry);
            Ok(())
        })?;
    }
    part.set_ready();
    let rows = part.rows.into_iter().zip(part.are_shown);
    let rows = rows.filter_map(|(row, is_shown)| is_shown.then_some(row)).collect();
    Ok(Timeline { rows, total: part.total as u64 })
}

/// A part of a run while its entries are read.
struct Part<'a> {
    question: &'a TimelineQuery,
    submitted: WallTime,
    /// The start of a retry: older attempts belong to an earlier generation. The first generation
    /// has no such limit, since the clocks of workers differ.
    since: WallTime,
    /// The frames around the part, outermost first, starting with the root.
    levels: Vec<Level<'a>>,
    /// The composite whose frames are the rows.
    composite: Option<CompositeNo>,
    /// Whether the rows are iterations, each of which needs the end of the one before.
    is_loop: bool,
    /// The number of matching rows so far, including those on other pages.
    total: usize,
    /// The rows of the page. For a loop all of them.
    rows: Vec<Row>,
    /// The node of each row; None for frames.
    nodes: Vec<Option<NodeNo>>,
    are_shown: Vec<bool>,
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
    /// The earliest start in each node, in this generation.
    begins: Vec<Option<WallTime>>,
    /// The node that the entries are in.
    last: Option<NodeNo>,
    /// The composite that leads to the next level, or to the rows.
    through: Option<NodeNo>,
    /// The path of the next level, if that is an iteration of a loop.
    iteration: Option<&'a str>,
    /// The end of the iterations before that one.
    iteration_ready: Option<WallTime>,
}

impl<'a> Part<'a> {
    fn of(graph: &'a Graph, question: &'a TimelineQuery, record: &RunRecord) -> Part<'a> {
        let path = &*question.path;
        let submitted = record.submitted;
        let since = if record.generation == 0 { WallTime(i64::MIN) } else { submitted };
        let mut levels = vec![Level::new(graph, SectionNo(0), "")];
        let mut composite = None;
        let mut start = 0;
        while let Some(level) = levels.last_mut().filter(|_| start < path.len()) {
            let (name, rest) = path[start..].split_once('.').unwrap_or((&path[start..], ""));
            let Some(node) = level.node(name) else { break };
            let NodeKind::Composite(number) = level.section.kind(node) else { break };
            (level.through, composite) = (Some(node), Some(number));
            let key = rest.split('.').next().filter(|key| !key.is_empty());
            let Some(key) = key else { break };
            // The newest section counts, if a step writes them.
            let Some((_, body)) = graph.composite(number).frames(key).pop() else { break };
            start += name.len() + 1 + key.len();
            level.iteration = graph.composite(number).is_loop().then_some(&path[..start]);
            levels.push(Level::new(graph, body, &path[..start]));
            (start, composite) = (start + 1, None);
        }
        let last = levels.last().map(|level| level.graph);
        let is_loop = composite
            .is_some_and(|number| last.is_some_and(|graph| graph.composite(number).is_loop()));
        Part {
            question,
            submitted,
            since,
            levels,
            composite,
            is_loop,
            total: 0,
            rows: Vec::new(),
            nodes: Vec::new(),
            are_shown: Vec::new(),
            is_inside: false,
        }
    }

    fn take(&mut self, entry: RunLogEntry) {
        let (path, times) = match &entry {
            RunLogEntry::Node(node) => (node.path.clone(), (began(node, self.since), end(node))),
            RunLogEntry::Frame(frame) => (frame.path.clone(), (None, None)),
            RunLogEntry::Alike(_) => return,
        };
        let (began, end) = (times.0.filter(|began| *began >= self.since), times.1);
        for level in &mut self.levels {
            level.take(&path, (began, end));
        }
        if self.is_row(&path) {
            self.add(entry);
        } else if self.is_inside
            && let (Some(row), RunLogEntry::Node(node)) = (self.rows.last_mut(), &entry)
            && inside(&path, &row.path).is_some()
        {
            let is_answered = node.attempts.is_empty() && end >= Some(self.since);
            if began.is_some() || is_answered {
                row.began = row.began.into_iter().chain(began).min();
                row.ended = row.ended.max(end);
            }
            row.counts.add(node.status, 1);
        }
    }

    /// Adds a row, if it is on the page: a run can have a hundred thousand of them.
    fn add(&mut self, entry: RunLogEntry) {
        let status = match &entry {
            RunLogEntry::Node(node) => node.status,
            RunLogEntry::Frame(frame) => frame.status,
            RunLogEntry::Alike(_) => return,
        };
        let is_asked =
            self.question.statuses.is_empty() || self.question.statuses.contains(&status);
        let place = self.total.checked_sub(self.question.skip);
        let is_shown = is_asked && place.is_some_and(|place| place < self.question.most);
        self.total += usize::from(is_asked);
        self.is_inside = is_shown || self.is_loop;
        if !self.is_inside {
            return;
        }
        self.are_shown.push(is_shown);
        self.nodes.push(self.levels.last().and_then(|level| level.last));
        self.rows.push(match entry {
            RunLogEntry::Node(node) => of_node(node, self.since),
            RunLogEntry::Frame(frame) => {
                let (label, status) = (frame.label, frame.status);
                Row { path: frame.path, label, status, ..Row::default() }
            }
            RunLogEntry::Alike(_) => return,
        });
    }

    /// Whether a path is that of a row: directly inside the part, or the part if it is a step.
    fn is_row(&self, path: &str) -> bool {
        match self.composite {
            None if path == self.question.path => {
                self.levels.last().is_some_and(|it| it.path != path)
            }
            _ => inside(path, &self.question.path).is_some_and(|rest| !rest.contains('.')),
        }
    }

    /// Computes when each row could run first, from the ends of everything before it.
    fn set_ready(&mut self) {
        let mut begin = self.submitted;
        for level in &self.levels {
            let ready = level.ready_times(begin);
            let answered = |node: NodeNo| level.answered(node, ready[node.0 as usize]);
            match level.through {
                Some(node) => {
                    let own = ready[node.0 as usize];
                    begin = level.iteration_ready.map_or(own, |ready| ready.max(own));
                }
                None => {
                    for (row, node) in self.rows.iter_mut().zip(&self.nodes) {
                        row.ready = node.map(|node| ready[node.0 as usize]);
                        if let Some(end) = node.and_then(answered) {
                            (row.began, row.ended) = (row.ready, Some(end));
                        }
                    }
                }
            }
        }
        if self.composite.is_some() {
            // The iterations of a loop follow each other; all other frames could start at once.
            for row in &mut self.rows {
                row.ready = Some(begin);
                begin = row.ended.filter(|_| self.is_loop).unwrap_or(begin);
            }
        }
        for row in &mut self.rows {
            // Until a worker reports when an attempt started, assume that it started when it was
            // ready.
            let guessed = row.ready.unwrap_or(self.submitted);
            let unknown = row.attempts.iter_mut().map(|attempt| &mut attempt.began);
            for began in unknown.chain(&mut row.began).filter(|began| began.0 <= 0) {
                *began = guessed;
            }
            // A part with only approvals has no attempt that gives its start.
            if row.counts.all() > 0 && row.ended.is_some() {
                row.began = row.began.or(row.ready);
            }
            let never_ran = row.status.has_ended() && row.began.is_none();
            // A step that waits for an approval has a reason; others wait for their predecessors.
            let waits = row.status == NodeStatus::Waiting && row.reason.is_empty();
            if waits || never_ran {
                row.ready = None;
            }
            if !row.status.has_ended() {
                row.ended = None;
            }
        }
    }
}

impl<'a> Level<'a> {
    fn new(graph: &'a Graph, number: SectionNo, path: &'a str) -> Level<'a> {
        let section = graph.section(number);
        let times = vec![None; section.len() as usize];
        let (ends, begins, nodes) = (times.clone(), times, OnceCell::new());
        Level {
            path,
            graph,
            number,
            section,
            nodes,
            ends,
            begins,
            last: None,
            through: None,
            iteration: None,
            iteration_ready: None,
        }
    }

    fn node(&self, name: &str) -> Option<NodeNo> {
        // Entries mostly come in the order of the nodes, so the next one is tried first.
        let next = NodeNo(self.last.map_or(0, |last| last.0 + 1));
        if next.0 < self.section.len() && self.section.name(next) == name {
            return Some(next);
        }
        let named = || self.section.nodes().map(|node| (self.section.name(node), node)).collect();
        self.nodes.get_or_init(named).get(name).copied()
    }

    /// The time at which somebody decided an approval step.
    fn answered(&self, node: NodeNo, ready: WallTime) -> Option<WallTime> {
        let is_approval = matches!(self.section.kind(node), NodeKind::Approval(_));
        self.ends[node.0 as usize].filter(|_| is_approval).map(|end| end.max(ready))
    }

    /// Notes the times of a node, or of a step inside it.
    fn take(&mut self, path: &str, (begin, end): (Option<WallTime>, Option<WallTime>)) {
        let Some(here) = inside(path, self.path) else { return };
        if !here.contains('.') {
            self.last = self.node(here);
        }
        if let Some(last) = self.last {
            let known = &mut self.ends[last.0 as usize];
            *known = (*known).max(end);
            // Iterations come in their order, and each frame before its steps.
            if self.iteration == Some(path) {
                self.iteration_ready = *known;
            }
            let known = &mut self.begins[last.0 as usize];
            *known = (*known).into_iter().chain(begin).min();
        }
    }

    /// The time from which each node could run. A node without attempts ends when it starts.
    fn ready_times(&self, begin: WallTime) -> Vec<WallTime> {
        let mut ready = vec![begin; self.ends.len()];
        let mut open: Vec<u32> = self.section.nodes().map(|it| self.section.incoming(it)).collect();
        let heads = self.section.nodes().filter(|node| open[node.0 as usize] == 0);
        let mut next: Vec<NodeNo> = heads.collect();
        let ends_section = |node: &NodeNo| {
            self.graph.condition(self.number, *node).is_some_and(|it| it.ends_section)
        };
        let all = self.section.nodes().filter(|node| !ends_section(node));
        let last = all.filter_map(|node| self.ends[node.0 as usize]).max();
        for node in self.section.nodes().filter(ends_section) {
            ready[node.0 as usize] = last.unwrap_or(begin);
        }
        while let Some(node) = next.pop() {
            let begin = ready[node.0 as usize];
            let end = self.ends[node.0 as usize].or_else(|| self.answered(node, begin));
            let end = end.unwrap_or(begin);
            for (_, target) in self.section.edges(node).iter() {
                let place = target.0 as usize;
                ready[place] = ready[place].max(end);
                open[place] -= 1;
                if open[place] == 0 {
                    next.push(target);
                }
            }
        }
        ready
    }
}

/// The rest of a path after its enclosing frame or composite.
fn inside<'p>(path: &'p str, outer: &str) -> Option<&'p str> {
    if outer.is_empty() {
        return Some(path);
    }
    path.strip_prefix(outer)?.strip_prefix('.')
}

fn of_node(node: NodeRecord, since: WallTime) -> Row {
    Row {
        status: node.status,
        reason: node.reason.clone(),
        began: began(&node, since),
        ended: end(&node),
        frames: node.frames,
        path: node.path,
        attempts: node.attempts,
        outputs: node.outputs,
        ..Row::default()
    }
}

/// The first attempt of this generation, or of all if the step kept its result.
fn began(node: &NodeRecord, since: WallTime) -> Option<WallTime> {
    let ours = node.attempts.iter().find(|attempt| attempt.began >= since);
    let has_result = matches!(node.status, NodeStatus::Succeeded | NodeStatus::Failed);
    let reused = node.attempts.first().filter(|_| has_result);
    ours.or(reused).map(|first| first.began)
}

fn end(node: &NodeRecord) -> Option<WallTime> {
    node.deciding()
        .map(|last| last.began.plus(last.took))
        .or(node.approval.as_ref().map(|it| it.at))
}

#[cfg(test)]
mod tests;
