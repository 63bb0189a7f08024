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

use dagmar_common::graph::Graph;
use dagmar_common::problem::{Code, Problem};
use dagmar_common::record::StoryEntry;

/// Steps in one picture. Larger graphs have no picture that somebody could read.
const STEPS_MAX: usize = 5_000;

/// Draws a graph with the states of its steps; without entries, there are none.
pub fn draw(
    graph: &Graph,
    entries: impl IntoIterator<Item = Result<StoryEntry, Problem>>,
    links: Links<'_>,
) -> Result<String, Problem> {
    let steps = graph.step_count();
    if steps > STEPS_MAX {
        let message = format!("{steps} steps are too many for a picture that somebody can read");
        return Err(Problem::new(Code::Usage, message)
            .because(format!("pictures have at most {STEPS_MAX}"))
            .try_this("dagmar graph -o dot    for other programs"));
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
