//! Dot paths, which address the steps and frames of a graph: `map.3.step`.
//!
//! Names of nodes alternate with keys of frames: `each.3.fit` is the step `fit` in item 3 of the
//! map `each`. Users see `each[3].fit`; see [`crate::step_path`].

use std::borrow::Cow;

use super::composite::REDUCER_FRAME;
use super::{Composite, Graph, NodeKind, StepDescription, Task};
use crate::ids::{NodeNo, SectionNo};

impl Graph {
    /// Computes the parent of each section, and sorts the conditions and descriptions. Must be
    /// called last when a graph is built.
    #[must_use]
    pub fn finish(mut self) -> Graph {
        self.conditions
            .sort_by_key(|condition| (condition.section, condition.node));
        self.step_descriptions
            .sort_by_key(StepDescription::sort_key);
        let mut parents = vec![None; self.sections.len()];
        for (section, node) in self.nodes() {
            let bodies = self.composite_of(section, node).map(Composite::sections);
            for body in bodies.unwrap_or_default() {
                if let Some(parent) = parents.get_mut(body.0 as usize) {
                    *parent = Some((section, node));
                }
            }
        }

        for (section, parent) in self.sections.iter_mut().zip(parents) {
            section.parent = parent;
        }
        self
    }

    /// Returns the path of a node. `indices` holds the number of the frame in each enclosing
    /// composite, outermost first. Where one is missing, a numbered frame is written `*`, which
    /// means every item.
    pub fn path(&self, section: SectionNo, node: NodeNo, indices: &[u32]) -> String {
        let mut ancestors = Vec::new();
        let mut current = section;
        while let Some((parent, parent_node)) = self.section(current).parent() {
            ancestors.push((parent, parent_node, current));
            current = parent;
        }

        let mut path = String::new();
        for (depth, (parent, parent_node, body)) in ancestors.iter().rev().enumerate() {
            path.push_str(self.section(*parent).name(*parent_node));
            path.push('.');
            path.push_str(&self.frame_key(*parent, *parent_node, *body, indices.get(depth)));
            path.push('.');
        }
        path.push_str(self.section(section).name(node));
        path
    }

    /// The key of the frame in which the composite at `node` runs the section `body`.
    fn frame_key(
        &self,
        parent: SectionNo,
        node: NodeNo,
        body: SectionNo,
        index: Option<&u32>,
    ) -> Cow<'_, str> {
        let Some(composite) = self.composite_of(parent, node) else {
            unreachable!("only a composite runs a section")
        };
        match index {
            Some(index) => composite.frame_key(*index, body),
            None => {
                let mut branches = composite.branches().iter();
                let position = branches.position(|branch| branch.body == body);
                composite.wildcard_key(position.unwrap_or_default() as u32, body)
            }
        }
    }
}

/// Whether the dot path `path` is `ancestor` or below it.
pub fn is_inside(path: &str, ancestor: &str) -> bool {
    path.strip_prefix(ancestor)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// One component of a path: a node, and the frame of it in which the path continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PathComponent {
    pub section: SectionNo,
    pub node: NodeNo,
    /// 0 for the last component of a path that ends at a node.
    pub frame: u32,
}

impl Graph {
    /// Resolves a dot path, outermost component first; None if the graph has no such step.
    pub fn resolve_path(&self, path: &str) -> Option<Vec<PathComponent>> {
        let mut section = SectionNo(0);
        let mut components = Vec::new();
        let mut parts = path.split('.').peekable();
        while let Some(name) = parts.next() {
            let node = self.section(section).find(name)?;
            let Some(key) = parts.next() else {
                components.push(PathComponent {
                    section,
                    node,
                    frame: 0,
                });
                return Some(components);
            };

            let composite = self.composite_of(section, node)?;
            let (frame, body) = self.find_frame(composite, key, parts.peek().copied())?;
            components.push(PathComponent {
                section,
                node,
                frame,
            });
            section = body;
        }
        // The path ends at a frame, such as `each.3`, which is not a step.
        None
    }

    /// The number and the section of the frame with this key. `step` is the next name in the path.
    ///
    /// All generated sections of a composite share one key. Among them, this chooses the newest
    /// that contains `step`, or else the newest of all.
    fn find_frame(
        &self,
        composite: &Composite,
        key: &str,
        step: Option<&str>,
    ) -> Option<(u32, SectionNo)> {
        let frames = composite.frames_with_key(key);
        if frames.len() > 1
            && let Some(step) = step
        {
            let newest_with_step = frames
                .iter()
                .rfind(|(_, body)| self.section(*body).find(step).is_some());
            if let Some(frame) = newest_with_step {
                return Some(*frame);
            }
        }
        frames.last().copied()
    }

    /// Whether a run can ever have a step, a frame or a rank at `path`.
    pub fn may_contain(&self, path: &str) -> bool {
        let mut section = self.section(SectionNo(0));
        let mut parts = path.split('.').peekable();
        while let Some(name) = parts.next() {
            let Some(node) = section.find(name) else {
                return false;
            };
            let Some(key) = parts.next() else { break };
            if let NodeKind::Task(task) = section.kind(node)
                && let Some(nodes) = self.task(task).placement.nodes
            {
                return key.parse().is_ok_and(|rank: u32| rank < nodes) && parts.next().is_none();
            }
            let NodeKind::Composite(composite) = section.kind(node) else {
                return false;
            };

            let composite = self.composite(composite);
            // Whatever has been generated so far, a later section can have steps of any name.
            if composite.is_dynamic() {
                return true;
            }
            match self.find_frame(composite, key, parts.peek().copied()) {
                Some((_, body)) => section = self.section(body),
                None => return false,
            }
        }
        true
    }

    /// All tasks with their paths, in which `*` stands for every item.
    pub fn steps(&self) -> impl Iterator<Item = (String, &Task)> {
        self.nodes().filter_map(|(section, node)| {
            let task = self.task_of(section, node)?;
            Some((self.path(section, node, &[]), task))
        })
    }

    /// Whether the step at `later_path` can only start when the one at `earlier_path` has ended. A
    /// `*` stands for the same item in both.
    pub fn precedes(&self, earlier_path: &str, later_path: &str) -> bool {
        let resolve = |path: &str| self.resolve_path(&path.replace(".*.", ".0."));
        let (Some(earlier_components), Some(later_components)) =
            (resolve(earlier_path), resolve(later_path))
        else {
            return false;
        };
        // The order is decided where the paths part. If they never do, one contains the other.
        let fork = earlier_components
            .iter()
            .zip(&later_components)
            .find(|(earlier, later)| earlier != later);
        let Some((earlier, later)) = fork else {
            return false;
        };

        if earlier.node != later.node {
            return self.node_precedes(earlier.section, earlier.node, later.node);
        }

        // Two frames of one composite.
        match self.composite_at(earlier) {
            Some(composite) if composite.is_loop() => earlier.frame < later.frame,
            // Items are independent of each other, but all of them precede the reducer.
            Some(composite) if composite.is_map() => {
                earlier.frame != REDUCER_FRAME && later.frame == REDUCER_FRAME
            }
            _ => false,
        }
    }

    /// Like [`Self::precedes`], for two nodes of one frame.
    pub fn node_precedes(&self, section: SectionNo, earlier: NodeNo, later: NodeNo) -> bool {
        // A finalizer can wait without any edge.
        let waits_as_finalizer =
            self.ends_section(section, later) && !self.ends_section(section, earlier);
        waits_as_finalizer || self.leads_to(section, earlier, later)
    }

    /// The frame of the composite at `path` that contains the step at `inner`, if any.
    pub fn frame_in(&self, path: &str, inner: &str) -> Option<u32> {
        if inner == path || !is_inside(inner, path) {
            return None;
        }
        let depth = self.resolve_path(path)?.len();
        let components = self.resolve_path(inner)?;
        Some(components[depth - 1].frame)
    }

    /// The task of the step at a dot path.
    pub fn task_at(&self, path: &str) -> Option<&Task> {
        let last = self.resolve_path(path)?.pop()?;
        self.task_of(last.section, last.node)
    }

    /// The composites that contain the step at a dot path, outermost first.
    pub fn composites_around(&self, path: &str) -> Vec<&Composite> {
        let mut components = self.resolve_path(path).unwrap_or_default();
        components.pop();
        components
            .iter()
            .filter_map(|component| self.composite_at(component))
            .collect()
    }

    pub(super) fn composite_at(&self, component: &PathComponent) -> Option<&Composite> {
        self.composite_of(component.section, component.node)
    }

    /// A key that sorts a step after those that precede it, and a composite after its steps.
    ///
    /// The key has two numbers for each component of the path: the rank of its node, and its frame.
    /// The last component has no frame, and gets a number above all frames instead.
    pub fn causal_position(&self, path: &str) -> Vec<u64> {
        const NODE_ITSELF: u64 = u64::MAX;
        // The graph may lack a generated step, whose path then resolves only to its composite.
        const UNKNOWN_STEP_INSIDE: u64 = NODE_ITSELF - 1;

        let Some((prefix, components)) = self.resolve_longest_prefix(path) else {
            return Vec::new();
        };

        let mut position = Vec::with_capacity(2 * components.len());
        for component in &components {
            let rank = self.section(component.section).rank(component.node);
            position.extend([u64::from(rank), u64::from(component.frame)]);
        }
        if let Some(last_frame) = position.last_mut() {
            *last_frame = if prefix == path {
                NODE_ITSELF
            } else {
                UNKNOWN_STEP_INSIDE
            };
        }
        position
    }

    /// The longest prefix of a dot path that names a node of the graph, with its components.
    fn resolve_longest_prefix<'p>(&self, path: &'p str) -> Option<(&'p str, Vec<PathComponent>)> {
        let mut prefix = path;
        loop {
            if let Some(components) = self.resolve_path(prefix) {
                return Some((prefix, components));
            }
            prefix = &prefix[..prefix.rfind('.')?];
        }
    }

    /// Whether there is a map at `path`.
    pub fn is_map(&self, path: &str) -> bool {
        let components = self.resolve_path(path).unwrap_or_default();
        components
            .last()
            .and_then(|last| self.composite_at(last))
            .is_some_and(Composite::is_map)
    }

    /// Whether the step at `path` is a finalizer, or inside one.
    pub fn is_in_finalizer(&self, path: &str) -> bool {
        let components = self.resolve_path(path).unwrap_or_default();
        components
            .iter()
            .any(|component| self.is_finalizer(component.section, component.node))
    }

    fn leads_to(&self, section: SectionNo, from: NodeNo, to: NodeNo) -> bool {
        let section = self.section(section);
        let mut seen = vec![false; section.len() as usize];
        let mut stack = vec![from];
        while let Some(node) = stack.pop() {
            for target in section.edges(node).targets {
                if *target == to {
                    return true;
                }
                if !seen[target.0 as usize] {
                    seen[target.0 as usize] = true;
                    stack.push(*target);
                }
            }
        }
        false
    }
}
