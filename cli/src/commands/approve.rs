//! `dagmar approve`: answers a step that waits for an approval.

use clap::Args;
use dagmar_api::ApprovalRequest;
use dagmar_common::step_path::format_step_path;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::run_reference::Reference;
use crate::session::{Session, print_line, user_name};

#[derive(Clone, Debug, Args)]
pub struct ApproveArguments {
    /// The step, such as etl-42/deploy; only the run, if no other step of it waits for an approval
    #[arg(value_name = "RUN/STEP", add = crate::completion::runs())]
    pub step: String,
    /// Refuse: the step fails
    #[arg(long)]
    pub refuse: bool,
    /// Kept in the run log, with your name
    #[arg(short, long, default_value_t, hide_default_value = true)]
    pub message: String,
}

pub fn execute(session: &Session, arguments: &ApproveArguments) -> CommandResult {
    let Reference { run, path, .. } = Reference::parse(&arguments.step)?;
    let run = session.service.resolve(&run)?;
    let approval = ApprovalRequest {
        path,
        is_approved: !arguments.refuse,
        user: user_name().unwrap_or_else(|| format!("user {}", rustix::process::getuid().as_raw())),
        comment: arguments.message.clone(),
    };
    let path = session.service.approve(&run, &approval)?;
    let verdict = if arguments.refuse { "refused" } else { "approved" };
    print_line(format!("{run}/{} is {verdict}", format_step_path(&path)))?;
    Ok(Exit::Success)
}
