//! Diagrams of graphs and runs: SVG, DOT, Mermaid and JSON, timelines, and metric charts.

mod formats;
mod layout;
mod metric_charts;
mod states;
mod sugiyama;
mod svg;
mod timeline;

use dagmar_common::error::{Code, Error};
use dagmar_common::graph::Graph;
use dagmar_common::record::RunLogEntry;
pub use formats::{dot, json, mermaid};
use layout::{Diagram, Line, Shape, ShapeKind, diagram};
pub use metric_charts::{MetricPanel, metrics_svg};
pub use states::StepStates;
use svg::svg;
pub use svg::{DIAGRAM_CSS, SvgLinks, escape_xml};
pub use timeline::timeline_svg;

/// A diagram with more steps would be unreadable.
const STEPS_MAX: usize = 5_000;

/// Renders a graph as SVG, with step states if there are run log entries.
pub fn draw(
    graph: &Graph,
    entries: impl IntoIterator<Item = Result<RunLogEntry, Error>>,
    links: SvgLinks<'_>,
) -> Result<String, Error> {
    let steps = graph.step_count();
    if steps > STEPS_MAX {
        let message = format!("too many steps for a readable diagram: {steps}");
        return Err(Error::new(Code::Usage, message)
            .with_detail(format!("the limit is {STEPS_MAX}"))
            .with_help("dagmar graph -o dot    to render the graph with another tool"));
    }
    let diagram = diagram(graph);
    let mut states = StepStates::of(&diagram);
    for entry in entries {
        states.add(&entry?);
    }
    Ok(svg(&diagram, &states, links))
}

#[cfg(test)]
mod tests;
