//! Arguments of `dagmar graph` and `dagmar timeline`.

use clap::{Args, ValueEnum};

use super::ParameterArguments;
use crate::commands::{runs, runs_and_files};

#[derive(Clone, Debug, Args)]
pub struct GraphArguments {
    /// A pipeline file, or a run: its steps then have their states
    #[arg(add = runs_and_files())]
    pub what: String,
    #[arg(short, long, value_enum, default_value_t = GraphFormat::Mermaid)]
    pub output: GraphFormat,
    #[command(flatten)]
    pub parameters: ParameterArguments,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum GraphFormat {
    /// A picture
    Svg,
    /// The picture in a page; for a run with its timeline and output, too
    Html,
    /// Text that Markdown files of GitHub and GitLab show as a picture
    Mermaid,
    /// For Graphviz
    Dot,
    /// Steps and the lines between them
    Json,
    /// The whole graph as the message dagmar.v1.Graph, for programs
    Proto,
}

#[derive(Clone, Debug, Args)]
pub struct TimelineArguments {
    /// A run, or RUN/MAP for the items of a map
    #[arg(add = runs())]
    pub run: String,
    #[arg(short, long, value_enum, default_value_t = TimelineFormat::Svg)]
    pub output: TimelineFormat,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum TimelineFormat {
    /// A picture
    Svg,
    /// One page with the timeline, the graph and the output, to send to somebody
    Html,
}
