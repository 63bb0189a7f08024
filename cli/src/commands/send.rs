//! `dagmar send`: continues a run of this directory on a cluster.
//!
//! The run must have stopped. Its successful steps keep their results, and the cluster executes the
//! rest. [`Transfer`] does the work; this module reports it and then follows the run.

use clap::Args;
use dagmar_standalone::send::send;

use crate::failure::CommandResult;
use crate::follow::{self, FollowOptions};
use crate::options::{OutputFormat, VerbosityArguments};
use crate::render::plan::reused_steps;
use crate::session::BaseSession;

#[derive(Clone, Debug, Args)]
pub struct SendArguments {
    /// Stopped run to send: an ID, a unique prefix or @latest
    #[arg(add = crate::completion::runs())]
    run: String,
    /// Destination cluster: a context name, HOST, HOST:PORT or an https:// URL
    context: String,
    /// Return as soon as the cluster has accepted the run
    #[arg(long)]
    detach: bool,
    /// Output format. `json` prints the run log when the run finishes
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    #[arg(hide_default_value = true)]
    output: OutputFormat,
    #[command(flatten)]
    verbosity: VerbosityArguments,
}

pub fn execute(session: &BaseSession, arguments: &SendArguments) -> CommandResult {
    let cluster_name = &*arguments.context;
    let cluster = session.connect(cluster_name)?;
    session.set_quiet(arguments.verbosity.quiet);
    let local = session.local()?;
    let run = local.resolve_run("send", &arguments.run)?;
    let started = send(local.directory()?, &run, &cluster, cluster_name)?;
    let session = &local.on_cluster(cluster);

    let reused = reused_steps(started.plan.as_ref().map_or(0, |plan| plan.reused_count));
    // A notice repeats the user's `--namespace` in each command that it suggests, unless that has
    // `--local`. The `dagmar logs` below reads this directory, and would refuse a namespace.
    let local_flag = if session.namespace_flag().is_some() {
        " --local"
    } else {
        ""
    };

    session.notices().info(format!(
        "{run}  continues on {cluster_name}: {reused}\n  earlier logs remain in this directory: \
         dagmar logs {run}{local_flag}"
    ));
    follow::report_start(session, &started);
    if arguments.detach {
        return follow::report_detached(session, &run, arguments.output);
    }
    let follow_options = FollowOptions::from_flags(arguments.verbosity, arguments.output);
    follow::to_end(session, started, follow_options)
}
