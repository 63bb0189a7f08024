//! Arguments of the commands that run again what has run before.

use clap::{Args, Subcommand};

use super::{
    AmountArguments, CatalogArguments, ExportArguments, ImportArguments, MetricsArguments,
    OutputFormat,
};
use crate::commands::runs;

/// Commands that use what earlier runs have left.
#[derive(Clone, Debug, Subcommand)]
pub enum HistoryCommand {
    /// Run an old run again with its recorded code, and compare the results
    Reproduce(ReproduceArguments),
    /// Compare the metrics of runs, as a table or a chart
    Metrics(MetricsArguments),
    /// Trace and locate artifacts, or delete unreferenced ones
    Catalog(CatalogArguments),
    /// Write an ended run with its output and artifacts to one file
    Export(ExportArguments),
    /// Copy ended runs into this directory from an exported file, a cluster or a store
    Import(ImportArguments),
    /// Continue a run of this directory on a cluster
    Send(SendArguments),
}

#[derive(Clone, Debug, Args)]
pub struct SendArguments {
    /// The run, which has stopped: a name, the beginning of one, or @latest
    #[arg(add = runs())]
    pub run: String,
    /// The cluster: a name from `dagmar context`, HOST or HOST:PORT
    pub context: String,
    /// Return once the cluster has the run
    #[arg(long)]
    pub detach: bool,
    /// Print the run log as JSON on stdout when the run has ended
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    #[arg(hide_default_value = true)]
    pub output: OutputFormat,
    #[command(flatten)]
    pub amount: AmountArguments,
}

#[derive(Clone, Debug, Args)]
pub struct ResumeArguments {
    /// The run: a name, the beginning of one, or @latest
    #[arg(add = runs())]
    pub run: String,
    #[command(flatten)]
    pub amount: AmountArguments,
}

#[derive(Clone, Debug, Args)]
pub struct PauseArguments {
    /// The run: a name, the beginning of one, or @latest
    #[arg(add = runs())]
    pub run: String,
}

#[derive(Clone, Debug, Args)]
pub struct ReproduceArguments {
    /// The ended run: a name, the beginning of one, @latest or @failed
    #[arg(add = runs())]
    pub run: String,
    /// The name of the new run; by default one is generated
    #[arg(long, value_name = "ID")]
    pub run_id: Option<String>,
    /// Print every output, not only those that differ
    #[arg(short, long)]
    pub verbose: bool,
}
