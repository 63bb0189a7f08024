//! The API of the coordinator: the trait [`Runs`] and its gRPC service.

mod access;
mod all;
mod answers;
mod blobs;
mod caller;
mod expelled;
pub(crate) mod explained;
mod here;
mod leases;
mod missed;
mod output;
mod paging;
mod peers;
mod pictures;
mod progress;
mod reading;
mod runs;
mod schedules;
mod source;
mod status;
mod still;
mod streams;
#[cfg(test)]
pub(crate) mod testing;
mod watching;
mod why;
mod worker;
mod worker_list;

use std::sync::Arc;

use bytes::Bytes;
use crossbeam_channel::Receiver;

use dagmar_common::graph::{Graph, decode};
use dagmar_common::ids::{Digest, LogIndex, RequestId, RunId};
use dagmar_common::problem::{Code, Problem};
use dagmar_common::record::again::{Earlier, Planned, Taken};
use dagmar_common::record::follow::{Change, Detail, LogPiece, LogQuestion, Progress, Reason};
use dagmar_common::record::list::{ListQuestion, Page};
use dagmar_common::record::outlook::{self, Outlook};
use dagmar_common::record::timeline::{Timeline, TimelineQuestion, timeline};
use dagmar_common::record::{RunRecord, RunStatus, RunSummary, StoryEntry, Submission};

use dagmar_coordinator_core::retry::Wanted;

use crate::clock;

pub use access::Access;
pub use all::AllRuns;
pub use blobs::{Blobs, Shared};
pub use caller::Caller;
pub use expelled::Expelled;
pub use here::{Here, Live, Logs};
pub(crate) use here::{folded_story, stage, summary};
pub use leases::{WorkerStreams, worker_streams};
pub(crate) use missed::missed;
pub use output::{is_inside, stored};
pub use paging::page_of;
pub use peers::PeerDoor;
pub use runs::RunDoor;
pub use schedules::Schedules;
pub(crate) use schedules::keep;
pub use status::ClusterStatus;
pub use still::Still;
pub use worker::Workers;
pub use worker_list::WorkerList;

/// A source of runs: the coordinator in this process, a cluster elsewhere, or an archive.
///
/// Calls may block briefly. Long answers come through the returned receiver or iterator.
pub trait Runs: Send + Sync + 'static {
    /// Returns when the run is durable.
    fn submit(&self, submission: Submission) -> Result<RunId, Problem>;

    /// Begins a run that takes the results of an ended one, or only plans it.
    fn submit_after(&self, _submission: Submission, earlier: &Earlier) -> Result<Planned, Problem> {
        let run = &earlier.run;
        Err(Problem::new(Code::StillRunning, format!("{run} has not ended yet"))
            .try_this(format!("dagmar wait {run}")))
    }

    /// Begins a run with results that the caller has chosen.
    fn submit_taking(&self, _submission: Submission, _taken: Taken) -> Result<RunId, Problem> {
        Err(Problem::new(Code::Usage, "no run begins here"))
    }

    /// Names the steps of a live run that no worker of today can run, one line each.
    fn misfits(&self, _run: &RunId) -> Result<Vec<String>, Problem> {
        Ok(Vec::new())
    }

    fn list(&self) -> Result<Vec<RunSummary>, Problem>;

    /// Lists the runs that are asked for, newest first.
    fn page(&self, question: &ListQuestion) -> Result<Page, Problem> {
        page_of(self.list()?, question)
    }

    /// Returns the run as it stands now. A live run may change while its entries are read.
    fn story(&self, run: &RunId) -> Result<Story, Problem>;

    /// Summarizes a run, with at most `most` steps of its root.
    fn progress(&self, run: &RunId, most: usize) -> Result<Progress, Problem>;

    fn summary(&self, run: &RunId) -> Result<RunSummary, Problem> {
        Ok(self.progress(run, 0)?.summary)
    }

    /// Returns the steps of a part of a run with the times at which they waited and ran.
    fn timeline(&self, run: &RunId, question: &TimelineQuestion) -> Result<Timeline, Problem> {
        let story = self.story(run)?;
        let graph = story.decode_graph()?;
        timeline(&graph, &story.record, story.entries, question)
    }

    /// The same runs for one stream, whose threads end when `closed` disconnects. None if they only
    /// end at their next event, which a long-lived server cannot afford.
    fn for_stream(&self, _closed: Receiver<()>) -> Option<Box<dyn Runs>> {
        None
    }

    /// Streams changes from now on and ends with [`Change::Ended`], at once if the run has ended.
    fn watch(&self, run: &RunId, detail: Detail) -> Result<Receiver<Change>, Problem>;

    /// Like `watch`, but first tells again what changed after this entry of the log: a client that
    /// was cut off misses nothing.
    fn watch_after(
        &self,
        run: &RunId,
        detail: Detail,
        _after: LogIndex,
    ) -> Result<Receiver<Change>, Problem> {
        self.watch(run, detail)
    }

    /// Streams the output of steps, attempt by attempt; ends when there is no more, or with the
    /// run.
    fn logs(
        &self,
        run: &RunId,
        question: LogQuestion,
    ) -> Result<Receiver<Result<LogPiece, Problem>>, Problem>;

    /// Returns when the cancel is durable. The record keeps `reason`.
    fn cancel(&self, run: &RunId, request: RequestId, reason: &str) -> Result<(), Problem>;

    /// The same without closing steps: a next generation of the run has them at its end.
    fn leave(&self, run: &RunId, request: RequestId, reason: &str) -> Result<(), Problem> {
        self.cancel(run, request, reason)
    }

    /// Lets no step of a run begin, until this is called without a user. Returns when that is
    /// durable.
    fn pause(&self, run: &RunId, request: RequestId, by: Option<&str>) -> Result<(), Problem>;

    /// Takes the answer of a person to a step that waits for an approval, and returns its path.
    fn approve(&self, run: &RunId, _answer: &Approval) -> Result<Arc<str>, Problem> {
        Err(Problem::new(Code::NotFound, format!("{run} waits for no approval"))
            .try_this(format!("dagmar why {run}")))
    }

    /// Begins the next generation of an ended run, and returns how many steps keep their results.
    /// With `code`, steps find these files in place of those of the run.
    /// In a run that goes on, named steps run again beside the others.
    fn retry(
        &self,
        run: &RunId,
        _request: RequestId,
        _wanted: Wanted,
        _code: Option<NewCode>,
    ) -> Result<u64, Problem> {
        Err(goes_on(run))
    }

    /// Explains why a step waits, or without a path, what holds up the run.
    fn why(&self, run: &RunId, path: Option<&str>) -> Result<Vec<Reason>, Problem>;
}

fn goes_on(run: &RunId) -> Problem {
    Problem::new(Code::StillRunning, format!("{run} has not ended yet"))
        .try_this(format!("dagmar retry {run} --step NAME    runs one failed step again now"))
        .try_this(format!("dagmar why {run}"))
}

/// The files of a project for a retry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewCode {
    pub manifest: Digest,
    /// The commits of all generations, for the context of the run; null if they are not known.
    pub identities: serde_json::Value,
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
pub fn outlook(runs: &dyn Runs, run: &RunSummary) -> Result<Option<Outlook>, Problem> {
    if run.status != RunStatus::Running {
        return Ok(None);
    }
    let question = ListQuestion {
        statuses: vec![RunStatus::Succeeded],
        pipeline: run.pipeline.clone(),
        most: outlook::RUNS,
        ..ListQuestion::default()
    };
    Ok(outlook::outlook(run, &runs.page(&question)?.runs, clock::wall()))
}

/// A run as data, its entries streamed.
pub struct Story {
    pub record: RunRecord,
    /// The canonical bytes of the graph.
    pub graph: Bytes,
    pub entries: Entries,
}

impl Story {
    pub fn decode_graph(&self) -> Result<Graph, Problem> {
        decode(&self.graph).map_err(|error| {
            let run = &self.record.run_id;
            Problem::new(Code::Damaged, format!("the graph of {run} cannot be read: {error}"))
        })
    }
}

pub type Entries = Box<dyn Iterator<Item = Result<StoryEntry, Problem>> + Send>;
