//! Step states for a diagram, aggregated over the items of each map.
//!
//! A diagram draws the body of a map once, but a run has a frame for each item. So the records of
//! `each.0.fit` and `each.1.fit` both count towards the shape `each.*.fit`. A named branch has its
//! own shape, and keeps its name in the path.

use std::collections::{HashMap, HashSet};

use dagmar_run_log::display::exit_reason;
use dagmar_run_log::timeline::TimeRange;
use dagmar_run_log::{FrameCounts, NodeCounts, NodeRecord, NodeStatus, RunLogEntry, RunRecord};
use dagmar_types::error::Error;
use dagmar_types::graph::{Graph, is_inside};
use dagmar_types::step_path::format_step_path;

use crate::diagram::Diagram;

/// If the instances of a shape have different statuses, it gets the one that is last in this list.
const SIGNIFICANCE: [NodeStatus; 7] = [
    NodeStatus::Skipped,
    NodeStatus::Succeeded,
    NodeStatus::Waiting,
    NodeStatus::Cancelled,
    NodeStatus::Ready,
    NodeStatus::Leased,
    NodeStatus::Failed,
];

fn significance(status: NodeStatus) -> Option<usize> {
    SIGNIFICANCE.iter().position(|other| *other == status)
}

/// The state of all instances of a shape.
#[derive(Clone, Debug, Default)]
pub struct ShapeState {
    /// The most significant status.
    pub status: Option<NodeStatus>,
    pub counts: NodeCounts,
    /// The dot path of the first failed instance.
    pub first_failed: Option<String>,
    /// This count and `times` include nested steps only after [`StepStates::with_times`].
    pub cached_count: u32,
    pub times: TimeRange,
    frames: FrameCounts,
    /// The first failure of an attempt, for a tooltip.
    failure: Option<String>,
}

impl ShapeState {
    /// The frames of a composite by status; None if it has none.
    pub fn frames(&self) -> Option<NodeCounts> {
        Some(self.frames.counts()).filter(|counts| counts.total() > 0)
    }

    pub fn has_ended(&self) -> bool {
        self.counts.ended() == self.counts.total()
    }

    fn count(&mut self, path: &str, status: NodeStatus, instances: u32) {
        if significance(status) > self.status.and_then(significance) {
            self.status = Some(status);
        }
        self.counts.add(status, instances.into());
        if status == NodeStatus::Failed {
            self.first_failed.get_or_insert_with(|| path.to_owned());
        }
    }
}

/// The state of each shape of a diagram.
#[derive(Clone, Debug, Default)]
pub struct StepStates {
    shapes: HashMap<String, ShapeState>,
    /// Frames that have a shape of their own, such as branches.
    drawn_frames: HashSet<String>,
    /// The path of the last dropped frame. Its steps say nothing about the state of their shapes.
    dropped_frame: Option<String>,
}

impl StepStates {
    pub fn of(diagram: &Diagram) -> StepStates {
        StepStates::of_paths(diagram.shapes.iter().map(|shape| &*shape.path))
    }

    /// Collects the states from a run log, with the times and cache hits of each shape's content.
    pub fn with_times(
        diagram: &Diagram,
        run: &RunRecord,
        entries: impl IntoIterator<Item = Result<RunLogEntry, Error>>,
    ) -> Result<StepStates, Error> {
        let mut states = StepStates::of(diagram);
        for entry in entries {
            states.add_entry(&entry?, Some(run));
        }
        states.add_to_enclosing_shapes();
        Ok(states)
    }

    /// Adds the times and cache hits of each shape to all shapes around it.
    fn add_to_enclosing_shapes(&mut self) {
        // Copy the numbers first, so that a nested step is not counted again through its parent.
        let own = self
            .shapes
            .iter()
            .map(|(path, state)| (path.clone(), state.times, state.cached_count));
        for (path, times, cached_count) in own.collect::<Vec<_>>() {
            for (end, _) in path.match_indices('.') {
                if let Some(outer) = self.shapes.get_mut(&path[..end]) {
                    outer.times.include(times);
                    outer.cached_count = outer.cached_count.saturating_add(cached_count);
                }
            }
        }
    }

    /// Collects the states from a run log, for the formats that need no layout.
    pub fn read(
        graph: &Graph,
        entries: impl IntoIterator<Item = Result<RunLogEntry, Error>>,
    ) -> Result<StepStates, Error> {
        let paths = graph
            .nodes()
            .map(|(section, node)| graph.path(section, node, &[]));
        let mut states = StepStates::of_paths(paths);
        for entry in entries {
            states.add(&entry?);
        }
        Ok(states)
    }

    fn of_paths(paths: impl Iterator<Item = impl AsRef<str>>) -> StepStates {
        let mut drawn_frames = HashSet::new();
        for path in paths {
            let path = path.as_ref();
            let ends = path
                .match_indices('.')
                .map(|(end, _)| end)
                .chain([path.len()]);
            // Path components alternate between step names and frame keys, so every second prefix
            // is a frame: `a.left.b.right.c` is in the frames `a.left` and `a.left.b.right`.
            drawn_frames.extend(ends.skip(1).step_by(2).map(|end| path[..end].to_owned()));
        }

        StepStates {
            drawn_frames,
            ..StepStates::default()
        }
    }

    pub fn is_empty(&self) -> bool {
        self.shapes.is_empty()
    }

    /// The state of a shape in one word; empty if it is unknown.
    pub fn label(&self, path: &str) -> &'static str {
        let Some(state) = self.get(path) else {
            return "";
        };
        let (class, _symbol) = class_and_symbol(&state.counts);
        class
    }

    pub fn add(&mut self, entry: &RunLogEntry) {
        self.add_entry(entry, None);
    }

    /// Times are collected only with `run`.
    fn add_entry(&mut self, entry: &RunLogEntry, run: Option<&RunRecord>) {
        if let Some(dropped) = &self.dropped_frame
            && is_inside(entry.path(), dropped)
        {
            return;
        }
        match entry {
            RunLogEntry::Frame(frame) if frame.is_dropped() => {
                self.dropped_frame = Some(frame.path.to_string());
                self.shape_state_mut(frame.composite())
                    .frames
                    .omit_dropped();
            }
            RunLogEntry::Node(node) => {
                let state = self.add_node(&node.path, node, 1, run);
                if state.failure.is_none() {
                    state.failure = failure(node);
                }
            }
            RunLogEntry::Frame(frame) => {
                self.shape_state_mut(&frame.path)
                    .count(&frame.path, frame.status, 1);
                self.shape_state_mut(frame.composite())
                    .frames
                    .add(frame.status, 1);
            }
            // One entry stands for `count` items of a map. Its nodes have paths relative to an
            // item.
            RunLogEntry::Repeated(repeated) => {
                self.shape_state_mut(&repeated.composite)
                    .frames
                    .add(repeated.status, repeated.count);
                for node in &repeated.nodes {
                    let path = format!(
                        "{}.{}.{}",
                        repeated.composite, repeated.first_index, node.path
                    );
                    self.add_node(&path, node, repeated.count, run);
                }
            }
        }
    }

    fn add_node(
        &mut self,
        path: &str,
        node: &NodeRecord,
        instances: u32,
        run: Option<&RunRecord>,
    ) -> &mut ShapeState {
        let state = self.shape_state_mut(path);
        state.count(path, node.status, instances);
        state.frames.open(node);
        if node.metadata.is_cache_hit() {
            state.cached_count = state.cached_count.saturating_add(instances);
        }
        if let Some(run) = run {
            state.times.include(TimeRange::of(node, run));
        }
        state
    }

    /// The state of the shape that stands for a step or a frame.
    fn shape_state_mut(&mut self, path: &str) -> &mut ShapeState {
        let mut shape_path = String::with_capacity(path.len());
        for (index, name) in path.split('.').enumerate() {
            if index > 0 {
                shape_path.push('.');
            }
            let key_start = shape_path.len();
            shape_path.push_str(name);
            // Every second component is the key of a frame: a branch name or an index.
            if index % 2 == 1 && !self.drawn_frames.contains(&shape_path) {
                shape_path.truncate(key_start);
                shape_path.push('*');
            }
        }
        self.shapes.entry(shape_path).or_default()
    }

    pub fn get(&self, path: &str) -> Option<&ShapeState> {
        self.shapes.get(path)
    }

    /// Why a step of this shape has failed; empty if none has.
    pub fn failure(&self, path: &str) -> &str {
        self.get(path)
            .and_then(|state| state.failure.as_deref())
            .unwrap_or_default()
    }
}

/// The CSS class and the symbol of a shape.
pub fn class_and_symbol(counts: &NodeCounts) -> (&'static str, &'static str) {
    match counts {
        counts if counts.failed > 0 => ("failed", "✗ "),
        counts if counts.active > 0 => ("running", "● "),
        counts if counts.cancelled > 0 => ("cancelled", "⊘ "),
        counts if counts.waiting > 0 => ("waiting", ""),
        counts if counts.succeeded > 0 => ("done", "✓ "),
        _ => ("skipped", "– "),
    }
}

fn failure(node: &NodeRecord) -> Option<String> {
    if node.status != NodeStatus::Failed {
        return None;
    }
    let last = node.attempts.last()?;
    let reason = last.reason.map(exit_reason).unwrap_or_default();
    let path = format_step_path(&node.path);
    Some(match last.error_line() {
        "" => format!("{path}: {reason}"),
        line => format!("{path}: {reason}: {line}"),
    })
}
