//! Graph layout: each section in layers from left to right, with nested sections in boxes.
//!
//! Layout works from the inside out: a composite's sections are laid out first, and its finished
//! box is one vertex in the enclosing section. SVG files and the web UI share this code, with
//! different sizes.

use std::collections::HashSet;

use bincode::{Decode, Encode};
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{
    Composite, CompositeMode, Condition, EdgeKind, Graph, NodeKind, Section, StepKind, Wait,
};
use dagmar_types::ids::{NodeNo, SectionNo};

use crate::diagram::sugiyama::{Edge, Gaps, Vertex, arrange, assign_layers};

/// The width of a character in an SVG file, in pixels.
pub const CHAR_WIDTH: f64 = 7.85;
/// A diagram with more steps would be unreadable.
const STEPS_MAX: usize = 5_000;
/// Longer conditions are truncated.
const CONDITION_CHARS_MAX: usize = 24;

/// Sizes in pixels.
struct Sizes {
    step_width: fn(&Shape) -> f64,
    step_height: f64,
    header_width: fn(&Shape) -> f64,
    header_height: f64,
    padding: f64,
    gaps: Gaps,
}

/// A step is one line: a symbol, its name and its note.
const SVG_SIZES: Sizes = Sizes {
    step_width: |step| {
        let gap = if step.note.is_empty() { 0.0 } else { 12.0 };
        width_of(&step.name) + gap + width_of(&step.note) + 34.0
    },
    step_height: 28.0,
    header_width: |group| width_of(&group.name) + width_of(&group.note) + 34.0,
    header_height: 30.0,
    padding: 12.0,
    gaps: Gaps {
        neighbors: 14.0,
        layers: 26.0,
    },
};

/// A step has an icon and its name, above its note and its duration. A header has them in one line.
const WEB_UI_SIZES: Sizes = Sizes {
    step_width: |step| {
        let name = 8.0 * char_count(&step.name) + 72.0;
        let note = 7.0 * char_count(&step.note) + 112.0;
        name.max(note).max(168.0)
    },
    step_height: 56.0,
    header_width: |group| 8.0 * char_count(&group.name) + 7.0 * char_count(&group.note) + 144.0,
    header_height: 40.0,
    padding: 16.0,
    gaps: Gaps {
        neighbors: 20.0,
        layers: 36.0,
    },
};

/// A laid-out graph, in pixels.
#[derive(Clone, Debug, Default, PartialEq, Encode, Decode)]
pub struct Diagram {
    pub width: f64,
    pub height: f64,
    /// Boxes precede their content.
    pub shapes: Vec<Shape>,
    pub lines: Vec<Line>,
}

#[derive(Clone, Debug, Default, PartialEq, Encode, Decode)]
pub struct Shape {
    /// The dot path, in which `*` stands for every item of a map.
    pub path: String,
    pub name: String,
    /// The mode of a composite, such as `each region of regions`, and its condition.
    pub note: String,
    /// The step's `description`, for its tooltip.
    pub description: String,
    pub kind: ShapeKind,
    pub step_kind: StepKind,
    pub x: f64,
    pub y: f64,
    pub width: f64,
    pub height: f64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub enum ShapeKind {
    #[default]
    Step,
    /// A composite or a branch whose content is left out.
    Folded,
    /// A composite with its content inside.
    Box,
    /// A branch of a composite.
    Branch,
}

#[derive(Clone, Debug, PartialEq, Encode, Decode)]
pub struct Line {
    /// The paths of the shapes that it connects.
    pub source: String,
    pub target: String,
    pub kind: EdgeKind,
    /// The ends, and the sides of each column that the line crosses.
    pub points: Vec<(f64, f64)>,
}

impl Diagram {
    pub(crate) fn for_svg(graph: &Graph) -> Result<Diagram, Error> {
        let folded = &HashSet::new();
        let layout = Layout {
            graph,
            sizes: &SVG_SIZES,
            folded,
            is_for_web_ui: false,
        };
        layout.run("dagmar graph -o dot    to render the graph with another tool")
    }

    /// A layout in which each shape has a path of its own, without the contents of the composites
    /// and branches at the paths in `folded`.
    pub fn for_web_ui(graph: &Graph, folded: &HashSet<String>) -> Result<Diagram, Error> {
        let layout = Layout {
            graph,
            sizes: &WEB_UI_SIZES,
            folded,
            is_for_web_ui: true,
        };
        layout.run("fold composite steps, or use the timeline")
    }
}

struct Layout<'a> {
    graph: &'a Graph,
    sizes: &'a Sizes,
    folded: &'a HashSet<String>,
    /// The web UI needs a unique path for each shape, and shows an empty box as a plain step.
    is_for_web_ui: bool,
}

impl Layout<'_> {
    fn run(&self, help_if_too_large: &str) -> Result<Diagram, Error> {
        let steps = self.visible_steps(SectionNo(0));
        if steps > STEPS_MAX {
            let message = format!("too many steps for a readable diagram: {steps}");
            return Err(Error::new(Code::Usage, message)
                .with_detail(format!("the limit is {STEPS_MAX}"))
                .with_help(help_if_too_large));
        }
        Ok(self.section(SectionNo(0)))
    }

    fn visible_steps(&self, number: SectionNo) -> usize {
        let section = self.graph.section(number);
        let mut steps = section.step_count();
        for node in section.nodes() {
            let Some(composite) = self.graph.composite_of(number, node) else {
                continue;
            };
            let path = self.graph.path(number, node, &[]);
            if self.folded.contains(&path) {
                continue;
            }
            for (body, branch) in self.bodies(composite) {
                if branch.is_none_or(|name| !self.folded.contains(&format!("{path}.{name}"))) {
                    steps += self.visible_steps(body);
                }
            }
        }
        steps
    }

    /// The sections to draw in a composite, each with the name of its branch.
    fn bodies<'c>(&self, composite: &'c Composite) -> Vec<(SectionNo, Option<&'c str>)> {
        let mut bodies = composite.sections();
        if self.is_for_web_ui && composite.is_dynamic() {
            bodies = self.without_superseded(&bodies);
        }

        let branch = |body: SectionNo| {
            composite
                .branches()
                .iter()
                .find(|branch| branch.body == body)
        };
        bodies
            .into_iter()
            .map(|body| (body, branch(body).map(|branch| branch.name.as_str())))
            .collect()
    }

    /// Selects among the sections that a dynamic step has generated, which are given oldest first.
    /// Steps of the same name in two of them would have the same path, so a section is left out if
    /// it shares a step name with a newer section that is drawn.
    fn without_superseded(&self, generated: &[SectionNo]) -> Vec<SectionNo> {
        let mut drawn = Vec::new();
        let mut drawn_names: HashSet<&str> = HashSet::new();
        for body in generated.iter().rev() {
            let section = self.graph.section(*body);
            let names: HashSet<&str> = section.steps().map(|node| section.name(node)).collect();
            if names.is_disjoint(&drawn_names) {
                drawn_names.extend(names);
                drawn.push(*body);
            }
        }
        drawn.reverse();
        drawn
    }

    /// Lays out one section at the origin.
    fn section(&self, number: SectionNo) -> Diagram {
        let graph = self.graph;
        let section = graph.section(number);
        let nodes: Vec<NodeNo> = section.steps().collect();

        let inner: Vec<Diagram> = nodes.iter().map(|node| self.step(number, *node)).collect();
        let vertices: Vec<Vertex> = inner
            .iter()
            .map(|item| Vertex {
                width: item.width,
                height: item.height,
            })
            .collect();

        let mut links = edges_between(section, &nodes);
        let visible_edges = links.len();
        let invisible = self.edges_to_finalizers(number, &nodes, &links);
        links.extend(invisible);

        let arranged = arrange(&vertices, &links, self.sizes.gaps);
        let mut layout = Diagram {
            width: arranged.width,
            height: arranged.height,
            ..Diagram::default()
        };
        for (diagram, (x, y)) in inner.into_iter().zip(arranged.positions) {
            layout.insert(diagram, x, y);
        }

        let lines = arranged.lines.into_iter().zip(links).take(visible_edges);
        let path = |index: usize| graph.path(number, nodes[index], &[]);
        layout.lines.extend(lines.map(|(points, link)| Line {
            source: path(link.from),
            target: path(link.to),
            kind: link.kind,
            points,
        }));
        layout
    }

    /// Edges that are not drawn, and only move the finalizers that end a section to the right of
    /// all ordinary steps.
    fn edges_to_finalizers(
        &self,
        section: SectionNo,
        nodes: &[NodeNo],
        links: &[Edge<EdgeKind>],
    ) -> Vec<Edge<EdgeKind>> {
        let layers = assign_layers(nodes.len(), links);
        let rightmost_ordinary = (0..nodes.len())
            .filter(|index| !self.graph.is_finalizer(section, nodes[*index]))
            .max_by_key(|index| layers[*index]);
        let Some(from) = rightmost_ordinary else {
            return Vec::new();
        };
        (0..nodes.len())
            .filter(|index| self.graph.ends_section(section, nodes[*index]))
            .map(|to| Edge {
                from,
                to,
                kind: EdgeKind::State,
            })
            .collect()
    }

    /// One node alone, at the origin.
    fn step(&self, section: SectionNo, node: NodeNo) -> Diagram {
        let graph = self.graph;
        let mode = match graph.section(section).kind(node) {
            NodeKind::Wait(wait) => match graph.wait(wait) {
                Wait::Duration(span) => format!("wait {}", span.to_exact_text()),
                Wait::Run { pipeline, .. } => format!("run {pipeline}"),
                wait => wait.type_name().to_owned(),
            },
            NodeKind::Task(task) if graph.task(task).poll.is_some() => "wait".to_owned(),
            NodeKind::Composite(composite) => mode_label(graph.composite(composite)),
            _ => String::new(),
        };

        let when = graph
            .condition(section, node)
            .map(condition_label)
            .unwrap_or_default();
        let step = Shape {
            path: graph.path(section, node, &[]),
            name: graph.section(section).name(node).to_owned(),
            note: format!("{mode} {when}").trim().to_owned(),
            description: graph
                .step_description(section, node)
                .unwrap_or_default()
                .to_owned(),
            step_kind: graph.step_kind(section, node),
            ..Shape::default()
        };
        let Some(composite) = graph.composite_of(section, node) else {
            return self.leaf(step);
        };

        let path = step.path.clone();
        let group = Shape {
            kind: ShapeKind::Box,
            ..step
        };
        self.group(group, || self.composite_parts(&path, composite))
    }

    /// The sections of the composite at `path`. Each named branch gets a box of its own.
    fn composite_parts(&self, path: &str, composite: &Composite) -> Vec<Diagram> {
        let mut parts = Vec::new();
        for (body, branch_name) in self.bodies(composite) {
            let Some(name) = branch_name else {
                parts.push(self.section(body));
                continue;
            };
            let branch = Shape {
                path: format!("{path}.{name}"),
                name: name.to_owned(),
                kind: ShapeKind::Branch,
                step_kind: StepKind::Frame,
                ..Shape::default()
            };
            parts.push(self.group(branch, || vec![self.section(body)]));
        }
        parts
    }

    fn leaf(&self, step: Shape) -> Diagram {
        let width = (self.sizes.step_width)(&step);
        single_shape(Shape {
            width,
            height: self.sizes.step_height,
            ..step
        })
    }

    /// Stacks diagrams in a box with a heading.
    fn group(&self, group: Shape, parts: impl FnOnce() -> Vec<Diagram>) -> Diagram {
        if self.folded.contains(&group.path) {
            return self.leaf(Shape {
                kind: ShapeKind::Folded,
                ..group
            });
        }

        let parts = parts();
        let padding = self.sizes.padding;
        if self.is_for_web_ui && parts.iter().all(|part| part.shapes.is_empty()) {
            return self.leaf(Shape {
                kind: ShapeKind::Step,
                ..group
            });
        }

        let inner = parts.iter().map(|part| part.width).fold(0.0, f64::max);
        let width = f64::max(inner, (self.sizes.header_width)(&group)) + 2.0 * padding;
        let mut layout = single_shape(Shape {
            width,
            height: self.sizes.header_height,
            ..group
        });
        for part in parts {
            let top = layout.height;
            let height = part.height;
            layout.insert(part, padding, top);
            layout.height = top + height + padding;
        }
        // The first shape is the box itself, whose height is known only now.
        layout.shapes[0].height = layout.height;
        layout
    }
}

/// The edges to draw. Their ends are indices into `nodes`, which must be sorted.
fn edges_between(section: &Section, nodes: &[NodeNo]) -> Vec<Edge<EdgeKind>> {
    let mut links = Vec::new();
    for (from, node) in nodes.iter().enumerate() {
        for (kind, target) in section.edges(*node).iter() {
            // The target is missing if it is a terminal node, which is not drawn.
            let Ok(to) = nodes.binary_search(&target) else {
                continue;
            };
            // A step that names another in both `needs` and `when` gets only one line from it.
            let is_duplicate = links
                .iter()
                .rev()
                .any(|link: &Edge<_>| (link.from, link.to) == (from, to));
            if !is_duplicate {
                links.push(Edge { from, to, kind });
            }
        }
    }
    links
}

fn single_shape(shape: Shape) -> Diagram {
    let width = shape.width;
    let height = shape.height;
    Diagram {
        width,
        height,
        shapes: vec![shape],
        lines: Vec::new(),
    }
}

impl Diagram {
    fn insert(&mut self, other: Diagram, x: f64, y: f64) {
        for mut shape in other.shapes {
            shape.x += x;
            shape.y += y;
            self.shapes.push(shape);
        }
        for mut line in other.lines {
            for (point_x, point_y) in &mut line.points {
                *point_x += x;
                *point_y += y;
            }
            self.lines.push(line);
        }
    }
}

pub fn width_of(text: &str) -> f64 {
    char_count(text) * CHAR_WIDTH
}

fn char_count(text: &str) -> f64 {
    text.chars().count() as f64
}

fn condition_label(condition: &Condition) -> String {
    match condition.when.as_deref() {
        None => "disabled".to_owned(),
        Some(when) if when.chars().count() <= CONDITION_CHARS_MAX => format!("when {when}"),
        Some(when) => format!("when {when:.CONDITION_CHARS_MAX$}…"),
    }
}

fn mode_label(composite: &Composite) -> String {
    match &composite.mode {
        CompositeMode::Map {
            items,
            allowance: None,
            ..
        } => items.to_string(),
        CompositeMode::Map {
            items,
            allowance: Some(allowance),
            ..
        } => {
            format!("{items}; {allowance} may fail")
        }
        CompositeMode::Parallel { .. } => "in parallel".to_owned(),
        CompositeMode::Conditional { parameter, .. } => format!("branch on {parameter}"),
        CompositeMode::Loop {
            break_on: Some(parameter),
            ..
        } => format!("until {parameter}"),
        CompositeMode::Loop { max_iterations, .. } => format!("{max_iterations} times"),
        CompositeMode::Dynamic { .. } if composite.has_definitions() => "calls".to_owned(),
        CompositeMode::Dynamic { parameter, .. } => format!("from {parameter}"),
        CompositeMode::Nested { .. } => String::new(),
    }
}
