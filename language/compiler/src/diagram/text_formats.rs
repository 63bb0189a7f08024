//! Text formats: DOT for Graphviz, Mermaid for Markdown, JSON for scripts.
//!
//! These formats have no coordinates; the tool that reads them does the layout. DOT and Mermaid
//! share one writer, which turns each composite step, such as a map or a loop, into a subgraph.

use std::collections::HashMap;
use std::fmt::Write;

use dagmar_types::graph::{Composite, EdgeKind, Graph, NodeKind};
use dagmar_types::ids::{NodeNo, SectionNo};
use dagmar_types::step_path::format_step_path;
use serde_json::{Value, json};

use crate::diagram::StepStates;

struct Writer<'a> {
    graph: &'a Graph,
    states: &'a StepStates,
    out: String,
    depth: usize,
    language: Language,
    /// The id of the DOT node to which the edges of each step attach. A plain step is its own
    /// anchor. A composite uses the first step inside it, since an edge cannot end at a cluster.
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

impl Writer<'_> {
    fn line(&mut self, text: &str) {
        let _ = writeln!(self.out, "{:1$}{text}", "", self.depth * 2);
    }

    fn section(&mut self, number: SectionNo) {
        let graph = self.graph;
        let section = graph.section(number);
        for node in section.steps() {
            match graph.composite_of(number, node) {
                Some(composite) => self.composite(number, node, composite),
                None => self.plain_step(number, node),
            }
        }

        for node in section.steps() {
            for (kind, target) in section.edges(node).iter() {
                if !section.kind(target).is_terminal() {
                    match self.language {
                        Language::Dot => self.dot_edge(number, node, kind, target),
                        Language::Mermaid => self.mermaid_edge(number, node, kind, target),
                    }
                }
            }
        }
    }

    fn plain_step(&mut self, number: SectionNo, node: NodeNo) {
        let graph = self.graph;
        let id = node_id(number, node);
        let name = quote(graph.section(number).name(node));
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
    }

    fn composite(&mut self, number: SectionNo, node: NodeNo, composite: &Composite) {
        let graph = self.graph;
        let id = node_id(number, node);
        let name = quote(graph.section(number).name(node));
        self.open_subgraph(&id, &name);
        for body in composite.sections() {
            let branch = composite
                .branches()
                .iter()
                .find(|branch| branch.body == body);
            if let Some(branch) = branch {
                self.open_subgraph(&format!("{id}_{}", body.0), &quote(&branch.name));
            }

            self.section(body);
            let first = graph.section(body).steps().next();
            if let Some(anchor) = first.and_then(|first| self.anchors.get(&(body, first))) {
                let anchor = anchor.clone();
                self.anchors.entry((number, node)).or_insert(anchor);
            }
            if branch.is_some() {
                self.close_subgraph();
            }
        }
        self.close_subgraph();
    }

    fn open_subgraph(&mut self, id: &str, name: &str) {
        self.line(&match self.language {
            Language::Dot => format!("subgraph cluster_{id} {{ label={name};"),
            Language::Mermaid => format!("subgraph {id}[{name}]"),
        });
        self.depth += 1;
    }

    fn close_subgraph(&mut self) {
        self.depth -= 1;
        self.line(if self.language == Language::Dot {
            "}"
        } else {
            "end"
        });
    }

    fn mermaid_edge(&mut self, section: SectionNo, from: NodeNo, kind: EdgeKind, to: NodeNo) {
        let from_id = node_id(section, from);
        let to_id = node_id(section, to);
        let arrow = match kind {
            EdgeKind::Next | EdgeKind::Needs => "-->",
            EdgeKind::OnFailure => "-. on failure .->",
            EdgeKind::State => "-.->",
        };
        self.line(&format!("{from_id} {arrow} {to_id}"));
    }

    fn dot_edge(&mut self, section: SectionNo, from: NodeNo, kind: EdgeKind, to: NodeNo) {
        let from_id = node_id(section, from);
        let to_id = node_id(section, to);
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
        match kind {
            EdgeKind::Next | EdgeKind::Needs => {}
            EdgeKind::OnFailure => attributes.push("style=dashed, label=\"on failure\"".to_owned()),
            EdgeKind::State => attributes.push("style=dashed, label=\"\"".to_owned()),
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
        for node in section.steps() {
            let dot_path = graph.path(number, node, &[]);
            let path = format_step_path(&dot_path);
            for (kind, target) in section.edges(node).iter() {
                if !section.kind(target).is_terminal() {
                    let target = format_step_path(&graph.path(number, target, &[]));
                    edges.push(json!({ "from": path, "to": target, "kind": kind.keyword() }));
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
