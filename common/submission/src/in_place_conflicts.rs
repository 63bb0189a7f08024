//! In-place runs: all steps share one directory, so steps that write the same file are serialized.
//!
//! If each item of a map has `put: model.pkl`, parallel items would overwrite each other's file.
//! The map then gets `max_parallel: 1`. A name that contains the item differs for each *frame*
//! (item or branch), and needs no limit.

use std::collections::BTreeSet;
use std::path::Path;

use dagmar_common::artifact::{PathPattern, is_literal};
use dagmar_common::graph::{Composite, CompositeMode, Graph, NodeKind, Task};
use dagmar_common::ids::SectionNo;
use dagmar_common::template::Template;

/// Serializes items and branches that store an artifact with the same name, and returns a message
/// for each affected step.
pub fn serialize_conflicting_frames(graph: &mut Graph) -> Vec<String> {
    let shared: Vec<Option<String>> = (0..graph.composites.len())
        .map(|composite| shared_name(graph, composite))
        .collect();
    let mut steps = vec![String::new(); shared.len()];
    for section in &graph.sections {
        for node in section.nodes() {
            if let NodeKind::Composite(composite) = section.kind(node) {
                steps[composite.0 as usize] = section.name(node).to_owned();
            }
        }
    }

    let mut lines = Vec::new();
    for ((composite, name), step) in graph.composites.iter_mut().zip(shared).zip(steps) {
        let (unit, limit) = match &mut composite.mode {
            CompositeMode::Map { max_parallel, .. } => ("items", max_parallel),
            CompositeMode::Parallel { max_parallel, .. } => ("branches", max_parallel),
            _ => continue,
        };

        let Some(name) = name else {
            continue;
        };
        if *limit == Some(1) {
            continue;
        }

        *limit = Some(1);
        lines.push(format!(
            "the {unit} of `{step}` run one at a time, because they all write `{name}` in this \
             directory; --isolated gives each its own copy"
        ));
    }
    lines
}

/// An artifact that several frames of a composite store.
fn shared_name(graph: &Graph, composite: usize) -> Option<String> {
    let composite = &graph.composites[composite];
    // The placeholders with one value in all frames: parameters, and what other composites provide.
    let mut constants = BTreeSet::new();
    if graph.tasks.iter().any(Task::needs_binding) {
        constants.extend(
            graph
                .parameters
                .iter()
                .map(|parameter| parameter.name.as_str()),
        );
        constants.extend(graph.composites.iter().flat_map(Composite::frame_names));
        for name in composite.frame_names().iter() {
            constants.remove(name);
        }
    }

    match &composite.mode {
        CompositeMode::Map { body, .. } => {
            written_files(graph, *body, &constants).into_iter().next()
        }
        CompositeMode::Parallel { branches, .. } => {
            let mut seen = BTreeSet::new();
            for branch in branches {
                for name in written_files(graph, branch.body, &constants) {
                    if !seen.insert(name.clone()) {
                        return Some(name);
                    }
                }
            }
            None
        }
        _ => None,
    }
}

/// The files that the steps of a section write by name, including nested sections. A name with
/// placeholders counts only if they are all `constants`, which every frame shares.
fn written_files(
    graph: &Graph,
    section: SectionNo,
    constants: &BTreeSet<&str>,
) -> BTreeSet<String> {
    let section = graph.section(section);
    let has_several = section
        .nodes()
        .filter(|node| !section.kind(*node).is_terminal())
        .count()
        > 1;
    let files = section.nodes().flat_map(|node| match section.kind(node) {
        NodeKind::Task(task) => {
            let task = graph.task(task);
            let catalog = &task.catalog;
            // An undeclared file is stored by a step's code, possibly in the same item.
            let fetched: &[String] = if has_several { &catalog.get } else { &[] };
            let inputs = fetched.iter().chain(&catalog.requested);
            let written = catalog
                .put
                .iter()
                .chain(inputs.filter(|name| !is_declared(graph, name)));
            written
                .filter_map(|name| constant_name(task, name, constants))
                .collect()
        }
        NodeKind::Composite(composite) => {
            let composite = graph.composite(composite);
            let mut constants = constants.clone();
            // Each use of a section can pass other values.
            let has_constant_items = composite.is_numbered()
                && composite
                    .referenced_names()
                    .iter()
                    .all(|name| constants.contains(name));
            if !has_constant_items {
                for name in composite.frame_names().iter() {
                    constants.remove(name);
                }
            }

            let sections = composite.sections().into_iter();
            sections
                .flat_map(|section| written_files(graph, section, &constants))
                .collect()
        }
        _ => BTreeSet::new(),
    });
    files.collect()
}

/// Returns `name` if it refers to the same single file in every frame.
fn constant_name(task: &Task, name: &str, constants: &BTreeSet<&str>) -> Option<String> {
    let is_constant = |name| task.argument(name).is_none() && constants.contains(name);
    let is_one_file = is_literal(&Template(name).filled_with("x"));
    let mut placeholders = Template(name).placeholders();
    (is_one_file && placeholders.all(|placeholder| is_constant(placeholder.name())))
        .then(|| name.to_owned())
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
