//! In-place runs: all steps share one directory, so steps that write the same file are serialized.
//!
//! If each item of a map has `put: model.pkl`, parallel items would overwrite each other's file.
//! The map then gets `max_parallel: 1`. A name that contains the item differs for each item or
//! branch, and needs no limit.

use std::path::Path;

use dagmar_types::artifact::{PathPattern, is_literal};
use dagmar_types::collections::SortedSet;
use dagmar_types::graph::{Composite, CompositeMode, Graph, NodeKind, Task};
use dagmar_types::ids::SectionNo;
use dagmar_types::template::Template;

/// Serializes items and branches that store an artifact with the same name, and returns a message
/// for each affected step.
pub fn serialize_conflicting_frames(graph: &mut Graph) -> Vec<String> {
    let mut messages = Vec::new();
    for (index, step) in composite_step_names(graph).into_iter().enumerate() {
        let Some(file) = conflicting_file(graph, &graph.composites[index]) else {
            continue;
        };
        let (frames, max_parallel) = match &mut graph.composites[index].mode {
            CompositeMode::Map { max_parallel, .. } => ("items", max_parallel),
            CompositeMode::Parallel { max_parallel, .. } => ("branches", max_parallel),
            _ => continue,
        };
        if *max_parallel == Some(1) {
            continue;
        }

        *max_parallel = Some(1);
        messages.push(format!(
            "the {frames} of `{step}` run one at a time, because they all write `{file}` in this \
             directory; --isolated gives each its own copy"
        ));
    }
    messages
}

/// The step name of each composite, in the order of `graph.composites`.
fn composite_step_names(graph: &Graph) -> Vec<String> {
    let mut names = vec![String::new(); graph.composites.len()];
    for section in &graph.sections {
        for node in section.nodes() {
            if let NodeKind::Composite(composite) = section.kind(node) {
                names[composite.0 as usize] = section.name(node).to_owned();
            }
        }
    }
    names
}

/// A file that several frames of a composite write.
fn conflicting_file(graph: &Graph, composite: &Composite) -> Option<String> {
    let constants = constant_placeholders(graph, composite);
    match &composite.mode {
        // All items run the same body, so any file with a constant name is a conflict.
        CompositeMode::Map { body, .. } => {
            written_files(graph, *body, &constants).into_iter().next()
        }
        CompositeMode::Parallel { branches, .. } => {
            let mut seen = SortedSet::new();
            for branch in branches {
                for file in written_files(graph, branch.body, &constants) {
                    if !seen.insert(file.clone()) {
                        return Some(file);
                    }
                }
            }
            None
        }
        _ => None,
    }
}

/// The placeholders that do not tell the frames of `composite` apart: the parameters of the
/// pipeline, and the names that other composites give to their frames.
fn constant_placeholders<'a>(graph: &'a Graph, composite: &Composite) -> SortedSet<&'a str> {
    let may_have_placeholders = graph.tasks.iter().any(Task::needs_binding);
    if !may_have_placeholders {
        return SortedSet::new();
    }
    let parameters = graph.parameters.iter();
    let mut constants: SortedSet<&str> = parameters
        .map(|parameter| parameter.name.as_str())
        .collect();
    constants.extend(graph.composites.iter().flat_map(Composite::frame_names));
    for name in composite.frame_names() {
        constants.remove(name);
    }
    constants
}

/// The placeholders that remain constant in the body of a composite `inner`, which is nested in the
/// composite that is being checked.
///
/// The item of an inner map over a constant list remains constant, because every outer frame goes
/// through the same items and so writes the same files. Likewise for a loop. Any other name that
/// `inner` provides, such as an argument of a nested pipeline, may differ between the outer frames.
fn constants_inside<'a>(inner: &Composite, outer: &SortedSet<&'a str>) -> SortedSet<&'a str> {
    let has_constant_items = inner.is_numbered()
        && inner
            .referenced_names()
            .into_iter()
            .all(|name| outer.contains(name));
    let mut constants = outer.clone();
    if !has_constant_items {
        for name in inner.frame_names() {
            constants.remove(name);
        }
    }
    constants
}

/// The files that the steps of a section write by name, including nested sections. A name with
/// placeholders is included only if they are all `constants`.
fn written_files(
    graph: &Graph,
    section: SectionNo,
    constants: &SortedSet<&str>,
) -> SortedSet<String> {
    let section = graph.section(section);
    let step_count = section.step_count();
    let mut files = SortedSet::new();
    for node in section.nodes() {
        match section.kind(node) {
            NodeKind::Task(task) => {
                let task = graph.task(task);
                let catalog = &task.catalog;
                // An input that is in no step's `put` must be stored by the code of some step,
                // which may run in this frame. A file in `get` is needed before the task starts, so
                // it can come from this frame only if the section has another step.
                let staged: &[String] = if step_count > 1 { &catalog.get } else { &[] };
                let inputs = staged.iter().chain(&catalog.requested);
                let stored_by_code = inputs.filter(|name| !is_declared(graph, name));
                for name in catalog.put.iter().chain(stored_by_code) {
                    if is_same_file_in_all_frames(task, name, constants) {
                        files.insert(name.clone());
                    }
                }
            }
            NodeKind::Composite(inner) => {
                let inner = graph.composite(inner);
                let inner_constants = constants_inside(inner, constants);
                for body in inner.sections() {
                    files.extend(written_files(graph, body, &inner_constants));
                }
            }
            _ => {}
        }
    }
    files
}

fn is_same_file_in_all_frames(task: &Task, name: &str, constants: &SortedSet<&str>) -> bool {
    // An entry of the task's `with` shadows a constant of the same name.
    let is_constant = |name| task.argument(name).is_none() && constants.contains(name);
    // Any plain text can stand in for the placeholders when looking for wildcards.
    let has_wildcards = !is_literal(&Template(name).filled_with("x"));
    let mut placeholders = Template(name).placeholders();
    !has_wildcards && placeholders.all(|placeholder| is_constant(placeholder.name()))
}

/// Whether a step names this file in its `put`, or something in this directory.
fn is_declared(graph: &Graph, name: &str) -> bool {
    let mut patterns = graph.tasks.iter().flat_map(|task| &task.catalog.put);
    patterns.any(|put| {
        let pattern = PathPattern::new(&Template(put).filled_with("*"));
        Path::new(put).starts_with(name) || pattern.is_ok_and(|pattern| pattern.matches(name))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the outer and the inner of two maps are serialized.
    fn serialized(put: &str) -> Vec<bool> {
        let text = format!(
            "
parameters: {{cities: [a], rates: [1], day: monday}}
steps:
  outer:
    type: map
    iterate_on: cities
    iterate_as: city
    branch:
      steps:
        inner:
          type: map
          iterate_on: rates
          iterate_as: rate
          branch: {{steps: {{fit: {{command: fit, catalog: {{put: ['{put}']}}}}}}}}
"
        );
        let mut graph = dagmar_compiler::compile("p.yaml", &text).graph.unwrap();
        serialize_conflicting_frames(&mut graph);
        graph
            .composites
            .iter()
            .map(|composite| composite.max_parallel() == Some(1))
            .collect()
    }

    #[test]
    fn items_are_serialized_only_if_their_names_are_equal() {
        assert_eq!(serialized("${city}/${rate}.json"), [false, false]);
        assert_eq!(serialized("${city}.json"), [false, true]);
        assert_eq!(serialized("${rate}.json"), [true, false]);
        assert_eq!(serialized("${day}.json"), [true, true]);
    }
}
