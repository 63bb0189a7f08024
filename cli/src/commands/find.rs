//! Lookup of runs: from a reference to a run that can be queried, live, interrupted or archived.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dagmar_api::RunService;
use dagmar_common::error::{Code, Error, shell_word};
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::record::{CodeIdentity, Counts, RunRecord, RunStatus, RunSummary};
use dagmar_common::time::WallTime;
use dagmar_runs::ArchivedRuns;
use dagmar_runs::archive::Archive;

use super::Session;
use crate::reference::{Reference, bracketed};
use dagmar_common::ids::check_run_id;
use dagmar_standalone::live::{self, Live, Standing};
use dagmar_standalone::{Project, git};

/// The time that a process gets to archive its run after the end.
const ARCHIVED_WITHIN: Duration = Duration::from_secs(2);
const LOOKS_AGAIN_AFTER: Duration = Duration::from_millis(5);

/// All runs of a directory.
#[derive(Debug, Default)]
pub struct Known {
    /// Oldest first. A live run's row holds only its name and its start.
    pub runs: Vec<RunSummary>,
    /// Standing of the live runs among them.
    pub standings: BTreeMap<RunId, Standing>,
    /// Ended runs that were left out, since they are older than those that were asked for.
    pub older: usize,
    /// One sentence for each run or index line that could not be read.
    pub damage: Vec<String>,
}

pub fn known(session: &Session) -> Result<Known, Error> {
    newest(session, None)
}

/// The runs that were submitted last; a directory with very many need not be read whole for that.
pub fn newest(session: &Session, most: Option<usize>) -> Result<Known, Error> {
    match &session.cluster {
        Some(cluster) => Ok(Known { runs: cluster.list()?, ..Known::default() }),
        None => newest_here(&session.project, most),
    }
}

fn newest_here(project: &Project, most: Option<usize>) -> Result<Known, Error> {
    let (history, name) = (project.history(), |name: &str| check_run_id(name).ok());
    let (ended, all) = match most {
        Some(most) => history.newest(most, name)?,
        None => (history.list(name)?, 0),
    };
    let older = all.saturating_sub(ended.runs.len());
    let mut known = Known { runs: ended.runs, damage: ended.damage, older, ..Known::default() };
    for (run, standing) in live::list(project)? {
        // With an archive of its generation the run has ended, although its owner died before
        // removing the live directory. An older archive is that of a run that is being retried.
        let generation = live::generation(project, &run);
        let ended = known.runs.iter().position(|ended| ended.run_id == run);
        match ended {
            Some(place) if known.runs[place].generation >= generation => continue,
            Some(place) => drop(known.runs.remove(place)),
            None => {}
        }
        match standing {
            Ok(standing) => {
                known.runs.push(row_of_live(project, &run));
                known.standings.insert(run, standing);
            }
            Err(error) => known.damage.push(error.message),
        }
    }
    known.runs.sort_by(|a, b| (a.submitted, &a.run_id).cmp(&(b.submitted, &b.run_id)));
    Ok(known)
}

fn row_of_live(project: &Project, run: &RunId) -> RunSummary {
    let owner = live::owner(project, run).ok().flatten();
    let started = owner.and_then(|owner| owner.started.parse::<jiff::Timestamp>().ok());
    // Without the owner file, the directory's time stands in for the start.
    let started = started.or_else(|| {
        let changed = std::fs::metadata(project.live().join(run.as_str())).ok()?.modified().ok()?;
        changed.try_into().ok()
    });
    RunSummary {
        run_id: run.clone(),
        tag: String::new(),
        pipeline: live::pipeline(project, run),
        generation: live::generation(project, run),
        graph: Digest::default(),
        status: RunStatus::Running,
        reason: String::new(),
        submitted: WallTime(started.map_or(0, |at| at.as_microsecond())),
        ended: None,
        first: None,
        counts: Counts::default(),
    }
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

/// Lookups of a run that changes hands meanwhile.
const LOOKS_MAX: u32 = 3;

pub fn find(session: &Session, text: &str) -> Result<Found, Error> {
    let reference = Reference::parse(text)?;
    let run = choose(session, &reference)?;
    if let Some(cluster) = &session.cluster {
        return Ok(found(&reference, &run, cluster.clone()));
    }
    let mut looks = 0;
    loop {
        looks += 1;
        let standing = live::look(&session.project, &run)?;
        match open(session, &reference, &run, standing.as_ref()) {
            // The run changed hands during the lookup, so this error is outdated: look again.
            Err(error)
                if error.code != Code::NotFound
                    && looks < LOOKS_MAX
                    && live::look(&session.project, &run)? != standing => {}
            opened => return opened,
        }
    }
}

fn open(
    session: &Session,
    reference: &Reference,
    run: &RunId,
    standing: Option<&Standing>,
) -> Result<Found, Error> {
    let project = &session.project;
    let found = |runs| found(reference, run, runs);
    let live_dir = project.live().join(run.as_str());
    let archive = match Archive::newest(&project.history(), run) {
        // The archive is damaged, but the live directory that it was written from is still there.
        Err(_) if live_dir.is_dir() => None,
        found => found?,
    };
    let ended = |archive: Archive| {
        let (pipeline, code) = (archive.manifest.pipeline.clone(), archive.manifest.code.clone());
        let logs = Arc::new(dagmar_standalone::interrupted::StoredLogs(archive.logs()));
        Found { pipeline, code, ..found(Arc::new(ArchivedRuns::new(archive, logs))) }
    };
    let is_live = matches!(standing, Some(Standing::Owned(_) | Standing::Interrupted));
    // The archive of an earlier generation is not the run that is being retried.
    let is_settled = |archive: &Archive| {
        !is_live || live::generation(project, run) <= archive.manifest.record.generation
    };
    let earlier = match archive {
        Some(archive) if is_settled(&archive) => return Ok(ended(archive)),
        earlier => earlier,
    };
    match standing {
        Some(Standing::Owned(owner)) => {
            let client = Arc::new(owner.connect(run)?);
            Ok(Found { code: git::remembered(&live_dir)?, ..found(client) })
        }
        Some(Standing::Interrupted) => {
            let Some(runs) = live::look_into(project, run, dagmar_standalone::interrupted::look)?
            else {
                return Err(taken_over(run));
            };
            if runs.list()?.is_empty() {
                let live = Live::adopt(project, run)?.ok_or_else(|| taken_over(run))?;
                let error = never_accepted(live);
                // A retry that was never accepted leaves the run as it was.
                return earlier.map(ended).ok_or(error);
            }
            let code = git::remembered(&live_dir)?;
            Ok(Found { is_interrupted: true, code, ..found(runs) })
        }
        // The run ended between the two looks, when its archive was not there yet.
        Some(Standing::Ended) | None => Err(gone(run)),
    }
}

/// The standing of a run. While the process of a run that has ended still archives it, this waits.
pub fn settled(project: &Project, run: &RunId) -> Result<Option<Standing>, Error> {
    let give_up_at = Instant::now() + ARCHIVED_WITHIN;
    loop {
        let standing = live::look(project, run)?;
        let Some(Standing::Owned(owner)) = &standing else { return Ok(standing) };
        // A process that archives its run does not answer any more.
        let progress = owner.connect(run).and_then(|runs| runs.progress(run, 0));
        let runs = progress.is_ok_and(|now| now.summary.status == RunStatus::Running);
        if runs {
            return Ok(standing);
        }
        if Instant::now() >= give_up_at {
            // The process may have ended while its answer was waited for.
            return live::look(project, run);
        }
        std::thread::sleep(LOOKS_AGAIN_AFTER);
    }
}

fn found(reference: &Reference, run: &RunId, runs: Arc<dyn RunService>) -> Found {
    Found {
        run: run.clone(),
        path: reference.path.clone(),
        attempt: reference.attempt,
        runs,
        is_interrupted: false,
        pipeline: String::new(),
        code: Vec::new(),
    }
}

pub fn choose(session: &Session, reference: &Reference) -> Result<RunId, Error> {
    // An exact name of a run here needs no list of all runs.
    if session.cluster.is_none()
        && let Ok(run) = check_run_id(&reference.run)
        && live::look(&session.project, &run)?.is_some()
    {
        return Ok(run);
    }
    reference.choose(&known(session)?.runs)
}

pub fn taken_over(run: &RunId) -> Error {
    Error::new(Code::StillRunning, format!("another process has just taken over {run}"))
        .with_help(format!("dagmar show {run}"))
}

/// Removes a log without a run. Its process died while the graph was being written, so the
/// submission was never acknowledged.
pub fn never_accepted(live: Live) -> Error {
    let run = live.run().clone();
    let is_retry = live.is_retry();
    if let Err(error) = live.remove() {
        return error;
    }
    let (what, next) = match is_retry {
        true => (format!("the retry of {run}"), format!("dagmar retry {run}")),
        false => (run.to_string(), format!("dagmar run FILE --run-id {run}")),
    };
    Error::new(Code::NotFound, format!("{what} was never accepted, and none of its steps ran"))
        .with_detail("its process ended before the graph was on disk; its remains are removed now")
        .with_help(next)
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

pub fn interrupted(run: &RunId) -> Error {
    Error::new(Code::Interrupted, format!("{run} was interrupted and has not ended yet"))
        .with_help(format!("dagmar resume {run}    continues it where it stopped"))
}

pub fn gone(run: &RunId) -> Error {
    Error::new(Code::NotFound, format!("no run {run} here")).with_help("dagmar ls --all")
}
