//! `dagmar shell`: a shell in a step of an earlier run.
//!
//! The shell is itself a temporary local run, which gets the recorded parameters and files of that
//! step.

use clap::Args;
use dagmar_proto::v1::RemoveRunsRequest;
use dagmar_standalone::shell::StepShell;
use dagmar_types::error::{Code, Error};

use crate::completion::runs;
use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::follow::{self, FollowOptions};
use crate::session::{RunTarget, Session};

#[derive(Clone, Debug, Args)]
pub struct ShellArguments {
    /// Step to open a shell for (RUN/STEP)
    #[arg(add = runs())]
    step: String,
    /// Start the shell in the working tree instead of a copy
    #[arg(long)]
    in_place: bool,
    /// Let a run that was not started in this directory read secrets from your files
    #[arg(long)]
    allow_secret_files: bool,
}

pub fn execute(session: &Session, arguments: &ShellArguments) -> CommandResult {
    let RunTarget { run, path, attempt } = session.resolve(&arguments.step)?;
    let Some(path) = path else {
        let error = Error::new(Code::Usage, "expected a step, found a run");
        return Err(error.with_help(format!("dagmar shell {run}/STEP")).into());
    };
    let shell = StepShell::prepare(&*session.service, &run, &path, attempt, arguments.in_place)?;
    if !arguments.allow_secret_files {
        shell.check_secret_files(&*session.service)?;
    }

    // The shell runs on this machine, wherever the step ran.
    let mut local = session.local()?;
    // A live progress display would draw over the shell.
    local.err.is_live = false;
    let started = shell.start(&*session.service, local.directory()?)?;
    let run_ids = vec![started.run.to_string()];
    let exit = follow::to_end(&local, started, FollowOptions::silent())?;

    // Remove the shell's run, or it would keep values and files of the earlier run after that run
    // is deleted. If it has failed, keep it, because its record says why no shell started.
    if exit != Exit::Failed {
        local.service.remove(RemoveRunsRequest {
            run_ids,
            ..Default::default()
        })?;
    }
    Ok(exit)
}
