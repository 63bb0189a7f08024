//! `dagmar cancel`: cancels a run.

use clap::Args;
use dagmar_api::{Cancellation, new_request_id};
use dagmar_daemon::user;
use dagmar_run_log::{RunState, RunStatus};

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::render::progress::end_line;
use crate::session::{Session, print_line};

#[derive(Clone, Debug, Args)]
pub struct CancelArguments {
    /// Run to cancel: an ID, a unique prefix or @latest
    #[arg(add = crate::completion::runs())]
    run: String,
    /// Reason to record in the run log
    #[arg(long)]
    reason: Option<String>,
}

pub fn execute(session: &Session, arguments: &CancelArguments) -> CommandResult {
    let run = session.resolve_run("cancel", &arguments.run)?;
    let reason = Cancellation::by(
        user::name(),
        arguments.reason.as_deref().unwrap_or_default(),
    );
    let was_interrupted = session.service.summary(&run)?.state() == RunState::Interrupted;
    session.service.cancel(&run, new_request_id()?, &reason)?;
    if !was_interrupted {
        print_line(format!("{run} is being cancelled"))?;
        return Ok(Exit::Success);
    }

    // An interrupted run has no process that could finish the cancellation later, so `cancel` has
    // already ended it. It ends as failed if it had failed before the interruption.
    let summary = session.service.summary(&run)?;
    print_line(end_line(&summary, &session.out))?;
    Ok(if summary.status == RunStatus::Failed {
        Exit::Failed
    } else {
        Exit::Success
    })
}
