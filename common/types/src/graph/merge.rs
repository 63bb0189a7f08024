//! Merging one graph into another: a nested file, or a dynamic section.
//!
//! The parts of a graph refer to each other by table index. Merging appends the other graph's rows
//! and shifts their indices, so all existing indices stay valid. That lets a running graph take a
//! section that a step has generated.

use thiserror::Error;

use super::{
    Composite, CompositeMode, DynamicSection, Graph, NodeKind, SectionRole, Task,
    propagate_between_tasks,
};
use crate::ids::{CompositeNo, Digest, NodeNo, SectionNo, TaskNo, WaitNo};
use crate::limits::{DYNAMIC_SECTIONS_MAX, PIPELINE_DEPTH_MAX};

/// Why a graph cannot take a dynamic section.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum DynamicSectionError {
    #[error(
        "steps are nested more than {PIPELINE_DEPTH_MAX} levels deep; replace the recursion with a \
         loop"
    )]
    TooDeep,
    #[error("only a step of `type: section` can run a generated section")]
    NotASectionStep,
    #[error(
        "a step can run at most {DYNAMIC_SECTIONS_MAX} different generated sections; pass the \
         values that differ under `with`"
    )]
    TooManySections,
}

impl Graph {
    /// Merges in all tables of `other` except its parameters, and returns the new number of its
    /// root. The parents of its sections are not renumbered.
    ///
    /// `intern` adds a task to this graph's table, or finds an equal one there, and returns its
    /// number.
    pub fn graft(
        &mut self,
        other: Graph,
        mut intern: impl FnMut(&mut Vec<Task>, Task) -> TaskNo,
    ) -> SectionNo {
        // The current lengths of the tables are the offsets for the indices of `other`.
        let section_offset = self.sections.len() as u32;
        let composite_offset = self.composites.len() as u32;
        let wait_offset = self.waits.len() as u32;
        self.waits.extend(other.waits);
        // Tasks may be deduplicated, so they need a table of new numbers instead of an offset.
        let own_tasks = &mut self.tasks;
        let task_numbers: Vec<TaskNo> = other
            .tasks
            .into_iter()
            .map(|task| intern(own_tasks, task))
            .collect();
        let renumber = |section: SectionNo| SectionNo(section.0 + section_offset);
        for mut composite in other.composites {
            composite.for_each_section_mut(|section| *section = renumber(*section));
            self.composites.push(composite);
        }

        for mut section in other.sections {
            section.map_kinds(|kind| match kind {
                NodeKind::Task(task) => NodeKind::Task(task_numbers[task.0 as usize]),
                NodeKind::Composite(number) => {
                    NodeKind::Composite(CompositeNo(number.0 + composite_offset))
                }
                NodeKind::Wait(number) => NodeKind::Wait(WaitNo(number.0 + wait_offset)),
                NodeKind::Stub | NodeKind::Success | NodeKind::Fail => kind,
            });
            self.sections.push(section);
        }

        self.fail_fast
            .extend(other.fail_fast.into_iter().map(renumber));
        for mut condition in other.conditions {
            condition.section = renumber(condition.section);
            self.conditions.push(condition);
        }
        for mut description in other.step_descriptions {
            description.section = renumber(description.section);
            self.step_descriptions.push(description);
        }
        SectionNo(section_offset)
    }

    /// Appends a dynamic section, which the composite at `node` runs when its parameter has the
    /// value with the hash `source_digest`. After an error, the graph is unchanged.
    ///
    /// Existing tasks are not visited, so that the cost depends only on the size of `generated`.
    /// The caller must therefore tell old and new tasks to mask each other's secrets.
    pub fn add_dynamic_section(
        &mut self,
        (parent, node): (SectionNo, NodeNo),
        source_digest: Digest,
        role: SectionRole,
        mut generated: Graph,
    ) -> Result<(), DynamicSectionError> {
        let deepest = (0..generated.sections.len() as u32)
            .map(|number| generated.depth(SectionNo(number)))
            .max()
            .unwrap_or_default();
        if self.depth(parent) + 1 + deepest > PIPELINE_DEPTH_MAX {
            return Err(DynamicSectionError::TooDeep);
        }

        let body = SectionNo(self.sections.len() as u32);
        let mode = match self.section(parent).kind(node) {
            NodeKind::Composite(composite) => Some(&mut self.composites[composite.0 as usize].mode),
            _ => None,
        };
        let Some(CompositeMode::Dynamic { sections, .. }) = mode else {
            return Err(DynamicSectionError::NotASectionStep);
        };

        if sections.len() >= DYNAMIC_SECTIONS_MAX {
            return Err(DynamicSectionError::TooManySections);
        }

        sections.push(DynamicSection {
            source_digest,
            body,
            role,
        });
        // `graft` does not renumber parents. The new root, which has none, goes below `node`.
        for section in &mut generated.sections {
            section.parent = match section.parent {
                Some((outer, outer_node)) => Some((SectionNo(body.0 + outer.0), outer_node)),
                None => Some((parent, node)),
            };
        }

        self.graft(generated, |tasks, task| {
            tasks.push(task);
            TaskNo(tasks.len() as u32 - 1)
        });
        Ok(())
    }

    /// Whether this is the graph `submitted` extended by dynamic sections.
    pub fn extends_graph(&self, submitted: &Graph) -> bool {
        // Give a copy of `submitted` everything that dynamic sections may have added to this graph.
        // If the two graphs still differ then, they differ in something else.
        let mut extended = submitted.clone();
        for (composite, current) in extended.composites.iter_mut().zip(&self.composites) {
            if let CompositeMode::Dynamic { sections, .. } = &mut composite.mode
                && let CompositeMode::Dynamic {
                    sections: dynamic, ..
                } = &current.mode
            {
                sections.clone_from(dynamic);
            }
        }

        append_later_rows(&mut extended.tasks, &self.tasks);
        append_later_rows(&mut extended.composites, &self.composites);
        append_later_rows(&mut extended.sections, &self.sections);
        append_later_rows(&mut extended.waits, &self.waits);

        let is_new = |section: SectionNo| section.0 as usize >= submitted.sections.len();
        extended
            .fail_fast
            .extend(self.fail_fast.iter().filter(|section| is_new(**section)));
        extended.conditions.extend(
            self.conditions
                .iter()
                .filter(|condition| is_new(condition.section))
                .cloned(),
        );
        let descriptions = self
            .step_descriptions
            .iter()
            .filter(|description| is_new(description.section));
        extended.step_descriptions.extend(descriptions.cloned());
        // The original tasks also mask the secrets that generated tasks declare.
        propagate_between_tasks(&mut extended.tasks);
        extended == *self
    }

    /// The number of enclosing sections.
    fn depth(&self, mut section: SectionNo) -> usize {
        let mut depth = 0;
        while let Some((parent, _)) = self.section(section).parent() {
            section = parent;
            depth += 1;
        }
        depth
    }
}

/// Appends the rows of `longer` that lie beyond the end of `table`.
fn append_later_rows<T: Clone>(table: &mut Vec<T>, longer: &[T]) {
    table.extend(longer.iter().skip(table.len()).cloned());
}

impl Composite {
    pub fn for_each_section_mut(&mut self, mut change: impl FnMut(&mut SectionNo)) {
        match &mut self.mode {
            CompositeMode::Map { body, reducer, .. } => {
                change(body);
                if let Some(reducer) = reducer {
                    change(reducer);
                }
            }
            CompositeMode::Nested { body, .. } | CompositeMode::Loop { body, .. } => change(body),
            CompositeMode::Dynamic { sections, .. } => {
                for section in sections.iter_mut() {
                    change(&mut section.body);
                }
            }
            CompositeMode::Parallel { branches, .. }
            | CompositeMode::Conditional { branches, .. } => {
                for branch in branches.iter_mut() {
                    change(&mut branch.body);
                }
            }
        }
    }
}
