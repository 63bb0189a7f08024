//! An index from step names to nodes, so that a million lookups stay cheap.
//!
//! A run log names steps by dot path, such as `each.3.fit`, and readers need the definition of
//! each. [`Graph::resolve_path`] searches sections linearly, which would make reading a large log
//! quadratic.

use std::collections::HashMap;

use dagmar_types::graph::{CompositeMode, Graph, NodeKind};
use dagmar_types::ids::{NodeNo, SectionNo};

use crate::NodeRecord;

pub struct StepIndex<'a> {
    graph: &'a Graph,
    /// For each section, its nodes by name.
    sections: Vec<HashMap<&'a str, NodeNo>>,
}

impl<'a> StepIndex<'a> {
    pub fn of(graph: &'a Graph) -> Self {
        let mut sections = Vec::with_capacity(graph.sections.len());
        for section in &graph.sections {
            let by_name = section.nodes().map(|node| (section.name(node), node));
            sections.push(by_name.collect());
        }
        StepIndex { graph, sections }
    }

    /// The node at a dot path.
    pub fn locate(&self, path: &str) -> Option<(SectionNo, NodeNo)> {
        self.find(SectionNo(0), path)
    }

    /// The kind of the node at a dot path.
    pub fn kind(&self, path: &str) -> Option<NodeKind> {
        let (section, node) = self.locate(path)?;
        Some(self.graph.section(section).kind(node))
    }

    /// The patterns of the files that a step may have got.
    pub(super) fn input_patterns(&self, node: &NodeRecord) -> Vec<String> {
        let Some(NodeKind::Task(task)) = self.kind(&node.path) else {
            return Vec::new();
        };
        let recorded = |name: &str| node.deciding_attempt()?.parameter(name).cloned();
        self.graph.task(task).recorded_input_patterns(&recorded)
    }

    /// The description of the step at a dot path.
    pub fn description(&self, path: &str) -> Option<&'a str> {
        if self.graph.step_descriptions.is_empty() {
            return None;
        }
        let (section, node) = self.locate(path)?;
        self.graph.step_description(section, node)
    }

    /// The noun for a frame of the composite at a dot path; None if frame numbers are meaningless.
    pub fn frame_noun(&self, path: &str) -> Option<&'static str> {
        let (section, node) = self.locate(path)?;
        let composite = self.graph.composite_of(section, node)?;
        match &composite.mode {
            CompositeMode::Map { .. } => Some("item"),
            CompositeMode::Parallel { .. } => Some("branch"),
            CompositeMode::Loop { .. } => Some("iteration"),
            _ if composite.has_definitions() => Some("call"),
            _ => None,
        }
    }

    /// Resolves a path that is relative to `section`. Names of steps alternate with keys of frames:
    /// `each.3.fit` is the step `fit` in the frame `3` of the composite `each`.
    fn find(&self, section: SectionNo, path: &str) -> Option<(SectionNo, NodeNo)> {
        let (name, rest) = match path.split_once('.') {
            Some((name, rest)) => (name, Some(rest)),
            None => (path, None),
        };
        let node = *self.sections.get(section.0 as usize)?.get(name)?;
        let Some(rest) = rest else {
            return Some((section, node));
        };

        let composite = self.graph.composite_of(section, node)?;
        let (key, inner_path) = rest.split_once('.')?;
        let frames = composite.frames_with_key(key);

        // All sections that a dynamic step has generated share one key. Prefer the newest.
        frames
            .into_iter()
            .rev()
            .find_map(|(_, body)| self.find(body, inner_path))
    }
}

/// The `step_type` of Magnus's run logs.
pub(super) fn step_type(graph: &Graph, kind: NodeKind) -> &'static str {
    match kind {
        NodeKind::Task(task) if graph.task(task).poll.is_some() => "wait",
        NodeKind::Task(_) => "task",
        NodeKind::Composite(composite) => match &graph.composite(composite).mode {
            CompositeMode::Map { .. } => "map",
            CompositeMode::Parallel { .. } => "parallel",
            CompositeMode::Nested { .. } | CompositeMode::Dynamic { .. } => "dag",
            CompositeMode::Conditional { .. } => "conditional",
            CompositeMode::Loop { .. } => "loop",
        },
        NodeKind::Wait(wait) => graph.wait(wait).type_name(),
        NodeKind::Stub => "stub",
        NodeKind::Success => "success",
        NodeKind::Fail => "fail",
    }
}
