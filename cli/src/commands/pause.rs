//! `dagmar pause`: lets no other step of a run begin.

use std::io::Write;

use dagmar_api::RunService;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::RunId;
use dagmar_common::record::follow::Detail;
use dagmar_common::record::words::PAUSED;
use dagmar_common::record::{AttemptStatus, RunLogEntry, RunStatus};
use dagmar_runs::archive::Archive;

use crate::arguments::PauseArguments;
use crate::exit::Exit;
use crate::failure::Done;
use crate::reference::{Reference, bracketed};
use dagmar_standalone::{Project, sources};

use super::cancel::request;
use super::find::find;
use super::{Session, stdout};

pub fn perform(session: &Session, arguments: &PauseArguments) -> Done {
    Reference::parse_run("pause", &arguments.run)?;
    let found = find(session, &arguments.run)?;
    let run = &found.run;
    if found.is_interrupted {
        let message = format!("{run} is interrupted, so none of its steps begins");
        return Err(Error::new(Code::Interrupted, message)
            .with_help(format!("dagmar resume {run}    continues it"))
            .into());
    }
    let user = std::env::var("USER").unwrap_or_default();
    found.runs.pause(run, request()?, Some(&user))?;
    let mut out = stdout();
    writeln!(out, "{run} is paused; steps that run end. It goes on with: dagmar resume {run}")?;
    out.flush()?;
    Ok(Exit::Success)
}

fn is_paused(runs: &dyn RunService, run: &RunId) -> Result<bool, Error> {
    let now = runs.progress(run, 0)?.summary;
    Ok(now.status == RunStatus::Running && now.reason.starts_with(PAUSED))
}

/// Cancels a paused run in which no step runs any more, and waits for its end. Other runs stay as
/// they are, and so does a run for which `check` refuses what is to follow. The run is to go on
/// in the way that `how` says.
pub fn cancel(
    session: &Session,
    runs: &dyn RunService,
    run: &RunId,
    how: &str,
    check: &dyn Fn() -> Result<(), Error>,
) -> Result<(), Error> {
    if !is_paused(runs, run)? {
        return Ok(());
    }
    for entry in runs.run_log(run)?.entries {
        let RunLogEntry::Node(node) = entry? else { continue };
        if node.attempts.last().is_some_and(|last| last.status == AttemptStatus::Running) {
            let step = format!("{run}/{}", bracketed(&node.path));
            return Err(Error::new(Code::StillRunning, format!("{step} still runs"))
                .with_help(format!("dagmar why {run}    says when it has ended"))
                .with_help(format!("dagmar cancel {run}    ends it now")));
        }
    }
    check()?;
    let changes = runs.watch(run, Detail::Steps)?;
    runs.leave(run, request()?, &format!("ended in a pause, to go on {how}"))?;
    changes.iter().for_each(drop);
    session.hint(&format!("{run}  has ended in its pause; if it does not go on now, use `retry`"));
    Ok(())
}

/// The archive that a paused run of this directory would leave.
pub fn draft(project: &Project, runs: &dyn RunService, run: &RunId) -> Result<Archive, Error> {
    let (run_log, live) = (runs.run_log(run)?, project.live().join(run.as_str()));
    let sources = sources::end([project.root(), &live], &run_log.decode_graph()?, &run_log.record)?;
    Archive::draft(&project.history(), run_log, sources)
}

/// Lets a paused run go on; false if it is not paused.
pub fn end(runs: &dyn RunService, run: &RunId) -> Result<bool, Error> {
    let is_paused = is_paused(runs, run)?;
    if is_paused {
        runs.pause(run, request()?, None)?;
    }
    Ok(is_paused)
}
