//! Compares the definitions of two pipelines, for the diffs of runs and of deployed versions.
//!
//! A small graph can have a huge description: its steps share tasks, and the prefixes of their
//! paths. So both graphs are walked together, and only the differences are kept. Arrays of two hold
//! one element for each pipeline.

use std::collections::HashSet;
use std::ops::ControlFlow;

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::{EdgeKind, FieldEffect, Graph, NodeKind, encode_task};
use dagmar_types::ids::{Digest, NodeNo, SectionNo, TaskNo};
use dagmar_types::step_path::{format_step_path, wildcard_path};

use super::pipeline_description::{
    KIND_KEY, ORDER_KEY, StepAttributes, describe_section, describe_step, describe_task,
    with_constants,
};

/// The comparison stops when the changes have reached this size.
const CHANGES_BYTES_MAX: usize = 8 << 20;
/// It also stops when it has described this much of differing steps, which limits its time.
const DESCRIBED_BYTES_MAX: usize = 256 << 20;
/// A change without its texts.
const CHANGE_BYTES: usize = 256;
/// The key of the change that stands for all steps that were not compared.
const REST_KEY: &str = "further steps";

/// A key of a step's definition that differs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DefinitionChange {
    /// The path of the step, with `*` for items and iterations; empty for the pipeline itself.
    pub step: String,
    /// Such as `command`. None if only one pipeline has the step.
    pub key: Option<String>,
    pub effect: FieldEffect,
    pub values: [Option<String>; 2],
}

impl DefinitionChange {
    /// `command of load`
    pub fn subject(&self) -> String {
        let step = format_step_path(&self.step);
        match &self.key {
            None => format!("step {step}"),
            Some(key) if step.is_empty() => key.clone(),
            Some(key) => format!("{key} of {step}"),
        }
    }

    /// Whether this is a change of the step at `path`, of a composite around it or of the pipeline.
    pub fn applies_to(&self, path: &str) -> bool {
        if self.step.is_empty() {
            return true;
        }

        // A number in `path` is an index or the name of a branch, so try each part both ways.
        let wildcards = wildcard_path(path);
        let mut parts = path.split('.').zip(wildcards.split('.'));
        self.step.split('.').all(|own| {
            parts
                .next()
                .is_some_and(|(part, wildcard)| own == part || own == wildcard)
        })
    }

    /// Whether the order of steps has changed. It decides which of two outputs with one name wins.
    pub fn is_order(&self) -> bool {
        self.key.as_deref() == Some(ORDER_KEY)
    }

    /// Whether this stands for the steps that were not compared, because too many others differ.
    pub fn is_rest(&self) -> bool {
        self.key.as_deref() == Some(REST_KEY)
    }

    fn footprint(&self) -> usize {
        let texts = self.values.iter().chain([&self.key]).flatten();
        CHANGE_BYTES + self.step.len() + texts.map(String::len).sum::<usize>()
    }

    /// Whether the key only says how a step is scheduled, and when it is stopped or repeated.
    pub fn is_policy(&self) -> bool {
        self.effect.is_operational()
    }
}

/// The keys whose values differ, sorted by step. If there are too many, one change of the pipeline
/// itself stands for the rest.
pub fn compare_definitions(graphs: [&Graph; 2]) -> Vec<DefinitionChange> {
    let mut comparison = Comparison {
        graphs,
        task_digests: graphs.map(task_digests),
        changes: Vec::new(),
        changes_bytes: 0,
        described_bytes: 0,
    };
    let roots = [vec![SectionNo(0)], vec![SectionNo(0)]];
    let progress = comparison.compare_sections("", &roots);

    let mut changes = comparison.changes;
    if progress.is_break() {
        changes.push(DefinitionChange {
            step: String::new(),
            key: Some(REST_KEY.to_owned()),
            effect: FieldEffect::Computation,
            values: [None, Some("too many differences to compare".to_owned())],
        });
    }
    changes.sort_by(|left, right| left.step.cmp(&right.step));
    changes
}

fn task_digests(graph: &Graph) -> Vec<Digest> {
    let encoded = graph.tasks.iter().map(encode_task);
    encoded.map(|task| Digest::of(&task)).collect()
}

struct Comparison<'g> {
    graphs: [&'g Graph; 2],
    /// By the number of the task. They spare us from describing a task that has not changed.
    task_digests: [Vec<Digest>; 2],
    changes: Vec<DefinitionChange>,
    changes_bytes: usize,
    described_bytes: usize,
}

struct Step {
    section: SectionNo,
    node: NodeNo,
    kind: NodeKind,
    incoming: Vec<(EdgeKind, NodeNo)>,
}

impl Comparison<'_> {
    /// Compares the sections at `path`, such as `each.*`, and all that is nested in them.
    ///
    /// A pipeline can have none there, or several if they were generated. Of steps with the same
    /// name, the first one counts.
    fn compare_sections(&mut self, path: &str, sections: &[Vec<SectionNo>; 2]) -> ControlFlow<()> {
        let graphs = self.graphs;
        let attributes = [0, 1].map(|side| {
            let section = sections[side].first()?;
            Some(describe_section(graphs[side], *section))
        });
        if attributes[0] != attributes[1] {
            self.add_changes(path, attributes)?;
        }

        let steps = [0, 1].map(|side| steps_by_name(graphs[side], &sections[side]));
        for name in SortedSet::from_iter(steps[0].keys().chain(steps[1].keys())) {
            let namesakes = [0, 1].map(|side| steps[side].get(name).map_or(&[][..], Vec::as_slice));
            self.compare_steps(path, name, namesakes.map(<[Step]>::first))?;
            for (key, bodies) in &bodies_by_key(graphs, namesakes) {
                self.compare_sections(&format!("{}.{key}", join(path, name)), bodies)?;
            }
        }
        ControlFlow::Continue(())
    }

    fn compare_steps(
        &mut self,
        section_path: &str,
        name: &str,
        steps: [Option<&Step>; 2],
    ) -> ControlFlow<()> {
        let mut attributes = [0, 1].map(|side| {
            let step = steps[side]?;
            let graph = self.graphs[side];
            Some(describe_step(
                graph,
                step.section,
                step.node,
                &step.incoming,
            ))
        });
        let tasks = steps.map(|step| step?.task());
        let digests = [0, 1].map(|side| Some(self.task_digests[side][tasks[side]?.0 as usize]));
        if attributes[0] == attributes[1] && digests[0] == digests[1] {
            return ControlFlow::Continue(());
        }

        for side in [0, 1] {
            if let (Some(task), Some(attributes)) = (tasks[side], &mut attributes[side]) {
                describe_task(self.graphs[side].task(task), attributes);
            }
        }
        self.add_changes(&join(section_path, name), attributes)
    }

    fn add_changes(&mut self, path: &str, sides: [Option<StepAttributes>; 2]) -> ControlFlow<()> {
        if self.changes_bytes > CHANGES_BYTES_MAX || self.described_bytes > DESCRIBED_BYTES_MAX {
            return ControlFlow::Break(());
        }
        for (key, attribute) in sides.iter().flatten().flatten() {
            self.described_bytes += key.len() + attribute.text.len();
        }

        let changes = match sides {
            [Some(old), Some(new)] => changed_keys(path, &old, &new),
            added_or_removed => vec![DefinitionChange {
                step: path.to_owned(),
                key: None,
                effect: FieldEffect::Computation,
                values: added_or_removed.map(|side| step_summary(&side?)),
            }],
        };
        for mut change in changes {
            for (value, graph) in change.values.iter_mut().zip(self.graphs) {
                *value = value.take().map(|text| with_constants(graph, text));
            }
            self.changes_bytes += change.footprint();
            self.changes.push(change);
        }
        ControlFlow::Continue(())
    }
}

impl Step {
    fn task(&self) -> Option<TaskNo> {
        match self.kind {
            NodeKind::Task(task) => Some(task),
            _ => None,
        }
    }
}

fn join(section_path: &str, name: &str) -> String {
    if section_path.is_empty() {
        name.to_owned()
    } else {
        format!("{section_path}.{name}")
    }
}

fn steps_by_name<'g>(graph: &'g Graph, sections: &[SectionNo]) -> SortedMap<&'g str, Vec<Step>> {
    let mut steps: SortedMap<&str, Vec<Step>> = SortedMap::new();
    for number in sections {
        let section = graph.section(*number);
        let mut incoming = section.incoming_edges();

        for node in section.steps() {
            steps.entry(section.name(node)).or_default().push(Step {
                section: *number,
                node,
                kind: section.kind(node),
                incoming: std::mem::take(&mut incoming[node.0 as usize]),
            });
        }
    }
    steps
}

/// The sections that these steps run, by their part of a path.
fn bodies_by_key(
    graphs: [&Graph; 2],
    steps: [&[Step]; 2],
) -> SortedMap<String, [Vec<SectionNo>; 2]> {
    let mut bodies: SortedMap<String, [Vec<SectionNo>; 2]> = SortedMap::new();
    for side in [0, 1] {
        for step in steps[side] {
            let NodeKind::Composite(number) = step.kind else {
                continue;
            };
            let composite = graphs[side].composite(number);
            for (body, frame) in composite.sections().into_iter().zip(0..) {
                let key = composite.wildcard_key(frame, body).into_owned();
                bodies.entry(key).or_default()[side].push(body);
            }
        }
    }
    bodies
}

/// The changes of a step that both pipelines have.
fn changed_keys(step: &str, old: &StepAttributes, new: &StepAttributes) -> Vec<DefinitionChange> {
    let mut changes = Vec::new();
    for key in SortedSet::from_iter(old.keys().chain(new.keys())) {
        let before = old.get(key);
        let after = new.get(key);
        if before == after {
            continue;
        }

        let values = [before, after].map(|side| side.map(|attribute| attribute.text.clone()));
        if key == ORDER_KEY && !is_reordered(&values) {
            continue;
        }
        if let Some(latest) = after.or(before) {
            changes.push(DefinitionChange {
                step: step.to_owned(),
                key: Some(key.clone()),
                effect: latest.effect,
                values,
            });
        }
    }
    changes
}

/// What stands for a whole step that was added or removed: its command, or else its kind.
fn step_summary(attributes: &StepAttributes) -> Option<String> {
    let keys = ["command", "command_type", KIND_KEY];
    let attribute = keys.into_iter().find_map(|key| attributes.get(key))?;
    Some(attribute.text.clone())
}

/// Whether the same steps are in a different order. New steps are reported separately.
fn is_reordered(values: &[Option<String>; 2]) -> bool {
    let [Some(left), Some(right)] = values else {
        return false;
    };
    let in_left: HashSet<&str> = left.split(", ").collect();
    let in_right: HashSet<&str> = right.split(", ").collect();
    let shared_in_left = left.split(", ").filter(|name| in_right.contains(name));
    let shared_in_right = right.split(", ").filter(|name| in_left.contains(name));
    !shared_in_left.eq(shared_in_right)
}

#[cfg(test)]
mod tests {
    use dagmar_types::graph::{Function, SectionBuilder, Task, TaskCommand};

    use super::*;

    /// A thousand steps that share a command of 100 kB.
    fn multiplying(word: &str) -> Graph {
        let mut root = SectionBuilder::default();
        for number in 0..1_000 {
            root.node(&format!("step{number}"), NodeKind::Task(TaskNo(0)), true);
        }
        let task = Task {
            function: Function::Process(TaskCommand::Argv(vec![word.repeat(100_000)])),
            ..Task::default()
        };
        Graph {
            tasks: vec![task],
            sections: vec![root.finish()],
            ..Graph::default()
        }
    }

    #[test]
    fn differences_beyond_the_limit_count_as_a_change_of_every_step() {
        assert_eq!(compare_definitions([&multiplying("a"); 2]), []);

        let changes = compare_definitions([&multiplying("a"), &multiplying("b")]);
        let texts = changes.iter().flat_map(|change| &change.values).flatten();
        assert!(texts.map(String::len).sum::<usize>() < 2 * CHANGES_BYTES_MAX);
        assert!(changes.iter().any(|change| change.applies_to("step999")));
    }

    #[test]
    fn a_change_in_a_numbered_branch_applies_to_that_branch_only() {
        let change = DefinitionChange {
            step: "each.*.pick.1".to_owned(),
            key: None,
            effect: FieldEffect::Computation,
            values: [None, None],
        };
        assert!(change.applies_to("each.3.pick.1.fit"));
        assert!(!change.applies_to("each.3.pick.10.fit"));
        assert!(!change.applies_to("each.reduce.pick.1.fit"));
        assert!(!change.applies_to("each.3.pick"));
    }
}
