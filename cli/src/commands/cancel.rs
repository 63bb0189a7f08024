//! `dagmar cancel`: cancels a run.

use dagmar_api::new_request_id;
use dagmar_common::record::{RunState, RunStatus};

use crate::exit::Exit;
use crate::failure::Done;
use crate::render::progress::end_line;
use crate::session::{Session, default_cancel_reason, print_line};
use clap::Args;

#[derive(Clone, Debug, Args)]
pub struct CancelArguments {
    /// The run: a name, the beginning of one, or @latest
    #[arg(add = crate::completion::runs())]
    pub run: String,
    /// Kept in the run log
    #[arg(long)]
    pub reason: Option<String>,
}

pub fn perform(session: &Session, arguments: &CancelArguments) -> Done {
    let run = session.resolve_run("cancel", &arguments.run)?;
    let reason = arguments.reason.clone().unwrap_or_else(default_cancel_reason);
    let before = session.service.summary(&run)?;
    session.service.cancel(&run, new_request_id()?, &reason)?;
    if before.state() != RunState::Interrupted {
        print_line(format!("{run} is being cancelled"))?;
        return Ok(Exit::Success);
    }
    // An interrupted run has ended by now, and may have failed before it was interrupted.
    let summary = session.service.summary(&run)?;
    print_line(end_line(&summary, &session.out))?;
    Ok(if summary.status == RunStatus::Failed { Exit::Failed } else { Exit::Success })
}
