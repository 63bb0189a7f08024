//! `dagmar approve`: answers a step that waits for an approval.

use clap::Args;
use dagmar_api::ApprovalRequest;
use dagmar_daemon::user;
use dagmar_types::step_path::format_step_path;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::run_reference::Reference;
use crate::session::{Session, print_line};

#[derive(Clone, Debug, Args)]
pub struct ApproveArguments {
    /// Step to approve, such as etl-42/deploy. RUN is enough if only one step is awaiting approval
    #[arg(value_name = "RUN/STEP", add = crate::completion::runs())]
    step: String,
    /// Reject the approval, which fails the step
    #[arg(long)]
    reject: bool,
    /// Comment to record in the run log with your user name
    #[arg(short, long, default_value_t, hide_default_value = true)]
    message: String,
}

pub fn execute(session: &Session, arguments: &ApproveArguments) -> CommandResult {
    let Reference { run, path, .. } = Reference::parse(&arguments.step)?;
    let run = session.service.resolve(&run)?;
    let approval = ApprovalRequest {
        path,
        is_approved: !arguments.reject,
        user: user::name().to_owned(),
        // A coordinator determines the role itself.
        role: None,
        comment: arguments.message.clone(),
    };
    let path = session.service.approve(&run, &approval)?;
    let verdict = if arguments.reject {
        "rejected"
    } else {
        "approved"
    };
    print_line(format!("{verdict} {run}/{}", format_step_path(&path)))?;
    Ok(Exit::Success)
}
