//! Text formats: DOT for Graphviz, Mermaid for Markdown, JSON for scripts.
//!
//! These formats have no coordinates; the tool that reads them does the layout. DOT and Mermaid
//! share one writer, which turns each composite step, such as a map or a loop, into a subgraph.

use std::collections::HashMap;
use std::fmt::Write;

use dagmar_common::graph::{EdgeKind, Graph, NodeKind, Section};
use dagmar_common::ids::{NodeNo, SectionNo};
use dagmar_common::step_path::format_step_path;
use serde_json::{Value, json};

use crate::StepStates;

struct Writer<'a> {
    graph: &'a Graph,
    states: &'a StepStates,
    out: String,
    depth: usize,
    language: Language,
    /// A step inside each composite, since Graphviz attaches edges to nodes and not to clusters.
    anchors: HashMap<(SectionNo, NodeNo), String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Language {
    Dot,
    Mermaid,
}

pub fn dot(graph: &Graph, states: &StepStates) -> String {
    let head = "digraph pipeline {\n  rankdir=LR;\n  compound=true;\n  node [shape=box];\n";
    render(graph, states, Language::Dot, head) + "}\n"
}

pub fn mermaid(graph: &Graph, states: &StepStates) -> String {
    let mut out = render(graph, states, Language::Mermaid, "flowchart LR\n");
    if !states.is_empty() {
        for (class, color) in COLORS {
            let _ = writeln!(out, "  classDef {class} stroke:{color}");
        }
    }
    out
}

/// The colors of the light SVG theme.
const COLORS: [(&str, &str); 6] = [
    ("done", "#1a7f37"),
    ("failed", "#c2281d"),
    ("running", "#0b5cad"),
    ("cancelled", "#8a5a00"),
    ("waiting", "#c9ced5"),
    ("skipped", "#c9ced5"),
];

fn render(graph: &Graph, states: &StepStates, language: Language, head: &str) -> String {
    let out = head.to_owned();
    let anchors = HashMap::new();
    let mut writer = Writer {
        graph,
        states,
        out,
        depth: 1,
        language,
        anchors,
    };
    writer.section(SectionNo(0));
    writer.out
}

fn steps(section: &Section) -> impl Iterator<Item = NodeNo> {
    section
        .nodes()
        .filter(|node| !section.kind(*node).is_terminal())
}

impl Writer<'_> {
    fn line(&mut self, text: &str) {
        let _ = writeln!(self.out, "{:1$}{text}", "", self.depth * 2);
    }

    fn section(&mut self, number: SectionNo) {
        let graph = self.graph;
        let section = graph.section(number);
        for node in steps(section) {
            let id = node_id(number, node);
            let name = quote(section.name(node));
            let NodeKind::Composite(composite) = section.kind(node) else {
                let state = self.states.label(&graph.path(number, node, &[]));
                let color = COLORS.iter().find(|(class, _)| *class == state);
                self.line(&match (self.language, color) {
                    (Language::Dot, None) => format!("{id} [label={name}];"),
                    (Language::Dot, Some((state, color))) => {
                        format!("{id} [label={name}, color=\"{color}\", tooltip={state}];")
                    }
                    (Language::Mermaid, None) => format!("{id}[{name}]"),
                    (Language::Mermaid, Some((state, _))) => format!("{id}[{name}]:::{state}"),
                });
                self.anchors.insert((number, node), id);
                continue;
            };

            self.open(&id, &name);
            let composite = graph.composite(composite);
            for body in composite.sections() {
                let branch = composite
                    .branches()
                    .iter()
                    .find(|branch| branch.body == body);
                if let Some(branch) = branch {
                    self.open(&format!("{id}_{}", body.0), &quote(&branch.name));
                }

                self.section(body);
                let first = steps(graph.section(body)).next();
                if let Some(anchor) = first.and_then(|first| self.anchors.get(&(body, first))) {
                    let anchor = anchor.clone();
                    self.anchors.entry((number, node)).or_insert(anchor);
                }
                if branch.is_some() {
                    self.close();
                }
            }
            self.close();
        }

        for node in steps(section) {
            for (kind, target) in section.edges(node).iter() {
                if !section.kind(target).is_terminal() {
                    self.edge(number, node, kind, target);
                }
            }
        }
    }

    fn open(&mut self, id: &str, name: &str) {
        self.line(&match self.language {
            Language::Dot => format!("subgraph cluster_{id} {{ label={name};"),
            Language::Mermaid => format!("subgraph {id}[{name}]"),
        });
        self.depth += 1;
    }

    fn close(&mut self) {
        self.depth -= 1;
        self.line(if self.language == Language::Dot {
            "}"
        } else {
            "end"
        });
    }

    fn edge(&mut self, section: SectionNo, from: NodeNo, kind: EdgeKind, to: NodeNo) {
        let is_plain = matches!(kind, EdgeKind::Next | EdgeKind::Needs);
        let label = if kind == EdgeKind::OnFailure {
            "on failure"
        } else {
            ""
        };

        let from_id = node_id(section, from);
        let to_id = node_id(section, to);
        if self.language == Language::Mermaid {
            let arrow = match kind {
                _ if is_plain => "-->",
                EdgeKind::OnFailure => "-. on failure .->",
                _ => "-.->",
            };
            return self.line(&format!("{from_id} {arrow} {to_id}"));
        }

        let anchor = |node| self.anchors.get(&(section, node)).cloned();
        // An empty composite has no node to which Graphviz could attach the edge.
        let (Some(tail), Some(head)) = (anchor(from), anchor(to)) else {
            return;
        };
        let mut attributes = Vec::new();

        // A composite is a cluster, and lines end at its border.
        if tail != from_id {
            attributes.push(format!("ltail=cluster_{from_id}"));
        }
        if head != to_id {
            attributes.push(format!("lhead=cluster_{to_id}"));
        }
        if !is_plain {
            attributes.push(format!("style=dashed, label=\"{label}\""));
        }

        let attributes = if attributes.is_empty() {
            String::new()
        } else {
            format!(" [{}]", attributes.join(", "))
        };
        self.line(&format!("{tail} -> {head}{attributes};"));
    }
}

fn node_id(section: SectionNo, node: NodeNo) -> String {
    format!("s{}_{}", section.0, node.0)
}

/// A quoted string that is valid in both languages.
fn quote(text: &str) -> String {
    let plain = text
        .replace('&', "&amp;")
        .replace('"', "&quot;")
        .replace('\\', "&#92;");
    format!("\"{}\"", plain.replace(char::is_control, " "))
}

pub fn json(graph: &Graph, states: &StepStates) -> Value {
    let mut nodes = Vec::new();
    let mut edges = Vec::new();
    for (number, section) in (0..).map(SectionNo).zip(&graph.sections) {
        for node in steps(section) {
            let dot_path = graph.path(number, node, &[]);
            let path = format_step_path(&dot_path);
            for (kind, target) in section.edges(node).iter() {
                if !section.kind(target).is_terminal() {
                    let kind = match kind {
                        EdgeKind::Next => "next",
                        EdgeKind::OnFailure => "on_failure",
                        EdgeKind::Needs => "needs",
                        EdgeKind::State => "when",
                    };
                    let target = format_step_path(&graph.path(number, target, &[]));
                    edges.push(json!({ "from": path, "to": target, "kind": kind }));
                }
            }

            let is_composite = matches!(section.kind(node), NodeKind::Composite(_));
            let mut step = json!({ "path": path, "is_composite": is_composite });
            if !states.is_empty() {
                step["state"] = states.label(&dot_path).into();
            }
            if let Some(description) = graph.step_description(number, node) {
                step["description"] = description.into();
            }
            nodes.push(step);
        }
    }
    json!({ "name": graph.name, "steps": nodes, "edges": edges })
}
