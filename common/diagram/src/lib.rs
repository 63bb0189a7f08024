//! Pictures of graphs and runs: where each step stands, and the formats in which it is drawn.

mod curves;
mod layers;
mod layout;
mod states;
mod svg;
mod text;
mod timeline;

use layout::{Line, Picture, Shape, ShapeKind, picture};
use svg::svg;

pub use curves::{Panel, curves_svg};
pub use states::States;
pub use svg::{Links, STYLE, escaped};
pub use text::{dot, json, mermaid};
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
    links: Links<'_>,
) -> Result<String, Error> {
    let steps = graph.step_count();
    if steps > STEPS_MAX {
        let message = format!("{steps} steps are too many for a picture that somebody can read");
        return Err(Error::new(Code::Usage, message)
            .with_detail(format!("pictures have at most {STEPS_MAX}"))
            .with_help("dagmar graph -o dot    for other programs"));
    }
    let picture = picture(graph);
    let mut states = States::of(&picture);
    for entry in entries {
        states.add(&entry?);
    }
    Ok(svg(&picture, &states, links))
}

#[cfg(test)]
mod tests;
