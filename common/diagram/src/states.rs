//! Step states for a diagram, aggregated over the items of each map.

use std::collections::{HashMap, HashSet};

use dagmar_common::error::Error;
use dagmar_common::graph::Graph;
use dagmar_common::ids::SectionNo;
use dagmar_common::record::display::exit_reason;
use dagmar_common::record::{NodeCounts, NodeRecord, NodeStatus, RunLogEntry};
use dagmar_common::step_path::format_step_path;

use crate::Diagram;

/// Status counts for each shape of a diagram.
#[derive(Clone, Debug, Default)]
pub struct StepStates {
    counts: HashMap<String, NodeCounts>,
    /// The first failure of each shape, for its tooltip.
    failures: HashMap<String, String>,
    /// Frames that have a shape of their own, such as branches.
    drawn_frames: HashSet<String>,
}

impl StepStates {
    pub fn of(diagram: &Diagram) -> StepStates {
        StepStates::of_paths(diagram.shapes.iter().map(|shape| &*shape.path))
    }

    /// Collects the states from a run log, for the formats that need no layout.
    pub fn read(
        graph: &Graph,
        entries: impl IntoIterator<Item = Result<RunLogEntry, Error>>,
    ) -> Result<StepStates, Error> {
        let sections = (0..).map(SectionNo).zip(&graph.sections);
        let paths = sections.flat_map(|(number, section)| {
            section.nodes().map(move |node| graph.path(number, node, &[]))
        });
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
            let ends = path.match_indices('.').map(|(end, _)| end).chain([path.len()]);
            // Path components alternate between step names and frame keys.
            drawn_frames.extend(ends.skip(1).step_by(2).map(|end| path[..end].to_owned()));
        }
        StepStates { drawn_frames, ..StepStates::default() }
    }

    pub fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }

    /// The state of a shape in one word; empty if it is unknown.
    pub fn label(&self, path: &str) -> &'static str {
        self.get(path).map_or("", |counts| class(counts).0)
    }

    pub fn add(&mut self, entry: &RunLogEntry) {
        match entry {
            RunLogEntry::Node(node) => {
                let shape = self.count(&node.path, node.status, 1);
                if let Some(failure) = failure(node) {
                    self.failures.entry(shape).or_insert(failure);
                }
            }
            RunLogEntry::Frame(frame) => drop(self.count(&frame.path, frame.status, 1)),
            RunLogEntry::Repeated(repeated) => {
                for node in &repeated.nodes {
                    let path =
                        format!("{}.{}.{}", repeated.composite, repeated.first_index, node.path);
                    self.count(&path, node.status, repeated.count.into());
                }
            }
        }
    }

    /// Returns the path of the shape.
    fn count(&mut self, path: &str, status: NodeStatus, nodes: u64) -> String {
        let mut shape_path = String::with_capacity(path.len());
        for (index, name) in path.split('.').enumerate() {
            if index > 0 {
                shape_path.push('.');
            }
            let key_start = shape_path.len();
            shape_path.push_str(name);
            if index % 2 == 1 && !self.drawn_frames.contains(&shape_path) {
                shape_path.truncate(key_start);
                shape_path.push('*');
            }
        }
        self.counts.entry(shape_path.clone()).or_default().add(status, nodes);
        shape_path
    }

    pub fn get(&self, path: &str) -> Option<&NodeCounts> {
        self.counts.get(path)
    }

    /// Why a step of this shape has failed; empty if none has.
    pub fn failure(&self, path: &str) -> &str {
        self.failures.get(path).map_or("", |failure| failure)
    }
}

/// The CSS class and the symbol of a shape.
pub fn class(counts: &NodeCounts) -> (&'static str, &'static str) {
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
    let last = node.attempts.last().filter(|_| node.status == NodeStatus::Failed)?;
    let reason = last.reason.map(exit_reason).unwrap_or_default();
    let line = last.last_lines.lines().last().unwrap_or_default();
    Some(format!("{}: {reason}: {line}", format_step_path(&node.path)))
}
