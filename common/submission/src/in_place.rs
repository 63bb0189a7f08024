//! In-place runs: all steps share one directory, so steps that write the same file are serialized.

use std::collections::BTreeSet;
use std::path::Path;

use dagmar_common::artifact::{PathPattern, is_literal};
use dagmar_common::graph::{CompositeMode, Graph, NodeKind};
use dagmar_common::ids::SectionNo;

/// Serializes items and branches that store an artifact with the same name, and returns a message
/// for each affected step.
pub fn serialize_conflicting_frames(graph: &mut Graph) -> Vec<String> {
    let shared: Vec<Option<String>> =
        (0..graph.composites.len()).map(|composite| shared_name(graph, composite)).collect();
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
        let Some(name) = name.filter(|_| *limit != Some(1)) else { continue };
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
    match &graph.composites[composite].mode {
        CompositeMode::Map { body, .. } => written_files(graph, *body).into_iter().next(),
        CompositeMode::Parallel { branches, .. } => {
            let mut seen = BTreeSet::new();
            let patterns = branches.iter().flat_map(|branch| written_files(graph, branch.body));
            patterns.into_iter().find(|name| !seen.insert(name.clone()))
        }
        _ => None,
    }
}

/// The files that the steps of a section write by name, including nested sections.
fn written_files(graph: &Graph, section: SectionNo) -> BTreeSet<String> {
    let section = graph.section(section);
    let has_several = section.nodes().filter(|it| !section.kind(*it).is_terminal()).count() > 1;
    let files = section.nodes().flat_map(|node| match section.kind(node) {
        NodeKind::Task(task) => {
            let catalog = &graph.task(task).catalog;
            // An undeclared file is stored by a step's code, possibly in the same item.
            let inputs = catalog.get.iter().filter(|_| has_several);
            let written = catalog.put.iter().chain(inputs.filter(|name| !is_declared(graph, name)));
            written.filter(|name| is_literal(name)).cloned().collect()
        }
        NodeKind::Composite(composite) => {
            let sections = graph.composite(composite).sections().into_iter();
            sections.flat_map(|section| written_files(graph, section)).collect()
        }
        _ => BTreeSet::new(),
    });
    files.collect()
}

/// Whether a step names this file in its `put`, or something in this directory.
fn is_declared(graph: &Graph, name: &str) -> bool {
    let mut patterns = graph.tasks.iter().flat_map(|task| &task.catalog.put);
    patterns.any(|put| {
        Path::new(put).starts_with(name) || PathPattern::new(put).is_ok_and(|it| it.matches(name))
    })
}
