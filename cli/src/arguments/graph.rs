//! Arguments of `dagmar graph`.

use clap::{Args, ValueEnum};

use super::ParameterArguments;
use crate::commands::runs_and_files;

#[derive(Clone, Debug, Args)]
pub struct GraphArguments {
    /// A pipeline file, or a run, whose steps are drawn with their states
    #[arg(value_name = "FILE|RUN", add = runs_and_files())]
    pub target: String,
    /// Draw when the steps of a run waited and ran; RUN/MAP draws the items of a map
    #[arg(long)]
    pub timeline: bool,
    /// By default mermaid, or svg with --timeline
    #[arg(short, long, value_enum)]
    pub output: Option<GraphFormat>,
    #[command(flatten)]
    pub parameters: ParameterArguments,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum GraphFormat {
    /// An image
    Svg,
    /// A self-contained page; for a run also with its timeline, parameters and output
    Html,
    /// Text that GitHub and GitLab render in Markdown
    Mermaid,
    /// For Graphviz
    Dot,
    /// Nodes and edges
    Json,
    /// The whole graph as the message dagmar.v1.Graph, for programs
    Proto,
}
