//! Arguments of `dagmar export`, `dagmar import` and `dagmar catalog`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use dagmar_common::time::Span;

use crate::commands::runs;

#[derive(Clone, Debug, Args)]
pub struct ExportArguments {
    /// The ended run: a name, the beginning of one, or @latest
    #[arg(add = runs())]
    pub run: String,
    /// The file to write; RUN.tar if not given
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
    /// Leave out the files that steps have handed on, and those of the project
    #[arg(long)]
    pub no_files: bool,
}

#[derive(Clone, Debug, Args)]
pub struct ImportArguments {
    /// A file from `dagmar export`
    pub file: PathBuf,
}

#[derive(Clone, Debug, Args)]
pub struct OpenArguments {
    /// A file from `dagmar export`
    pub file: PathBuf,
    /// A question in place of the page, such as `show @latest` or `logs @latest/STEP`
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "COMMAND")]
    pub question: Vec<String>,
}

#[derive(Clone, Debug, Args)]
pub struct CatalogArguments {
    #[command(subcommand)]
    pub action: CatalogAction,
}

#[derive(Clone, Debug, Subcommand)]
pub enum CatalogAction {
    /// Say which step made a file, from which files, and which steps used it
    Lineage {
        /// A file of this directory, RUN:FILE, or the beginning of a SHA-256
        file: String,
    },
    /// Print where files of runs are kept on this machine; those of a cluster are brought first
    Path {
        /// RUN:FILE, or a whole SHA-256
        #[arg(required = true)]
        files: Vec<String>,
    },
    /// Remove files that no run names any more
    Gc {
        /// The grace period: younger files stay
        #[arg(long, value_name = "TIME", value_parser = grace, default_value = "8d")]
        older_than: Span,
        /// Say how much would go, and remove nothing
        #[arg(long)]
        dry_run: bool,
    },
}

fn grace(text: &str) -> Result<Span, &'static str> {
    Span::parse_with_unit(text).ok_or("a length of time is written 90s, 10m, 2h or 8d")
}
