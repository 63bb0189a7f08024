//! Finds the two nodes that make up a dynamic function in a graph.
//!
//! A dynamic function is a Python step that calls tasks while it runs, and can wait for their
//! results. It compiles to a task, followed by a composite with `calls: true` in which the called
//! tasks run.
//!
//! The composite starts while the function is still running, so nothing but the function may decide
//! whether it runs. The compiler refuses any other shape. If a client submits such a graph anyway,
//! the function cannot make calls.

use super::{EdgeKind, Graph, NodeKind};
use crate::ids::{NodeNo, SectionNo};

impl Graph {
    /// The node in which the calls of the step `owner` run, if it can make any.
    pub fn calls_section(&self, number: SectionNo, owner: NodeNo) -> Option<NodeNo> {
        let section = self.section(number);
        let returns = &self.task_of(number, owner)?.returns;
        for (edge, node) in section.edges(owner).iter() {
            if let Some(composite) = self.composite_of(number, node)
                && let Some(parameter) = composite.calls_parameter()
                && returns.iter().any(|output| output.name == parameter)
            {
                let depends_only_on_owner = matches!(edge, EdgeKind::Next | EdgeKind::Needs)
                    && section.incoming(node) == 1
                    && self.condition(number, node).is_none();
                let has_arguments = !composite.frame_names().is_empty();
                if depends_only_on_owner && !has_arguments && !self.is_finalizer(number, owner) {
                    return Some(node);
                }
            }
        }
        None
    }

    /// Whether every step in a section may run twice, including those generated so far.
    pub fn is_idempotent(&self, body: SectionNo) -> bool {
        let mut pending = vec![body];
        while let Some(number) = pending.pop() {
            let section = self.section(number);
            for node in section.nodes() {
                let kind = section.kind(node);
                if self.runs_once(kind) {
                    return false;
                }
                if let NodeKind::Composite(composite) = kind {
                    pending.extend(self.composite(composite).sections());
                }
            }
        }
        true
    }

    /// The inverse of [`Self::calls_section`]. It searches the whole section.
    pub fn function_of(&self, section: SectionNo, node: NodeNo) -> Option<NodeNo> {
        self.section(section)
            .nodes()
            .find(|owner| self.calls_section(section, *owner) == Some(node))
    }
}
