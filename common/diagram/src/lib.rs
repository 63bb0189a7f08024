//! Pictures of graphs and runs: where each step stands, and the formats in which it is drawn.

mod formats;
mod layers;
mod layout;
mod metrics;
mod states;
mod svg;
mod timeline;

use layout::{Diagram, Line, Shape, ShapeKind, diagram};
use svg::svg;

pub use formats::{dot, json, mermaid};
pub use metrics::{MetricPanel, metrics_svg};
pub use states::StepStates;
pub use svg::{DIAGRAM_CSS, SvgLinks, escape_xml};
pub use timeline::timeline_svg;

use dagmar_common::error::{Code, Error};
use dagmar_common::graph::Graph;
use dagmar_common::record::RunLogEntry;

/// Steps in one picture. Larger graphs have no picture that somebody could read.
const STEPS_MAX: usize = 5_000;

/// Draws a graph with the states of its steps; without entries, there are none.
pub fn draw(
    graph: &Graph,
    entries: impl IntoIterator<Item = Result<RunLogEntry, Error>>,
    links: SvgLinks<'_>,
) -> Result<String, Error> {
    let steps = graph.step_count();
    if steps > STEPS_MAX {
        let message = format!("{steps} steps are too many for a picture that somebody can read");
        return Err(Error::new(Code::Usage, message)
            .with_detail(format!("pictures have at most {STEPS_MAX}"))
            .with_help("dagmar graph -o dot    for other programs"));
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
