//! `dagmar resume`: continues a paused or an interrupted run.

use clap::Args;
use dagmar_api::new_request_id;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::follow::{self, FollowOptions, Verbosity};
use crate::options::VerbosityArguments;
use crate::session::{Session, print_line};

#[derive(Clone, Debug, Args)]
pub struct ResumeArguments {
    /// Run to resume: an ID, a unique prefix or @latest
    #[arg(add = crate::completion::runs())]
    run: String,
    #[command(flatten)]
    verbosity: VerbosityArguments,
}

pub fn execute(session: &Session, arguments: &ResumeArguments) -> CommandResult {
    session.set_quiet(arguments.verbosity.quiet);
    let run = session.resolve_run("resume", &arguments.run)?;
    let follow_options = FollowOptions::new(Verbosity::from_flags(arguments.verbosity));
    let started = session
        .service
        .resume(&run, new_request_id()?, follow_options.start_mode())?;
    // An interrupted local run has lost its process, so this one executes it and must stay. A
    // paused run continues in its own process or on its cluster.
    if started.foreground.is_some() {
        return follow::to_end(session, started, follow_options);
    }
    print_line(format!("resumed {run}"))?;
    Ok(Exit::Success)
}
