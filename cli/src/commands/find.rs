//! Lookup of runs for the commands that do not use only the service yet.

use std::sync::Arc;

use dagmar_api::RunService;
pub use dagmar_api::{interrupted, no_such_attempt, no_such_step};
use dagmar_common::error::Error;
use dagmar_common::ids::RunId;
use dagmar_common::record::RunState;
pub use dagmar_standalone::directory::{not_found as gone, taken_over};
use dagmar_standalone::live::Standing;
use dagmar_standalone::{Directory, Project};

use super::Session;
use crate::reference::Reference;

pub struct Known {
    /// Oldest first.
    pub runs: Vec<dagmar_common::record::RunSummary>,
}

pub fn known(session: &Session) -> Result<Known, Error> {
    let (mut runs, _) = dagmar_api::list_runs(&*session.service, Default::default(), usize::MAX)?;
    runs.reverse();
    Ok(Known { runs })
}

/// A run that a reference resolved to, ready for queries.
pub struct Found {
    pub run: RunId,
    pub path: Option<String>,
    pub attempt: Option<u32>,
    pub runs: Arc<dyn RunService>,
    pub is_interrupted: bool,
}

pub fn find(session: &Session, text: &str) -> Result<Found, Error> {
    let Reference { run, path, attempt } = Reference::parse(text)?;
    let run = session.service.resolve(&run)?;
    let runs = session.service.clone();
    let is_interrupted = runs.summary(&run)?.state() == RunState::Interrupted;
    Ok(Found { run, path, attempt, runs, is_interrupted })
}

pub fn settled(project: &Project, run: &RunId) -> Result<Option<Standing>, Error> {
    Directory::new(project.clone(), Default::default()).settled(run)
}

pub fn choose(session: &Session, reference: &Reference) -> Result<RunId, Error> {
    session.service.resolve(&reference.run)
}
