//! Merging one graph into another: a nested file, or a generated section.

use super::{Composite, CompositeMode, Condition, Graph, NodeKind, Task, WrittenSection, share};
use crate::ids::{ApprovalNo, CompositeNo, Digest, NodeNo, SectionNo, TaskNo};
use crate::limits::{GENERATED_SECTIONS_MAX, PIPELINE_DEPTH_MAX};

impl Graph {
    /// Merges in all tables of `other` except its parameters, and returns the new number of its
    /// root. `place` interns each task.
    pub fn graft(
        &mut self,
        other: Graph,
        mut place: impl FnMut(&mut Vec<Task>, Task) -> TaskNo,
    ) -> SectionNo {
        let first = SectionNo(self.sections.len() as u32);
        let composites = self.composites.len() as u32;
        let approvals = self.approvals.len() as u32;
        self.approvals.extend(other.approvals);
        let own = &mut self.tasks;
        let tasks: Vec<TaskNo> = other.tasks.into_iter().map(|task| place(own, task)).collect();
        let moved = |section: SectionNo| SectionNo(section.0 + first.0);
        for mut composite in other.composites {
            composite.each_section(|section| *section = moved(*section));
            self.composites.push(composite);
        }
        for mut section in other.sections {
            section.refer(|kind| match kind {
                NodeKind::Task(task) => NodeKind::Task(tasks[task.0 as usize]),
                NodeKind::Composite(at) => NodeKind::Composite(CompositeNo(at.0 + composites)),
                NodeKind::Approval(at) => NodeKind::Approval(ApprovalNo(at.0 + approvals)),
                other => other,
            });
            self.sections.push(section);
        }
        self.fail_fast.extend(other.fail_fast.into_iter().map(moved));
        self.conditions.extend(
            other
                .conditions
                .into_iter()
                .map(|condition| Condition { section: moved(condition.section), ..condition }),
        );
        first
    }

    /// Returns this graph extended by a generated section, which the composite at `node` runs when
    /// it sees the value `source`.
    pub fn grown(
        &self,
        (above, node): (SectionNo, NodeNo),
        source: Digest,
        section: Graph,
    ) -> Result<Graph, String> {
        let deepest = (0..).map(SectionNo).take(section.sections.len());
        let deepest = deepest.map(|number| section.depth(number)).max().unwrap_or_default();
        if self.depth(above) + 1 + deepest > PIPELINE_DEPTH_MAX {
            return Err(format!("steps lie in each other more than {PIPELINE_DEPTH_MAX} deep"));
        }
        let mut graph = self.clone();
        let body = graph.graft(section, |tasks, task| {
            tasks.push(task);
            TaskNo(tasks.len() as u32 - 1)
        });
        let NodeKind::Composite(composite) = self.section(above).kind(node) else {
            return Err("only a step of `type: section` runs a written section".to_owned());
        };
        match &mut graph.composites[composite.0 as usize].mode {
            CompositeMode::Written { sections, .. } if sections.len() < GENERATED_SECTIONS_MAX => {
                sections.push(WrittenSection { source, body });
            }
            _ => return Err(format!("a step runs at most {GENERATED_SECTIONS_MAX} sections")),
        }
        share(&mut graph.tasks);
        Ok(graph.finish())
    }

    /// Whether this is the graph `submitted` extended by generated sections.
    pub fn extends_graph(&self, submitted: &Graph) -> bool {
        let mut grown = submitted.clone();
        for (composite, own) in grown.composites.iter_mut().zip(&self.composites) {
            if let CompositeMode::Written { sections, .. } = &mut composite.mode
                && let CompositeMode::Written { sections: written, .. } = &own.mode
            {
                sections.clone_from(written);
            }
        }
        let is_new = |section: SectionNo| section.0 as usize >= submitted.sections.len();
        grown.tasks.extend(self.tasks.iter().skip(submitted.tasks.len()).cloned());
        grown.composites.extend(self.composites.iter().skip(submitted.composites.len()).cloned());
        grown.sections.extend(self.sections.iter().skip(submitted.sections.len()).cloned());
        grown.fail_fast.extend(self.fail_fast.iter().filter(|section| is_new(**section)));
        grown.conditions.extend(self.conditions.iter().filter(|it| is_new(it.section)).cloned());
        share(&mut grown.tasks);
        grown == *self
    }

    /// The number of enclosing sections.
    fn depth(&self, section: SectionNo) -> usize {
        let above = |section: &SectionNo| self.section(*section).parent().map(|(above, _)| above);
        std::iter::successors(Some(section), above).count() - 1
    }
}

impl Composite {
    fn each_section(&mut self, mut change: impl FnMut(&mut SectionNo)) {
        match &mut self.mode {
            CompositeMode::Map { body, reducer, .. } => {
                change(body);
                reducer.iter_mut().for_each(change);
            }
            CompositeMode::Nested { body, .. } | CompositeMode::Loop { body, .. } => change(body),
            CompositeMode::Written { sections, .. } => {
                sections.iter_mut().for_each(|section| change(&mut section.body));
            }
            CompositeMode::Parallel { branches, .. }
            | CompositeMode::Conditional { branches, .. } => {
                branches.iter_mut().for_each(|branch| change(&mut branch.body));
            }
        }
    }
}
