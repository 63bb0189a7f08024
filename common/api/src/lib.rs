//! The API for runs: [`RunService`], with its requests and responses, and its gRPC [`client`].
//!
//! Clients use the same trait for a directory and for a cluster. `dagmar_runs::Runs` implements
//! the operations, and [`client::Client`] forwards them over gRPC.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod artifacts;
mod backfill;
pub mod client;
pub mod explanations;
mod local_worker;
mod metrics;
mod notices;

mod pools;
mod retry;
mod run_log;
mod service_blobs;
mod start;
mod step_filter;
pub mod steps;
mod workers;

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use artifacts::{ArtifactChunks, ArtifactPages};
pub use backfill::check_results_exist;
use crossbeam_channel::Receiver;
use dagmar_proto::v1;
use dagmar_run_log::eta::Eta;
use dagmar_run_log::retry::RetrySelection;
use dagmar_run_log::run_filter::{ListRunsQuery, RunPage};
use dagmar_run_log::timeline::{Timeline, TimelineQuery, timeline};
use dagmar_run_log::watch::{
    Explanation, LogFragment, LogQuery, RunChange, RunProgress, WatchDetail,
};
use dagmar_run_log::{RunState, RunStatus, RunSummary, Submission};
use dagmar_storage::BlobStore;
use dagmar_storage::upload::{OnProgress, WriteBlobs};
use dagmar_types::context::Submitter;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, LogIndex, RequestId, RunId};
use dagmar_types::role::Role;
use dagmar_types::value::Value;
pub use local_worker::LocalWorker;
pub use metrics::{MetricPages, collect_metrics};
pub use notices::{DataProgress, NoticeLevel, Notices};
pub use pools::PoolService;
pub use retry::{
    DueTicket, ReproduceRequest, ReproducedCode, RetryRequest, RetrySource, SuppliedInput,
};
pub use run_log::{JsonChunks, RunLog, RunLogEntries, StoredRunLog};
pub use service_blobs::ServiceBlobs;
pub use start::{CompletedRun, ForegroundRun, ResultReuse, StartMode, StartedRun, SubmitRequest};
pub use step_filter::{StepFilter, no_such_attempt, no_such_step};
pub use workers::WorkerRegistry;

/// Every operation on the runs of a directory or a cluster.
///
/// Calls block. A command returns when its effect is durable, and may be repeated with the same
/// [`RequestId`].
pub trait RunService: RunAccess {
    /// Starts a run.
    fn submit(&self, request: SubmitRequest) -> Result<StartedRun, Error>;

    /// Continues a paused run where it is, or an interrupted one in this process.
    fn resume(&self, run: &RunId, request: RequestId, mode: StartMode)
    -> Result<StartedRun, Error>;

    /// Starts the next generation of an ended or paused run. In a live run, named steps run again
    /// at once, and the response has no plan.
    fn retry(&self, request: RetryRequest, mode: StartMode) -> Result<StartedRun, Error>;

    /// Starts a new run with the recorded inputs of an ended one, and its recorded or a newer code.
    fn reproduce(&self, request: ReproduceRequest, mode: StartMode) -> Result<StartedRun, Error>;

    /// Compares an ended run that [`Self::reproduce`] has started with its original.
    fn reproduction_report(&self, run: &RunId) -> Result<v1::GetReproductionReportResponse, Error>;

    /// Returns which steps [`Self::submit`] would run, with the valid results of `use_cached`.
    fn plan_run(
        &self,
        submission: Submission,
        use_cached: Option<RunId>,
    ) -> Result<v1::RunPlan, Error>;

    /// Returns which steps [`Self::retry`] would run.
    fn plan_retry(&self, request: RetryRequest) -> Result<v1::RunPlan, Error>;

    /// The identity that the caller's runs record.
    fn caller(&self) -> Result<Submitter, Error>;

    /// Finds the run that a name, a unique prefix, `@latest` or `@failed` refers to.
    fn resolve(&self, reference: &str) -> Result<RunId, Error>;

    /// Returns one page of runs, newest first.
    fn list(&self, query: &ListRunsQuery) -> Result<RunPage, Error>;

    /// Estimates the end of a live run from earlier runs of its pipeline.
    fn eta(&self, run: &RunId) -> Result<Option<Eta>, Error>;

    /// Streams the run log as one JSON document.
    fn run_log_json(&self, request: v1::GetRunLogRequest) -> Result<JsonChunks, Error>;

    /// Finds the steps whose results differ between two runs, and the likely causes.
    fn diff(&self, request: v1::DiffRunsRequest) -> Result<v1::DiffRunsResponse, Error>;

    /// Describes a step or a frame: its definition, and the code, inputs and environment it ran with.
    fn step(&self, request: v1::GetStepRequest) -> Result<v1::GetStepResponse, Error>;

    /// Streams a listing of the artifacts of a run or a step.
    fn list_artifacts(&self, request: v1::ListArtifactsRequest) -> Result<ArtifactPages, Error>;

    /// Looks up one file or directory, following links.
    fn artifact(&self, selector: v1::ArtifactSelector) -> Result<v1::Artifact, Error>;

    /// Streams the content of one file.
    fn read_artifact(&self, request: v1::ReadArtifactRequest) -> Result<ArtifactChunks, Error>;

    /// Opens verified blobs. Blobs on another machine are downloaded to unnamed files in
    /// `spool_dir`, which leave nothing behind.
    fn open_blobs(&self, blobs: &[Digest], spool_dir: &Path) -> Result<Vec<File>, Error>;

    /// Follows a file back to its raw inputs, or forward to the results that used it.
    fn lineage(&self, request: v1::GetLineageRequest) -> Result<v1::GetLineageResponse, Error>;

    /// Copies blobs into a store, skipping the blobs that it already has.
    fn download_blobs(&self, blobs: &[Digest], into: &BlobStore) -> Result<(), Error>;

    /// Deletes ended runs, with their output and the blobs that no other run references.
    fn remove(&self, request: v1::RemoveRunsRequest) -> Result<v1::RemoveRunsResponse, Error>;

    /// Deletes old blobs that no run and no schedule references.
    fn collect_garbage(
        &self,
        request: v1::CollectGarbageRequest,
    ) -> Result<v1::CollectGarbageResponse, Error>;

    /// Points an alias at a result, or deletes it. `user` is never sent: a coordinator records the
    /// authenticated caller.
    fn set_alias(
        &self,
        request: v1::SetAliasRequest,
        user: &str,
    ) -> Result<v1::SetAliasResponse, Error>;

    /// Lists the aliases, or the history of one.
    fn aliases(&self, request: v1::ListAliasesRequest) -> Result<Vec<v1::Alias>, Error>;

    /// Marks the results of a run as bad, and what was built from them as stale. `user` is treated
    /// as in [`Self::set_alias`].
    fn invalidate(
        &self,
        request: v1::InvalidateRunRequest,
        user: &str,
    ) -> Result<v1::InvalidateRunResponse, Error>;

    /// Measures what ended runs take in storage.
    fn sizes(&self, request: v1::GetRunSizesRequest) -> Result<v1::GetRunSizesResponse, Error>;

    /// Says whether a run is invalidated or stale, and which aliases point to it.
    fn result_status(&self, run: &RunId) -> Result<v1::GetResultStatusResponse, Error>;

    /// Returns one page of the deliveries that are pending or were given up.
    fn deliveries(
        &self,
        request: v1::ListDeliveriesRequest,
    ) -> Result<v1::ListDeliveriesResponse, Error>;

    /// Repeats or dismisses deliveries. A cluster makes the attempts after the call has returned.
    fn deliver(&self, request: v1::DeliverRunsRequest) -> Result<(), Error>;

    /// The worker that runs steps on the caller's machine; None for a cluster.
    fn local_worker(&self) -> Option<&dyn LocalWorker>;

    /// Whether steps can run in the caller's working tree. If not, they need a snapshot of it.
    fn shares_working_tree(&self) -> bool {
        self.local_worker().is_some()
    }

    /// Stores the blobs that `write` gives to a sink, and returns when they are durable. After an
    /// error some of them may be stored. `write` is called again if blobs were deleted meanwhile.
    fn upload(&self, on_progress: OnProgress<'_>, write: WriteBlobs<'_>) -> Result<(), Error>;
}

/// Queries and commands for a run that exists: live, interrupted or archived.
pub trait RunAccess: Send + Sync + 'static {
    /// Returns the whole record. A live run may change while its entries are read.
    fn run_log(&self, run: &RunId) -> Result<RunLog, Error>;

    /// Summarizes a run, with at most `max_steps` of its top-level steps.
    fn progress(&self, run: &RunId, max_steps: usize) -> Result<RunProgress, Error>;

    fn summary(&self, run: &RunId) -> Result<RunSummary, Error> {
        Ok(self.progress(run, 0)?.summary)
    }

    /// The parameters with which the run started, sorted by name.
    fn initial_parameters(&self, run: &RunId) -> Result<Vec<(Arc<str>, Value)>, Error> {
        Ok(self.run_log(run)?.record.initial_parameters)
    }

    /// Returns when the steps of a part of the run waited and ran.
    fn timeline(&self, run: &RunId, query: &TimelineQuery) -> Result<Timeline, Error> {
        let run_log = self.run_log(run)?;
        timeline(
            &run_log.decode_graph()?,
            &run_log.record,
            run_log.entries,
            query,
        )
    }

    /// Lays out the graph of a run, with the states of its steps.
    fn diagram(&self, request: &v1::GetDiagramRequest) -> Result<v1::GetDiagramResponse, Error>;

    /// Lists the failed steps of a run, starting with those that make the run fail.
    fn failures(
        &self,
        request: &v1::ListFailuresRequest,
    ) -> Result<v1::ListFailuresResponse, Error>;

    /// Lists the running attempts, with what their workers say about them.
    fn running_steps(
        &self,
        _request: &v1::ListRunningStepsRequest,
    ) -> Result<v1::ListRunningStepsResponse, Error> {
        Ok(v1::ListRunningStepsResponse::default())
    }

    /// Lists the frames of a composite with their arguments and metrics.
    fn items(&self, request: &v1::ListItemsRequest) -> Result<v1::ListItemsResponse, Error>;

    /// Explains the state of a step, or without a path, of the run.
    fn explain(&self, run: &RunId, path: Option<&str>) -> Result<Vec<Explanation>, Error>;

    /// Streams changes from now on. The last is [`RunChange::Ended`], also if the run has ended.
    fn watch(&self, run: &RunId, detail: WatchDetail) -> Result<Receiver<RunChange>, Error>;

    /// Like `watch`, but first replays the changes after a log index, for a client that reconnects.
    fn watch_after(
        &self,
        run: &RunId,
        detail: WatchDetail,
        _after: LogIndex,
    ) -> Result<Receiver<RunChange>, Error> {
        self.watch(run, detail)
    }

    /// Streams the output of steps.
    fn logs(
        &self,
        run: &RunId,
        query: LogQuery,
    ) -> Result<Receiver<Result<LogFragment, Error>>, Error>;

    /// Streams the metrics of attempts. See [`collect_metrics`].
    fn metrics(&self, request: &v1::GetMetricsRequest) -> Result<MetricPages, Error>;

    /// Returns a handle to the same runs, whose streams stop their threads as soon as `closed`
    /// disconnects; None if that is not supported. An ordinary stream notices only at its next event
    /// that its reader has gone, so a long-lived server would accumulate idle threads.
    fn for_stream(&self, _closed: Receiver<()>) -> Option<Box<dyn RunAccess>> {
        None
    }

    /// Cancels a run. Its finalizers still run.
    fn cancel(&self, run: &RunId, request: RequestId, reason: &Cancellation) -> Result<(), Error>;

    /// Cancels a run without its finalizers, which are left to its next generation.
    fn cancel_without_finalizers(
        &self,
        run: &RunId,
        request: RequestId,
        reason: &Cancellation,
    ) -> Result<(), Error> {
        self.cancel(run, request, reason)
    }

    /// Stops new steps from starting, on behalf of a user. Without a user, ends the pause.
    fn pause(&self, run: &RunId, request: RequestId, user: Option<&str>) -> Result<(), Error>;

    /// Approves or rejects a waiting step, and returns its path.
    fn approve(&self, run: &RunId, approval: &ApprovalRequest) -> Result<Arc<str>, Error>;

    /// Runs failed steps of a live run again, while its other steps continue.
    fn retry_steps(
        &self,
        run: &RunId,
        request: RequestId,
        selection: RetrySelection,
        by: Option<&str>,
    ) -> Result<(), Error>;
}

/// Who cancels a run, and why. Its text is the run's reason.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cancellation {
    /// None if Dagmar itself cancels. Never sent: a coordinator records the authenticated caller.
    user: Option<String>,
    comment: String,
}

impl Cancellation {
    pub fn by(user: &str, comment: &str) -> Cancellation {
        Cancellation {
            user: Some(user.to_owned()),
            comment: comment.to_owned(),
        }
    }

    pub fn automatic(reason: &str) -> Cancellation {
        Cancellation {
            user: None,
            comment: reason.to_owned(),
        }
    }
}

impl std::fmt::Display for Cancellation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (&self.user, self.comment.as_str()) {
            (None, comment) => f.write_str(comment),
            (Some(user), "") => write!(f, "cancelled by {user}"),
            (Some(user), comment) => write!(f, "cancelled by {user}: {comment}"),
        }
    }
}

/// A user's decision on a step that waits for approval.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApprovalRequest {
    /// The dot path of the step, or None for the only one that waits.
    pub path: Option<String>,
    pub is_approved: bool,
    /// The user's name. Never sent: a coordinator records the authenticated caller.
    pub user: String,
    /// The user's role in the run's namespace, as a coordinator has determined it. Never sent.
    pub role: Option<Role>,
    pub comment: String,
}

/// Collects up to `limit` runs from as many pages as needed, newest first. Also returns whether
/// there may be more.
pub fn list_runs(
    service: &dyn RunService,
    mut query: ListRunsQuery,
    limit: usize,
) -> Result<(Vec<RunSummary>, bool), Error> {
    let mut runs: Vec<RunSummary> = Vec::new();
    let mut seen = std::collections::HashSet::new();
    loop {
        query.limit = limit - runs.len();
        let page = service.list(&query)?;
        // A run that ends meanwhile can be on two pages.
        for run in page.runs {
            if seen.insert(run.run_id.clone()) {
                runs.push(run);
            }
        }
        query.page_token = page.next_page_token;
        if query.page_token.is_empty() || runs.len() >= limit {
            runs.sort_by(|a, b| (b.submitted_at, &b.run_id).cmp(&(a.submitted_at, &a.run_id)));
            return Ok((runs, !query.page_token.is_empty()));
        }
    }
}

/// Collects the deliveries that a run, or all runs, still owe from as many pages as needed.
pub fn list_deliveries(
    service: &dyn RunService,
    run: Option<&RunId>,
) -> Result<v1::ListDeliveriesResponse, Error> {
    let mut all = v1::ListDeliveriesResponse::default();
    loop {
        let page = service.deliveries(v1::ListDeliveriesRequest {
            run_id: run.map(RunId::to_string).unwrap_or_default(),
            page_token: all.next_page_token,
        })?;
        all.deliveries.extend(page.deliveries);
        all.unlisted = page.unlisted;
        all.next_page_token = page.next_page_token;
        if all.next_page_token == 0 {
            return Ok(all);
        }
    }
}

/// Checks a run in another process after its change stream has closed without [`RunChange::Ended`].
/// Unless the run has ended, the error says whether it was interrupted or the connection was lost.
pub fn check_has_ended(service: &dyn RunService, run: &RunId) -> Result<(), Error> {
    let lost = Error::new(
        Code::Unreachable,
        format!("lost the connection; {run} continues"),
    )
    .with_help(format!("dagmar show {run}"));
    match service.summary(run) {
        Ok(summary) if summary.status != RunStatus::Running => Ok(()),
        Ok(summary) if summary.state() == RunState::Interrupted => Err(interrupted_error(run)),
        Ok(_) => Err(lost),
        Err(cause) => Err(lost.with_detail(cause.message)),
    }
}

/// Generates the id for one command.
pub fn new_request_id() -> Result<RequestId, Error> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes)
        .map_err(|error| Error::wrap(Code::Internal, "cannot get random bytes", error))?;
    Ok(RequestId(u128::from_be_bytes(bytes)))
}

/// The error for a request that needs a process that executes the run.
pub fn interrupted_error(run: &RunId) -> Error {
    Error::new(
        Code::Interrupted,
        format!("{run} was interrupted and has not ended yet"),
    )
    .with_help(format!(
        "dagmar resume {run}    continues from where the run stopped"
    ))
}
