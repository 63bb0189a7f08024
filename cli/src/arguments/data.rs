//! Arguments of `dagmar export`, `dagmar import` and `dagmar catalog`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use dagmar_common::time::Span;

use super::OutputFormat;
use crate::commands::runs;

#[derive(Clone, Debug, Args)]
pub struct ExportArguments {
    /// The ended run: an id, a unique prefix, or @latest
    #[arg(add = runs())]
    pub run: String,
    /// The file to write; RUN.tar if not given
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
    /// Leave out the artifacts and the files of the project
    #[arg(long)]
    pub no_files: bool,
}

#[derive(Clone, Debug, Args)]
pub struct ImportArguments {
    /// A file from `dagmar export`, a store such as s3://BUCKET/PREFIX, or with --on a run of that
    /// cluster. By default, the store that the configuration names
    #[arg(value_name = "FILE|URL|RUN")]
    pub source: Option<String>,
    /// The configuration with which the runs were started
    #[arg(short, long, value_name = "FILE", conflicts_with = "source")]
    pub config: Option<PathBuf>,
}

#[derive(Clone, Debug, Args)]
pub struct CatalogArguments {
    #[command(subcommand)]
    pub action: CatalogAction,
    #[arg(short, long, global = true, value_enum, default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
}

#[derive(Clone, Debug, Subcommand)]
pub enum CatalogAction {
    /// Show which steps produced a file, from which inputs, and which steps used it
    Lineage {
        /// A file in this directory, RUN:FILE, or a prefix of a SHA-256
        file: String,
    },
    /// Print the local paths of artifacts, after downloading those of a cluster
    Path {
        /// RUN:FILE, or a whole SHA-256
        #[arg(required = true)]
        files: Vec<String>,
    },
    /// Delete files that no run references
    Gc {
        /// The grace period: newer files are kept
        #[arg(long, value_name = "TIME", value_parser = grace, default_value = "8d")]
        older_than: Span,
        /// Count the files without deleting them
        #[arg(long)]
        dry_run: bool,
    },
}

fn grace(text: &str) -> Result<Span, &'static str> {
    Span::parse_with_unit(text).ok_or("a length of time is written 90s, 10m, 2h or 8d")
}
