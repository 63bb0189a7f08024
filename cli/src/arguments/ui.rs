//! Arguments of `dagmar ui`.

use clap::Args;

use crate::commands::runs_and_files;

#[derive(Clone, Debug, Default, Args)]
pub struct UiArguments {
    /// A run, or a file from `dagmar export`; by default the list of runs
    #[arg(value_name = "RUN|FILE", add = runs_and_files())]
    pub run: Option<String>,
    /// The port of the page; a free one unless given
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    pub port: u16,
    /// Print the address, and open no browser
    #[arg(long)]
    pub no_browser: bool,
}
