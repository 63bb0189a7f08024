//! Renders a diagram as SVG.
//!
//! The [`Diagram`] already has the position of every shape and line. This module writes the markup,
//! with a CSS class and a tooltip for the state of each step if the diagram shows a run.

use std::fmt::Write;

use dagmar_run_log::NodeCounts;
use dagmar_types::graph::EdgeKind;
use dagmar_types::step_path::format_step_path;

use crate::diagram::layout::{CHAR_WIDTH, width_of};
use crate::diagram::states::class_and_symbol;
use crate::diagram::{Diagram, Line, Shape, ShapeKind, StepStates};

/// The style sheet of all diagrams, with light and dark themes.
const DIAGRAM_CSS: &str = include_str!("style.css");

const MARGIN: f64 = 10.0;
/// The position of a shape's text, relative to its upper left corner.
const TEXT_INSET: f64 = 9.0;
const TEXT_BASELINE: f64 = 18.5;

pub fn svg(diagram: &Diagram, states: &StepStates) -> String {
    let width = diagram.width + 2.0 * MARGIN;
    let height = diagram.height + 2.0 * MARGIN;
    let mut out = open_svg(width, height);
    for shape in &diagram.shapes {
        draw_shape(&mut out, shape, states);
    }
    // Lines come last, or boxes would hide the lines inside them.
    for line in &diagram.lines {
        draw_line(&mut out, line);
    }
    out.push_str("</g></svg>\n");
    out
}

/// The opening tags of every diagram, including the arrowhead marker.
pub fn open_svg(width: f64, height: f64) -> String {
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" class=\"picture\" width=\"{width:.0}\" \
         height=\"{height:.0}\" viewBox=\"0 0 {width:.0} {height:.0}\"><style>{DIAGRAM_CSS}</style>\
         <defs><marker id=\"end\" viewBox=\"0 0 8 8\" refX=\"7\" refY=\"4\" markerWidth=\"7\" \
         markerHeight=\"7\" orient=\"auto\"><path class=\"tip\" d=\"M0 0L8 4L0 8z\"/></marker>\
         </defs><g transform=\"translate({MARGIN} {MARGIN})\">\n"
    )
}

fn draw_shape(out: &mut String, shape: &Shape, states: &StepStates) {
    let Shape {
        x,
        y,
        width,
        height,
        ..
    } = *shape;
    let (state, symbol, tooltip) = state_style(states.get(&shape.path).map(|state| &state.counts));
    let failure = match states.failure(&shape.path) {
        "" => String::new(),
        failure => format!("\n{}", escape_xml(failure)),
    };
    let description: String = shape
        .description
        .lines()
        .flat_map(|line| ["\n".to_owned(), escape_xml(line)])
        .collect();
    let kind = match shape.kind {
        ShapeKind::Step | ShapeKind::Folded => "step",
        ShapeKind::Box => "box",
        ShapeKind::Branch => "branch",
    };

    let name = escape_xml(&shape.name);
    let _ = write!(
        out,
        "<g class=\"{kind} {state}\"><title>{}{tooltip}{description}{failure}</title>\
         <rect x=\"{x:.1}\" y=\"{y:.1}\" width=\"{width:.1}\" height=\"{height:.1}\" rx=\"5\"/>\
         <text x=\"{:.1}\" y=\"{:.1}\">{symbol}{name}</text>",
        escape_xml(&format_step_path(&shape.path)),
        x + TEXT_INSET,
        y + TEXT_BASELINE,
    );
    if !shape.note.is_empty() {
        // The extra characters leave room for the symbol before the name, and for a gap after it.
        let note_x = x + TEXT_INSET + width_of(&shape.name) + 3.5 * CHAR_WIDTH;
        let note = escape_xml(&shape.note);
        let _ = write!(
            out,
            "<text class=\"note\" x=\"{note_x:.1}\" y=\"{:.1}\">{note}</text>",
            y + TEXT_BASELINE
        );
    }
    out.push_str("</g>\n");
}

fn draw_line(out: &mut String, line: &Line) {
    let kind = match line.kind {
        EdgeKind::Next | EdgeKind::Needs => "line",
        EdgeKind::OnFailure => "line on-failure",
        EdgeKind::State => "line state",
    };

    let Some((x, y)) = line.points.first() else {
        return;
    };
    let _ = write!(
        out,
        "<path class=\"{kind}\" marker-end=\"url(#end)\" d=\"M{x:.1} {y:.1}"
    );
    // Each segment is a Bézier curve that starts and ends horizontally, so the joints are smooth.
    for pair in line.points.windows(2) {
        let (x, y) = pair[0];
        let (to_x, to_y) = pair[1];
        let middle = f64::midpoint(x, to_x);
        let _ = write!(
            out,
            "C{middle:.1} {y:.1} {middle:.1} {to_y:.1} {to_x:.1} {to_y:.1}"
        );
    }
    out.push_str("\"/>\n");
}

/// The CSS class, the symbol and the tooltip suffix of a shape.
fn state_style(counts: Option<&NodeCounts>) -> (&'static str, &'static str, String) {
    let Some(counts) = counts else {
        return ("", "", String::new());
    };
    let (class, symbol) = class_and_symbol(counts);
    let labels = [
        (counts.failed, "failed"),
        (counts.active, "running"),
        (counts.succeeded, "done"),
        (counts.waiting, "waiting"),
        (counts.skipped, "skipped"),
        (counts.cancelled, "cancelled"),
    ];
    let mut parts = Vec::new();
    for (count, label) in labels {
        if count == 0 {
            continue;
        }
        if counts.total() == 1 {
            parts.push(label.to_owned());
        } else {
            parts.push(format!("{count} {label}"));
        }
    }
    (class, symbol, format!(": {}", parts.join(", ")))
}

/// Escapes text and attribute values. Control characters, which XML forbids, are replaced.
pub fn escape_xml(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            character if character.is_control() => out.push('\u{fffd}'),
            character => out.push(character),
        }
    }
    out
}
