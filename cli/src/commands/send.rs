//! `dagmar send`: continues a run of this directory on a cluster.

use dagmar_common::error::{Code, Error};
use dagmar_standalone::send::Transfer;

use crate::arguments::SendArguments;
use crate::failure::Done;
use crate::follow::{self, Verbosity, View};
use crate::render::plan::kept_steps;
use crate::session::Session;

pub fn perform(session: &Session, arguments: &SendArguments) -> Done {
    let Some(cluster) = &session.cluster else {
        return Err(Error::new(Code::Usage, "no cluster is named").into());
    };
    session.set_quiet(arguments.amount.quiet);
    let (local, cluster_name) = (session.local(), &*arguments.context);
    local.project.check_state()?;
    let run = local.resolve_run("send", &arguments.run)?;
    let started = Transfer { directory: &local.directory, cluster, cluster_name }.send(&run)?;

    let kept = kept_steps(started.plan.as_ref().map_or(0, |plan| plan.kept));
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
