//! `dagmar send`: continues a run of this directory on a cluster.

use std::path::Path;

use dagmar_standalone::send::Transfer;

use crate::failure::Done;
use crate::follow::{self, Verbosity, View};
use crate::options::AmountArguments;
use crate::options::OutputFormat;
use crate::render::plan::kept_steps;
use crate::session::Session;
use clap::Args;

#[derive(Clone, Debug, Args)]
pub struct SendArguments {
    /// The run, which has stopped: a name, the beginning of one, or @latest
    #[arg(add = crate::completion::runs())]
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

pub fn perform(local: &Session, arguments: &SendArguments, token_file: Option<&Path>) -> Done {
    let cluster_name = &*arguments.context;
    let cluster = local.connect(cluster_name, token_file)?;
    local.set_quiet(arguments.amount.quiet);
    local.project.check_state()?;
    let run = local.resolve_run("send", &arguments.run)?;
    let started =
        Transfer { directory: &local.directory, cluster: &cluster, cluster_name }.send(&run)?;
    let session = &local.on_cluster(cluster);

    let kept = kept_steps(started.plan.as_ref().map_or(0, |plan| plan.reused_count));
    session.notices().info(format!(
        "{run}  continues on {cluster_name}: {kept}\n  \
         its earlier output stays in this directory: dagmar logs {run}"
    ));
    follow::report_start(session, &started);
    if arguments.detach {
        return follow::report_detached(session, &run, arguments.output);
    }
    let view = View { answer: arguments.output, ..View::of(Verbosity::of(arguments.amount)) };
    follow::to_end(session, started, view)
}
