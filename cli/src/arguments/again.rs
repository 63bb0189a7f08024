//! Arguments of the commands that run again what has run before.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::{
    AmountArguments, CatalogArguments, ExportArguments, ImportArguments, MetricsArguments,
    OutputFormat, ParameterArguments,
};
use crate::commands::runs;

/// Commands that use what earlier runs have left.
#[derive(Clone, Debug, Subcommand)]
pub enum HistoryCommand {
    /// Continue an ended run with a changed pipeline; steps without a change keep their results
    Amend(AmendArguments),
    /// Say which steps would run, and which keep the results of an earlier run
    Plan(PlanArguments),
    /// Run an old run again with its own files, and compare all results
    Reproduce(ReproduceArguments),
    /// Compare the metrics of runs, as a table or a chart
    Metrics(MetricsArguments),
    /// Trace and locate artifacts, or delete unreferenced ones
    Catalog(CatalogArguments),
    /// Write an ended run with its output and artifacts to one file
    Export(ExportArguments),
    /// Copy ended runs into this directory from an exported file, a cluster or a store
    Import(ImportArguments),
    /// Let a run of this directory go on on a cluster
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
pub struct PlanArguments {
    /// The pipeline; without it pipeline.yaml or pipeline.yml
    pub file: Option<PathBuf>,
    /// The ended run whose results would be taken
    #[arg(long, value_name = "RUN", add = runs())]
    pub use_cached: Option<String>,
    #[command(flatten)]
    pub parameters: ParameterArguments,
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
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
pub struct RetryArguments {
    /// The run: a name, the beginning of one, @latest or @failed
    #[arg(add = runs())]
    pub run: String,
    /// Run this step again, and all that follows from it, instead of the failed steps, also while
    /// the run goes on; `MAP[3]` is an item, `MAP[3].STEP` a step in it. Repeat the flag for more
    #[arg(long, value_name = "NAME")]
    pub step: Vec<String>,
    /// Run this item of a map again; with several maps, --step names the map
    #[arg(long, value_name = "N")]
    pub item: Vec<u32>,
    /// Include failed steps whose failure was handled
    #[arg(long, conflicts_with_all = ["step", "item"])]
    pub all_failed: bool,
    /// Print the run log as JSON on stdout when the run has ended
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    #[arg(hide_default_value = true)]
    pub output: OutputFormat,
    #[command(flatten)]
    pub amount: AmountArguments,
}

#[derive(Clone, Debug, Args)]
pub struct AmendArguments {
    /// The ended run: a name, the beginning of one, @latest or @failed
    #[arg(add = runs())]
    pub run: String,
    /// The changed pipeline; without it the file that the run was started with
    pub file: Option<PathBuf>,
    #[command(flatten)]
    pub parameters: ParameterArguments,
    /// Print the run log as JSON on stdout when the run has ended
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    #[arg(hide_default_value = true)]
    pub output: OutputFormat,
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
