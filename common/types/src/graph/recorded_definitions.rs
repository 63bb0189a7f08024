//! Copies the sections that an earlier run has compiled for its calls into a newly compiled graph.
//!
//! For each task that a dynamic function calls, the run appends a section to its graph that defines
//! the call. A retry that compiles the pipeline again gets a graph without them, but it can keep
//! the result of a call only if the definition is there from the start.

use super::{Composite, CompositeMode, Graph, NodeKind, SectionRole, propagate_between_tasks};
use crate::collections::SortedMap;
use crate::ids::{CompositeNo, NodeNo, SectionNo, TaskNo, WaitNo};

impl Composite {
    /// Whether this composite holds the calls of a dynamic function that has made at least one.
    pub fn has_definitions(&self) -> bool {
        let CompositeMode::Dynamic { sections, .. } = &self.mode else {
            return false;
        };
        sections
            .iter()
            .any(|section| section.role == SectionRole::Definition)
    }

    /// The mode, reduced to the settings that affect how its sections are compiled.
    fn inherited_settings(&self) -> CompositeMode {
        let mut mode = self.mode.clone();
        if let CompositeMode::Dynamic {
            sections, defaults, ..
        } = &mut mode
        {
            sections.clear();
            // This list changes with any new step, and a call gets only its own arguments.
            defaults.values.python_values.clear();
        }
        mode
    }
}

impl Graph {
    /// Copies the definitions of each dynamic function from `recorded`, unless they would now be
    /// compiled with different settings. Returns whether anything was added.
    pub fn adopt_definitions(&mut self, recorded: &Graph) -> bool {
        if !recorded.composites.iter().any(Composite::has_definitions) {
            return false;
        }
        let section_count = self.sections.len();
        for number in (0..section_count as u32).map(SectionNo) {
            for node in (0..self.section(number).len()).map(NodeNo) {
                self.adopt_definitions_at(recorded, number, node);
            }
        }

        let has_grown = self.sections.len() > section_count;
        if has_grown {
            propagate_between_tasks(&mut self.tasks);
        }
        has_grown
    }

    fn adopt_definitions_at(&mut self, recorded: &Graph, parent: SectionNo, node: NodeNo) {
        let Some(CompositeMode::Dynamic { sections, .. }) =
            self.counterpart(recorded, parent, node)
        else {
            return;
        };
        for section in sections {
            let mut copy = Graph::default();
            copy.copy_section(recorded, section.body);
            // An error is harmless: the retry then finds the section missing, and repeats the calls.
            let _ = self.add_dynamic_section(
                (parent, node),
                section.source_digest,
                section.role,
                copy.finish(),
            );
        }
    }

    /// The composite of `recorded` at the same path as `node`, if its definitions can be copied.
    fn counterpart<'r>(
        &self,
        recorded: &'r Graph,
        section: SectionNo,
        node: NodeNo,
    ) -> Option<&'r CompositeMode> {
        let own = self.composite_of(section, node)?;
        if !own.has_calls() || !own.sections().is_empty() {
            return None;
        }

        // All items of a map share their sections, so the path through item 0 finds them.
        let path = self.path(section, node, &[]).replace(".*.", ".0.");
        let step = recorded.resolve_path(&path)?.pop()?;
        let other = recorded.composite_at(&step)?;
        let is_same = other.inherited_settings() == own.inherited_settings();
        (is_same && other.has_definitions()).then_some(&other.mode)
    }

    /// Appends a section of `source` with everything in it, and returns its new number.
    fn copy_section(&mut self, source: &Graph, original: SectionNo) -> SectionNo {
        let number = SectionNo(self.sections.len() as u32);
        let mut section = source.section(original).clone();
        // The section takes its number before those that are nested in it.
        self.sections.push(section.clone());
        if source.fail_fast.contains(&original) {
            self.fail_fast.push(number);
        }
        for condition in source
            .conditions
            .iter()
            .filter(|condition| condition.section == original)
        {
            let mut condition = condition.clone();
            condition.section = number;
            self.conditions.push(condition);
        }
        for description in source
            .step_descriptions
            .iter()
            .filter(|description| description.section == original)
        {
            let mut description = description.clone();
            description.section = number;
            self.step_descriptions.push(description);
        }

        // Nodes that share a task must still share it, or the copy could be far larger.
        let mut tasks = SortedMap::new();
        section.map_kinds(|kind| match kind {
            NodeKind::Task(task) => *tasks
                .entry(task)
                .or_insert_with(|| self.copy_node(source, kind)),
            _ => self.copy_node(source, kind),
        });
        self.sections[number.0 as usize] = section;
        number
    }

    /// Copies the task, wait or composite to which a node refers, and returns the new reference.
    fn copy_node(&mut self, source: &Graph, kind: NodeKind) -> NodeKind {
        match kind {
            NodeKind::Task(task) => {
                self.tasks.push(source.task(task).clone());
                NodeKind::Task(TaskNo(self.tasks.len() as u32 - 1))
            }
            NodeKind::Wait(wait) => {
                self.waits.push(source.wait(wait).clone());
                NodeKind::Wait(WaitNo(self.waits.len() as u32 - 1))
            }
            NodeKind::Composite(composite) => {
                let mut copy = source.composite(composite).clone();
                copy.for_each_section_mut(|body| *body = self.copy_section(source, *body));
                self.composites.push(copy);
                NodeKind::Composite(CompositeNo(self.composites.len() as u32 - 1))
            }
            NodeKind::Stub | NodeKind::Success | NodeKind::Fail => kind,
        }
    }

    /// For a step that runs inside a call, the dot path of the dynamic function that made the call.
    /// If calls are nested, the innermost one counts.
    pub fn caller_of(&self, path: &str) -> Option<String> {
        let components = self.resolve_path(path)?;
        // Names of steps alternate with keys of frames, as in `tune_steps.3.fit`, so each component
        // has two parts.
        let parts: Vec<&str> = path.split('.').collect();
        for (depth, outer) in components.iter().enumerate().rev().skip(1) {
            // A section that was generated as a whole has a name instead of a number.
            let is_numbered = parts[2 * depth + 1].parse::<u32>().is_ok();
            let has_calls = self.composite_at(outer).is_some_and(Composite::has_calls);
            if is_numbered
                && has_calls
                && let Some(function) = self.function_of(outer.section, outer.node)
            {
                let mut caller = parts[..2 * depth].to_vec();
                caller.push(self.section(outer.section).name(function));
                return Some(caller.join("."));
            }
        }
        None
    }
}
