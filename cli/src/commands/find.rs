//! Lookup of runs for the commands that do not use only the service yet.

use std::sync::Arc;

use dagmar_api::RunService;
pub use dagmar_api::interrupted;
use dagmar_common::error::{Code, Error, shell_word};
use dagmar_common::ids::RunId;
use dagmar_common::record::{CodeIdentity, RunRecord, RunState, RunSummary};
use dagmar_runs::archive::Archive;
pub use dagmar_standalone::directory::{not_found as gone, taken_over};
use dagmar_standalone::live::{self, Standing};
use dagmar_standalone::{Directory, Project, git};

use super::Session;
use crate::reference::{Reference, bracketed};

pub struct Known {
    /// Oldest first.
    pub runs: Vec<RunSummary>,
    /// The standing of the live runs among them.
    pub standings: std::collections::BTreeMap<RunId, Standing>,
    pub damage: Vec<String>,
}

pub fn known(session: &Session) -> Result<Known, Error> {
    if session.cluster.is_some() {
        let (mut runs, _) =
            dagmar_api::list_runs(&*session.service, Default::default(), usize::MAX)?;
        runs.reverse();
        return Ok(Known { runs, standings: Default::default(), damage: Vec::new() });
    }
    let damage = std::cell::RefCell::new(Vec::new());
    let all = session.directory.scan(None, |it| damage.borrow_mut().push(it.to_owned()))?;
    let live = all.iter().filter(|(_, standing)| *standing != Standing::Ended);
    let standings = live.map(|(run, standing)| (run.run_id.clone(), standing.clone())).collect();
    let runs = all.into_iter().map(|(run, _)| run).collect();
    Ok(Known { runs, standings, damage: damage.into_inner() })
}

/// A run that a reference resolved to, ready for queries.
pub struct Found {
    pub run: RunId,
    pub path: Option<String>,
    pub attempt: Option<u32>,
    pub runs: Arc<dyn RunService>,
    pub is_interrupted: bool,
    /// Name of the pipeline; if empty, the record's context has it.
    pub pipeline: String,
    pub code: Vec<CodeIdentity>,
}

impl Found {
    /// The commits of the run: those that this directory has noted, or those that a cluster got.
    pub fn code_of(&self, record: &RunRecord) -> Vec<CodeIdentity> {
        match self.code.is_empty() {
            true => record.context.code_identities.clone(),
            false => self.code.clone(),
        }
    }
}

pub fn find(session: &Session, text: &str) -> Result<Found, Error> {
    let Reference { run, path, attempt } = Reference::parse(text)?;
    let run = session.service.resolve(&run)?;
    let runs = session.service.clone();
    let (pipeline, code) = Default::default();
    let mut found = Found { run, path, attempt, runs, is_interrupted: false, pipeline, code };
    if session.cluster.is_some() {
        return Ok(found);
    }
    let (project, run) = (&session.project, &found.run);
    let standing = live::look(project, run)?;
    if standing == Some(Standing::Interrupted) {
        found.is_interrupted = found.runs.summary(run)?.state() == RunState::Interrupted;
    }
    found.code = git::remembered(&project.live().join(run.as_str()))?;
    if found.code.is_empty()
        && let Ok(Some(archive)) = Archive::newest(&project.history(), run)
    {
        (found.pipeline, found.code) = (archive.manifest.pipeline, archive.manifest.code);
    }
    Ok(found)
}

pub fn settled(project: &Project, run: &RunId) -> Result<Option<Standing>, Error> {
    Directory::new(project.clone(), Default::default()).settled(run)
}

pub fn choose(session: &Session, reference: &Reference) -> Result<RunId, Error> {
    session.service.resolve(&reference.run)
}

/// Error for a path that is not in the run.
pub fn no_such_step(run: &RunId, path: &str) -> Error {
    Error::new(Code::NotFound, format!("{run} has no step {}", bracketed(path)))
        .with_help(format!("dagmar show {run}"))
}

pub fn no_such_attempt(run: &RunId, path: &str, number: u32) -> Error {
    let step = format!("{run}/{}", bracketed(path));
    Error::new(Code::NotFound, format!("{step} has no attempt {number}"))
        .with_help(format!("dagmar show {}", shell_word(&step)))
}
