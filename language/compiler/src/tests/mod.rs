//! Tests of whole files: messages for wrong ones, graphs for valid ones.

mod cache;
mod composites;
mod conditions;
mod errors;
mod examples;
mod foreign;
mod graphs;
mod keys;
mod pass_env;
mod python;
mod python_values;
mod random;
mod references;
mod rendering;
mod settings;
mod streams;
mod waits;

use std::sync::Arc;

use dagmar_types::graph::{CacheDefaults, EdgeKind, Graph, LocalCapacity, NodeKind, Section};

use crate::{Compilation, Configuration, SourceProject, compile, compile_file_with};

/// Compiles a file of a project without settings.
pub(crate) fn compile_file(
    path: &str,
    text: &str,
    capacity: Option<LocalCapacity>,
    configuration: Arc<Configuration>,
) -> Compilation {
    let project = SourceProject::default();
    compile_file_with(
        path,
        text,
        capacity,
        configuration,
        CacheDefaults::default(),
        &project,
    )
}

/// Formats each diagnostic in one line: location, code, message, and help in parentheses.
fn messages(text: &str) -> Vec<String> {
    let compiled = compile("p.yaml", text);
    assert_eq!(compiled.graph.is_none(), compiled.diagnostics.has_errors());
    let line = |diagnostic: &crate::Diagnostic| {
        let location = diagnostic
            .location
            .as_ref()
            .map_or((0, 0), |at| (at.line, at.column));
        let help = diagnostic
            .help
            .as_ref()
            .map(|help| format!(" ({help})"))
            .unwrap_or_default();
        format!(
            "{}:{} {} {}{help}",
            location.0, location.1, diagnostic.code, diagnostic.message
        )
    };
    compiled.diagnostics.iter().map(line).collect()
}

/// Checks the diagnostics of a file.
#[track_caller]
fn check(text: &str, expected: &[&str]) {
    assert_eq!(messages(text), expected, "{text}");
}

/// Compiles a file without diagnostics, and checks that its graph survives encoding.
#[track_caller]
fn graph(text: &str) -> Graph {
    assert_eq!(messages(text), [""; 0], "{text}");
    let Some(graph) = compile("p.yaml", text).graph else {
        panic!("no graph of {text}")
    };
    assert_eq!(graph.verify(), Ok(()), "{text}");
    let bytes = dagmar_types::graph::encode(&graph);
    assert_eq!(
        dagmar_types::graph::decode(&bytes).as_ref(),
        Ok(&graph),
        "{text}"
    );
    graph
}

/// Formats a section in one line: names in order, heads with `*`, and their edges.
fn format_section(section: &Section) -> String {
    let node = |node| {
        let kind = match section.kind(node) {
            NodeKind::Task(_) => "",
            NodeKind::Composite(_) => "[]",
            NodeKind::Wait(_) => "?",
            NodeKind::Stub => "~",
            NodeKind::Success => "+",
            NodeKind::Fail => "-",
        };

        let edges: String = section
            .edges(node)
            .iter()
            .map(|(kind, target)| {
                let sign = match kind {
                    EdgeKind::Next => "→",
                    EdgeKind::OnFailure => "⇢",
                    EdgeKind::Needs => "⟶",
                    EdgeKind::State => "…",
                };
                format!("{sign}{}", section.name(target))
            })
            .collect();
        let head = if section.is_head(node) { "*" } else { "" };
        format!("{head}{}{kind}{edges}", section.name(node))
    };
    section.nodes().map(node).collect::<Vec<_>>().join(" ")
}
