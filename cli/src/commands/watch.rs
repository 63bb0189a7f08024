//! `dagmar watch`: the progress of a run that another process works on, and how it ends.

use std::sync::Arc;

use dagmar_api::RunService;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::RunId;
use dagmar_common::record::RunStatus;

use crate::arguments::WatchArguments;
use crate::failure::{Done, Failure};
use crate::reference::Reference;
use dagmar_client::Client;
use dagmar_standalone::live::{self, Standing};

use super::find::{choose, find, interrupted};
use super::follow::{Verbosity, View};
use super::{Session, remote};

/// Looks for the archive of a run that has just ended.
const LOOKS_MAX: u32 = 20;

pub fn perform(session: &Session, arguments: &WatchArguments) -> Done {
    let run = choose(session, &Reference::parse_run("watch", &arguments.run)?)?;
    let verbosity = Verbosity::of(arguments.amount);
    let view = View { verbosity, has_output: arguments.logs, answer: arguments.output };
    if let Some(owner) = owner(session, &run)? {
        let watched = remote::watch(session, &owner, &run, view);
        let is_here = session.cluster.is_none();
        if watched.is_err()
            && is_here
            && live::look(&session.project, &run)? == Some(Standing::Interrupted)
        {
            return Err(interrupted(&run).into());
        }
        watched?;
    }
    for _ in 1..LOOKS_MAX {
        match tell(session, &run, view) {
            // The process that owned the run has ended, or is about to.
            Err(Failure::Error(error)) if error.code == Code::Unreachable => {
                std::thread::sleep(std::time::Duration::from_millis(50));
            }
            told => return told,
        }
    }
    tell(session, &run, view)
}

/// The process that works on a run which has not ended.
fn owner(session: &Session, run: &RunId) -> Result<Option<Arc<Client>>, Error> {
    if let Some(cluster) = &session.cluster {
        let has_ended = cluster.run_log(run)?.record.status != RunStatus::Running;
        return Ok((!has_ended).then(|| cluster.clone()));
    }
    match live::look(&session.project, run)? {
        Some(Standing::Owned(owner)) => Ok(Some(Arc::new(owner.connect(run)?))),
        _ => Ok(None),
    }
}

fn tell(session: &Session, run: &RunId, view: View) -> Done {
    let found = find(session, run.as_str())?;
    if found.is_interrupted {
        let message = format!("{run} was interrupted, and nothing works on it");
        let error = Error::new(Code::Interrupted, message);
        return Err(error.with_help(format!("dagmar resume {run}    continues it")).into());
    }
    remote::tell_end(session, &*found.runs, run, view)
}
