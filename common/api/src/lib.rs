//! The API for runs: the trait [`RunService`], its requests and its responses.

use std::sync::Arc;

use bytes::Bytes;
use crossbeam_channel::Receiver;

use dagmar_common::context::Submitter;
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::{Graph, decode};
use dagmar_common::ids::{Digest, LogIndex, RequestId, RunId};
use dagmar_common::record::CodeIdentity;
use dagmar_common::record::again::{Earlier, Planned, Taken};
use dagmar_common::record::eta::{self, Eta};
use dagmar_common::record::follow::{Change, Detail, LogPiece, LogQuestion, Progress, Reason};
use dagmar_common::record::list::{ListQuestion, Page};
use dagmar_common::record::timeline::{Timeline, TimelineQuestion, timeline};
use dagmar_common::record::{RunLogEntry, RunRecord, RunStatus, RunSummary, Submission};

use dagmar_common::record::again::RetrySelection;

/// A source of runs: the coordinator in this process, a cluster elsewhere, or an archive.
///
/// Calls may block briefly. Long answers come through the returned receiver or iterator.
pub trait RunService: Send + Sync + 'static {
    /// Returns when the run is durable.
    fn submit(&self, submission: Submission) -> Result<RunId, Error>;

    /// Begins a run that takes the results of an ended one, or only plans it.
    fn submit_after(&self, _submission: Submission, earlier: &Earlier) -> Result<Planned, Error> {
        let run = &earlier.run;
        Err(Error::new(Code::StillRunning, format!("{run} has not ended yet"))
            .with_help(format!("dagmar wait {run}")))
    }

    /// Begins a run with results that the caller has chosen.
    fn submit_taking(&self, _submission: Submission, _taken: Taken) -> Result<RunId, Error> {
        Err(Error::new(Code::Usage, "no run begins here"))
    }

    /// Names the steps of a live run that no worker of today can run, one line each.
    fn misfits(&self, _run: &RunId) -> Result<Vec<String>, Error> {
        Ok(Vec::new())
    }

    fn list(&self) -> Result<Vec<RunSummary>, Error>;

    /// Lists the runs that are asked for, newest first.
    fn page(&self, question: &ListQuestion) -> Result<Page, Error> {
        Ok(Page {
            runs: self.list()?.into_iter().filter(|run| question.wants(run)).collect(),
            next: String::new(),
        })
    }

    /// Returns the run as it stands now. A live run may change while its entries are read.
    fn run_log(&self, run: &RunId) -> Result<RunLog, Error>;

    /// Summarizes a run, with at most `most` steps of its root.
    fn progress(&self, run: &RunId, most: usize) -> Result<Progress, Error>;

    fn summary(&self, run: &RunId) -> Result<RunSummary, Error> {
        Ok(self.progress(run, 0)?.summary)
    }

    /// Returns the steps of a part of a run with the times at which they waited and ran.
    fn timeline(&self, run: &RunId, question: &TimelineQuestion) -> Result<Timeline, Error> {
        let run_log = self.run_log(run)?;
        let graph = run_log.decode_graph()?;
        timeline(&graph, &run_log.record, run_log.entries, question)
    }

    /// The same runs for one stream, whose threads end when `closed` disconnects. None if they only
    /// end at their next event, which a long-lived server cannot afford.
    fn for_stream(&self, _closed: Receiver<()>) -> Option<Box<dyn RunService>> {
        None
    }

    /// Streams changes from now on and ends with [`Change::Ended`], at once if the run has ended.
    fn watch(&self, run: &RunId, detail: Detail) -> Result<Receiver<Change>, Error>;

    /// Like `watch`, but first tells again what changed after this entry of the log: a client that
    /// was cut off misses nothing.
    fn watch_after(
        &self,
        run: &RunId,
        detail: Detail,
        _after: LogIndex,
    ) -> Result<Receiver<Change>, Error> {
        self.watch(run, detail)
    }

    /// Streams the output of steps, attempt by attempt; ends when there is no more, or with the
    /// run.
    fn logs(
        &self,
        run: &RunId,
        question: LogQuestion,
    ) -> Result<Receiver<Result<LogPiece, Error>>, Error>;

    /// Returns when the cancel is durable. The record keeps `reason`.
    fn cancel(&self, run: &RunId, request: RequestId, reason: &str) -> Result<(), Error>;

    /// The same without closing steps: a next generation of the run has them at its end.
    fn leave(&self, run: &RunId, request: RequestId, reason: &str) -> Result<(), Error> {
        self.cancel(run, request, reason)
    }

    /// Lets no step of a run begin, until this is called without a user. Returns when that is
    /// durable.
    fn pause(&self, run: &RunId, request: RequestId, by: Option<&str>) -> Result<(), Error>;

    /// Takes the answer of a person to a step that waits for an approval, and returns its path.
    fn approve(&self, run: &RunId, _answer: &Approval) -> Result<Arc<str>, Error> {
        Err(Error::new(Code::NotFound, format!("{run} waits for no approval"))
            .with_help(format!("dagmar why {run}")))
    }

    /// Begins the next generation of an ended run, and returns how many steps keep their results.
    /// With `code`, steps find these files in place of those of the run.
    /// In a run that goes on, named steps run again beside the others.
    /// `submitter` is the caller that a server has authenticated; None for this process itself.
    fn retry(
        &self,
        run: &RunId,
        _request: RequestId,
        _wanted: RetrySelection,
        _code: Option<NewCode>,
        _submitter: Option<Submitter>,
    ) -> Result<u64, Error> {
        Err(goes_on(run))
    }

    /// Explains why a step waits, or without a path, what holds up the run.
    fn why(&self, run: &RunId, path: Option<&str>) -> Result<Vec<Reason>, Error>;
}

pub fn goes_on(run: &RunId) -> Error {
    Error::new(Code::StillRunning, format!("{run} has not ended yet"))
        .with_help(format!("dagmar retry {run} --step NAME    runs one failed step again now"))
        .with_help(format!("dagmar why {run}"))
}

/// The files of a project for a retry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewCode {
    pub manifest: Digest,
    /// The commits of all generations, for the context of the run.
    pub identities: Vec<CodeIdentity>,
}

/// The answer to a step that waits for an approval.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Approval {
    /// The dot path of the step; None: the only one that waits.
    pub path: Option<String>,
    pub is_approved: bool,
    /// The name of the person; empty if the caller has given none.
    pub by: String,
    pub comment: String,
}

/// Judges by earlier runs of its pipeline when a run should end.
pub fn eta(
    runs: &dyn RunService,
    run: &RunSummary,
    now: dagmar_common::time::WallTime,
) -> Result<Option<Eta>, Error> {
    if run.status != RunStatus::Running {
        return Ok(None);
    }
    let question = ListQuestion {
        statuses: vec![RunStatus::Succeeded],
        pipeline: run.pipeline.clone(),
        most: eta::RUNS,
        ..ListQuestion::default()
    };
    Ok(eta::eta(run, &runs.page(&question)?.runs, now))
}

/// A run as data, its entries streamed.
pub struct RunLog {
    pub record: RunRecord,
    /// The canonical bytes of the graph.
    pub graph: Bytes,
    pub entries: Entries,
}

impl RunLog {
    pub fn decode_graph(&self) -> Result<Graph, Error> {
        decode(&self.graph).map_err(|error| {
            let run = &self.record.run_id;
            Error::new(Code::Damaged, format!("the graph of {run} cannot be read: {error}"))
        })
    }
}

pub type Entries = Box<dyn Iterator<Item = Result<RunLogEntry, Error>> + Send>;
