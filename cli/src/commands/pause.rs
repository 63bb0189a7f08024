//! `dagmar pause`: lets no other step of a run begin.

use crate::session::{print_line, user_name};
use dagmar_api::RunService;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::RunId;
use dagmar_common::record::follow::Detail;
use dagmar_common::record::{AttemptStatus, RunLogEntry, RunState};
use dagmar_runs::archive::Archive;

use crate::arguments::PauseArguments;
use crate::exit::Exit;
use crate::failure::Done;
use crate::reference::bracketed;
use dagmar_standalone::{Project, sources};

use super::Session;
use dagmar_api::new_request_id as request;

pub fn perform(session: &Session, arguments: &PauseArguments) -> Done {
    let run = session.resolve_run("pause", &arguments.run)?;
    session.service.pause(&run, request()?, Some(&user_name().unwrap_or_default()))?;
    print_line(format!("{run} is paused; running steps finish. To continue: dagmar resume {run}"))?;
    Ok(Exit::Success)
}

fn is_paused(runs: &dyn RunService, run: &RunId) -> Result<bool, Error> {
    Ok(runs.progress(run, 0)?.summary.state() == RunState::Paused)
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
