//! `dagmar pause`: stops new steps of a run from starting.

use clap::Args;
use dagmar_api::new_request_id;
use dagmar_daemon::user;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::session::{Session, print_line};

#[derive(Clone, Debug, Args)]
pub struct PauseArguments {
    /// Run to pause: an ID, a unique prefix or @latest
    #[arg(add = crate::completion::runs())]
    run: String,
}

pub fn execute(session: &Session, arguments: &PauseArguments) -> CommandResult {
    let run = session.resolve_run("pause", &arguments.run)?;
    session
        .service
        .pause(&run, new_request_id()?, Some(user::name()))?;
    print_line(session.suggesting(&format!(
        "{run} is paused; running steps will finish. To continue: dagmar resume {run}"
    )))?;
    Ok(Exit::Success)
}
