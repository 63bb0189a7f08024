//! Graph layout: each section in layers from left to right, with nested sections in boxes.

use dagmar_common::graph::{Composite, CompositeMode, Condition, EdgeKind, Graph, NodeKind, Wait};
use dagmar_common::ids::{NodeNo, SectionNo};

use crate::sugiyama::{Edge, Vertex, arrange, assign_layers};

/// Sizes in pixels.
pub const CHAR_WIDTH: f64 = 7.85;
const STEP_HEIGHT: f64 = 28.0;
const STEP_MARGIN: f64 = 34.0;
const HEADER_HEIGHT: f64 = 30.0;
const PADDING: f64 = 12.0;
/// Longer conditions are truncated.
const CONDITION_CHARS_MAX: usize = 24;

/// A laid-out graph, in pixels.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Diagram {
    pub width: f64,
    pub height: f64,
    /// Boxes precede their content.
    pub shapes: Vec<Shape>,
    pub lines: Vec<Line>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Shape {
    /// The dot path, in which `*` stands for every item of a map.
    pub path: String,
    pub name: String,
    /// The mode of a composite, such as `each region of regions`, and its condition.
    pub note: String,
    /// The step's `description`, for its tooltip.
    pub description: String,
    pub kind: ShapeKind,
    pub x: f64,
    pub y: f64,
    pub width: f64,
    pub height: f64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShapeKind {
    Step,
    /// A composite with its content inside.
    Box,
    /// A branch of a composite.
    Branch,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Line {
    pub kind: EdgeKind,
    /// The ends, and the sides of each column that the line crosses.
    pub points: Vec<(f64, f64)>,
}

/// Lays out a graph. Terminal nodes are omitted, since every pipeline has them.
pub fn diagram(graph: &Graph) -> Diagram {
    layout_section(graph, SectionNo(0))
}

fn layout_section(graph: &Graph, number: SectionNo) -> Diagram {
    let section = graph.section(number);
    let is_step = |node: &NodeNo| !section.kind(*node).is_terminal();
    let nodes: Vec<NodeNo> = section.nodes().filter(is_step).collect();
    let index = |node: NodeNo| nodes.binary_search(&node).ok();
    let inner: Vec<Diagram> = nodes.iter().map(|node| layout_step(graph, number, *node)).collect();
    let mut links = Vec::new();
    for (from, node) in nodes.iter().enumerate() {
        for (kind, target) in section.edges(*node).iter() {
            let Some(to) = index(target) else { continue };
            // A condition that names a step that is needed anyway adds no second line.
            if !links.iter().rev().any(|link: &Edge<_>| (link.from, link.to) == (from, to)) {
                links.push(Edge { from, to, kind });
            }
        }
    }
    let vertices: Vec<Vertex> =
        inner.iter().map(|item| Vertex { width: item.width, height: item.height }).collect();
    // Invisible edges place the steps that run at the end of a section after all others.
    let (visible_edges, layers) = (links.len(), assign_layers(nodes.len(), &links));
    let condition = |index: &usize| graph.condition(number, nodes[*index]);
    let others =
        (0..nodes.len()).filter(|item| condition(item).is_none_or(|item| item.finalizer.is_none()));
    if let Some(from) = others.max_by_key(|index| layers[*index]) {
        let last =
            (0..nodes.len()).filter(|item| condition(item).is_some_and(|item| item.ends_section));
        links.extend(last.map(|to| Edge { from, to, kind: EdgeKind::State }));
    }
    let arranged = arrange(&vertices, &links);
    let mut layout = Diagram { width: arranged.width, height: arranged.height, ..<_>::default() };
    for (diagram, (x, y)) in inner.into_iter().zip(arranged.positions) {
        layout.insert(diagram, x, y);
    }
    let lines = arranged.lines.into_iter().zip(links).take(visible_edges);
    layout.lines.extend(lines.map(|(points, link)| Line { kind: link.kind, points }));
    layout
}

/// One node alone, at the origin.
fn layout_step(graph: &Graph, section: SectionNo, node: NodeNo) -> Diagram {
    let name = graph.section(section).name(node).to_owned();
    let path = graph.path(section, node, &[]);
    let mut when = graph.condition(section, node).map(condition_label).unwrap_or_default();
    let kind = match graph.section(section).kind(node) {
        NodeKind::Wait(wait) => match graph.wait(wait) {
            Wait::Duration(span) => format!("wait {}", span.to_exact_text()),
            Wait::Run { pipeline, .. } => format!("run {pipeline}"),
            wait => wait.type_name().to_owned(),
        },
        NodeKind::Task(task) if graph.task(task).poll.is_some() => "wait".to_owned(),
        _ => String::new(),
    };
    if !kind.is_empty() {
        when = format!("{kind} {when}").trim_end().to_owned();
    }
    let gap = if when.is_empty() { 0.0 } else { PADDING };
    let width = width_of(&name) + gap + width_of(&when) + STEP_MARGIN;
    let description = graph.step_description(section, node).unwrap_or_default().to_owned();
    let NodeKind::Composite(composite) = graph.section(section).kind(node) else {
        return shape(Shape {
            path,
            name,
            note: when,
            description,
            ..at_origin(width, STEP_HEIGHT)
        });
    };
    let composite = graph.composite(composite);
    let note = format!("{} {when}", mode_label(composite)).trim().to_owned();
    let parts = composite.sections().into_iter().map(|body| {
        let content = self::layout_section(graph, body);
        match composite.branches().iter().find(|branch| branch.body == body) {
            Some(branch) => {
                let path = format!("{path}.{}", branch.name);
                layout_box(
                    path,
                    branch.name.clone(),
                    String::new(),
                    ShapeKind::Branch,
                    vec![content],
                )
            }
            None => content,
        }
    });
    let parts = parts.collect();
    let mut layout = layout_box(path, name, note, ShapeKind::Box, parts);
    layout.shapes[0].description = description;
    layout
}

/// Stacks diagrams in a box with a heading.
fn layout_box(
    path: String,
    name: String,
    note: String,
    kind: ShapeKind,
    parts: Vec<Diagram>,
) -> Diagram {
    let inner = parts.iter().map(|part| part.width).fold(0.0, f64::max);
    let heading = width_of(&name) + width_of(&note) + STEP_MARGIN;
    let width = f64::max(inner, heading) + 2.0 * PADDING;
    let mut layout = shape(Shape { path, name, note, kind, ..at_origin(width, HEADER_HEIGHT) });
    for part in parts {
        let (top, height) = (layout.height, part.height);
        layout.insert(part, PADDING, top);
        layout.height = top + height + PADDING;
    }
    layout.shapes[0].height = layout.height;
    layout
}

fn at_origin(width: f64, height: f64) -> Shape {
    let (path, name, note, description) = Default::default();
    Shape { path, name, note, description, kind: ShapeKind::Step, x: 0.0, y: 0.0, width, height }
}

fn shape(shape: Shape) -> Diagram {
    let (width, height) = (shape.width, shape.height);
    Diagram { width, height, shapes: vec![shape], lines: Vec::new() }
}

impl Diagram {
    fn insert(&mut self, other: Diagram, x: f64, y: f64) {
        let translate = |shape: Shape| Shape { x: shape.x + x, y: shape.y + y, ..shape };
        self.shapes.extend(other.shapes.into_iter().map(translate));
        self.lines.extend(other.lines.into_iter().map(|line| Line {
            points: line.points.into_iter().map(|(px, py)| (px + x, py + y)).collect(),
            ..line
        }));
    }
}

pub fn width_of(text: &str) -> f64 {
    text.chars().count() as f64 * CHAR_WIDTH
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
        CompositeMode::Map { items, allowance: None, .. } => items.to_string(),
        CompositeMode::Map { items, allowance: Some(allowance), .. } => {
            format!("{items}; {allowance} may fail")
        }
        CompositeMode::Parallel { .. } => "in parallel".to_owned(),
        CompositeMode::Conditional { parameter, .. } => format!("branch on {parameter}"),
        CompositeMode::Loop { break_on: Some(parameter), .. } => format!("until {parameter}"),
        CompositeMode::Loop { max_iterations, .. } => format!("{max_iterations} times"),
        CompositeMode::Dynamic { parameter, .. } => format!("from {parameter}"),
        CompositeMode::Nested { .. } => String::new(),
    }
}
