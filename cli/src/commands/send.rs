//! `dagmar send`: continues a run of this directory on a cluster.

use std::path::Path;

use clap::Args;
use dagmar_standalone::send::Transfer;

use crate::failure::CommandResult;
use crate::follow::{self, FollowOptions};
use crate::options::{OutputFormat, VerbosityArguments};
use crate::render::plan::reused_steps;
use crate::session::Session;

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
    pub verbosity: VerbosityArguments,
}

pub fn execute(
    local: &Session,
    arguments: &SendArguments,
    token_file: Option<&Path>,
) -> CommandResult {
    let cluster_name = &*arguments.context;
    let cluster = local.connect(cluster_name, token_file)?;
    local.set_quiet(arguments.verbosity.quiet);
    local.project.check_state()?;
    let run = local.resolve_run("send", &arguments.run)?;
    let started =
        Transfer { directory: &local.directory, cluster: &cluster, cluster_name }.send(&run)?;
    let session = &local.on_cluster(cluster);

    let reused = reused_steps(started.plan.as_ref().map_or(0, |plan| plan.reused_count));
    session.notices().info(format!(
        "{run}  continues on {cluster_name}: {reused}\n  \
         its earlier output stays in this directory: dagmar logs {run}"
    ));
    follow::report_start(session, &started);
    if arguments.detach {
        return follow::report_detached(session, &run, arguments.output);
    }
    let follow_options = FollowOptions::from_flags(arguments.verbosity, arguments.output);
    follow::to_end(session, started, follow_options)
}
