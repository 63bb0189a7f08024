//! Dot paths, which address the steps and frames of a graph: `map.3.step`.
//!
//! Names of nodes alternate with keys of *frames*, the instances of a composite's body:
//! `each.3.fit` is the step `fit` in item 3 of the map `each`. Users see `each[3].fit`; see
//! [`crate::step_path`].

use std::borrow::Cow;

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
        for (number, section) in (0..).map(SectionNo).zip(&self.sections) {
            for node in section.nodes() {
                let NodeKind::Composite(composite) = section.kind(node) else {
                    continue;
                };
                for body in self.composite(composite).sections() {
                    if let Some(parent) = parents.get_mut(body.0 as usize) {
                        *parent = Some((number, node));
                    }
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
        while let Some((parent, composite)) = self.section(current).parent() {
            ancestors.push((parent, composite, current));
            current = parent;
        }

        let mut path = String::new();
        for (depth, (parent, composite, body)) in ancestors.iter().rev().enumerate() {
            path.push_str(self.section(*parent).name(*composite));
            path.push('.');
            path.push_str(&self.frame_key(*parent, *composite, *body, indices.get(depth)));
            path.push('.');
        }
        path.push_str(self.section(section).name(node));
        path
    }

    fn frame_key(
        &self,
        parent: SectionNo,
        node: NodeNo,
        body: SectionNo,
        index: Option<&u32>,
    ) -> Cow<'_, str> {
        let NodeKind::Composite(composite) = self.section(parent).kind(node) else {
            unreachable!("only a composite runs a section")
        };
        let composite = self.composite(composite);
        match index {
            Some(index) => composite.frame_key(*index, body),
            None if composite.is_numbered() && composite.reducer() != Some(body) => "*".into(),
            None => {
                let position = composite
                    .sections()
                    .iter()
                    .position(|section| *section == body);
                composite.frame_key(position.unwrap_or_default() as u32, body)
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

            let NodeKind::Composite(composite) = self.section(section).kind(node) else {
                return None;
            };
            let (frame, body) =
                self.find_frame(self.composite(composite), key, parts.peek().copied())?;
            components.push(PathComponent {
                section,
                node,
                frame,
            });
            section = body;
        }
        None
    }

    /// The frame with this key. Generated sections share one key; the newest of those that have
    /// the step counts.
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

    /// Whether a run can ever have a step or a frame at `path`.
    pub fn may_contain(&self, path: &str) -> bool {
        let mut section = self.section(SectionNo(0));
        let mut parts = path.split('.').peekable();
        while let Some(name) = parts.next() {
            let Some(node) = section.find(name) else {
                return false;
            };
            let Some(key) = parts.next() else { break };
            let NodeKind::Composite(composite) = section.kind(node) else {
                return false;
            };

            let composite = self.composite(composite);
            match self.find_frame(composite, key, parts.peek().copied()) {
                Some((_, body)) => section = self.section(body),
                // Steps that are not generated yet can have any name.
                None => return composite.is_dynamic(),
            }
        }
        true
    }

    /// All tasks with their paths, in which `*` stands for every item.
    pub fn steps(&self) -> impl Iterator<Item = (String, &Task)> {
        (0..)
            .map(SectionNo)
            .zip(&self.sections)
            .flat_map(move |(number, section)| {
                section
                    .nodes()
                    .filter_map(move |node| match section.kind(node) {
                        NodeKind::Task(task) => {
                            Some((self.path(number, node, &[]), self.task(task)))
                        }
                        _ => None,
                    })
            })
    }

    /// Whether the step at `other` can only start when the one at `path` has ended. A `*` stands
    /// for the same item in both.
    pub fn precedes(&self, path: &str, other: &str) -> bool {
        let resolve = |path: &str| self.resolve_path(&path.replace(".*.", ".0."));
        let (Some(components), Some(other)) = (resolve(path), resolve(other)) else {
            return false;
        };
        // The order is decided where the paths part. If they never do, one contains the other.
        let fork = components
            .iter()
            .zip(&other)
            .find(|(this, other)| this != other);
        let Some((this, other)) = fork else {
            return false;
        };

        // Two nodes of one frame are ordered by edges, but a finalizer can wait without any.
        if this.node != other.node {
            let waits_as_finalizer = self.ends_section(other.section, other.node)
                && !self.ends_section(this.section, this.node);
            return waits_as_finalizer || self.leads_to(this, other.node);
        }

        // Two frames of one composite.
        match self.composite_at(this) {
            Some(composite) if composite.is_loop() => this.frame < other.frame,
            // All items precede the reducer, whose frame has the highest number.
            Some(composite) if composite.is_map() => {
                this.frame != u32::MAX && other.frame == u32::MAX
            }
            _ => false,
        }
    }

    /// The frame of the composite at `path` that contains the step at `inner`, if any.
    pub fn frame_in(&self, path: &str, inner: &str) -> Option<u32> {
        inner.strip_prefix(path)?.strip_prefix('.')?;
        let depth = self.resolve_path(path)?.len();
        let components = self.resolve_path(inner)?;
        Some(components[depth - 1].frame)
    }

    /// The task of the step at a dot path.
    pub fn task_at(&self, path: &str) -> Option<&Task> {
        let last = self.resolve_path(path)?.pop()?;
        match self.section(last.section).kind(last.node) {
            NodeKind::Task(task) => Some(self.task(task)),
            _ => None,
        }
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

    fn composite_at(&self, component: &PathComponent) -> Option<&Composite> {
        match self.section(component.section).kind(component.node) {
            NodeKind::Composite(composite) => Some(self.composite(composite)),
            _ => None,
        }
    }

    /// A key that sorts a step after those that precede it, and a composite after its steps.
    pub fn causal_position(&self, path: &str) -> Vec<u64> {
        // A generated step may resolve only as far as its composite.
        let mut ends = [path.len()]
            .into_iter()
            .chain(path.rmatch_indices('.').map(|(end, _)| end));
        let resolved = ends.find_map(|end| Some((end, self.resolve_path(&path[..end])?)));
        let Some((end, components)) = resolved else {
            return Vec::new();
        };

        let numbers = components.iter().flat_map(|component| {
            [
                self.section(component.section).rank(component.node),
                component.frame,
            ]
        });
        let mut position: Vec<u64> = numbers.map(u64::from).collect();

        // In place of its last frame, a composite gets the highest number, and a generated step
        // inside it the next lower one.
        let is_generated = end < path.len();
        position.pop();
        position.push(if is_generated { u64::MAX - 1 } else { u64::MAX });
        position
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

    fn leads_to(&self, from: &PathComponent, to: NodeNo) -> bool {
        let section = self.section(from.section);
        let mut seen = vec![false; section.len() as usize];
        let mut stack = vec![from.node];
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
