//! Diagrams of graphs and runs: layouts, SVG, DOT, Mermaid and JSON, timelines, and metric charts.

mod layout;
mod metric_charts;
mod states;
mod sugiyama;
mod svg;
mod text_formats;
mod timeline;

use dagmar_run_log::RunLogEntry;
use dagmar_types::error::Error;
use dagmar_types::graph::Graph;
pub use layout::{Diagram, Line, Shape, ShapeKind};
pub use metric_charts::{MetricPanel, metrics_svg};
pub use states::{ShapeState, StepStates};
pub use svg::escape_xml;
use svg::svg;
pub use text_formats::{dot, json, mermaid};
pub use timeline::timeline_svg;

/// Renders a graph as SVG, with step states if there are run log entries.
pub fn draw(
    graph: &Graph,
    entries: impl IntoIterator<Item = Result<RunLogEntry, Error>>,
) -> Result<String, Error> {
    let diagram = Diagram::for_svg(graph)?;
    let mut states = StepStates::of(&diagram);
    for entry in entries {
        states.add(&entry?);
    }
    Ok(svg(&diagram, &states))
}

#[cfg(test)]
mod tests;
