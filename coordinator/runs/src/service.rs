//! Implements [`RunService`], the interface through which the command line and the API use runs.
//!
//! [`Runs`] wraps a backend, which is a cluster or a project directory. Most methods only call the
//! module of their operation. Those of [`RunAccess`] go through the backend's `with_run`, which
//! finds the run whether it is live or archived.

use std::path::Path;
use std::sync::Arc;

use crossbeam_channel::Receiver;
use dagmar_api::artifacts::{ArtifactChunks, ArtifactPages};
use dagmar_api::{
    ApprovalRequest, Cancellation, JsonChunks, LocalWorker, MetricPages, ReproduceRequest,
    RetryRequest, RunAccess, RunLog, RunService, StartMode, StartedRun, SubmitRequest,
};
use dagmar_daemon::{clock, user};
use dagmar_history::blobs;
use dagmar_proto::v1;
use dagmar_run_log::eta::{self, Eta};
use dagmar_run_log::retry::RetrySelection;
use dagmar_run_log::run_filter::{ListRunsQuery, RunPage};
use dagmar_run_log::timeline::{Timeline, TimelineQuery};
use dagmar_run_log::watch::{
    Explanation, LogFragment, LogQuery, RunChange, RunProgress, WatchDetail,
};
use dagmar_run_log::{RunStatus, RunSummary, Submission};
use dagmar_storage::BlobStore;
use dagmar_storage::upload::{OnProgress, WriteBlobs};
use dagmar_types::context::Submitter;
use dagmar_types::error::Error;
use dagmar_types::ids::{Digest, LogIndex, RequestId, RunId, check_run_id};

use crate::lineage;
use crate::results::{aliases, invalidation, marks};
use crate::{
    RunBackend, deliveries, dry_run, gc, lifecycle, listing, remove, reproduce, resolve_reference,
    retry, run_log_json, step_details, stored_size,
};

/// The runs of a cluster or of a directory.
#[derive(Clone)]
pub struct Runs<B>(pub B);

impl<B: RunBackend> RunService for Runs<B> {
    fn submit(&self, request: SubmitRequest) -> Result<StartedRun, Error> {
        let _pause = match request.reuse {
            Some(_) => Some(self.0.pause_deletions()?),
            None => None,
        };
        lifecycle::submit(&self.0, request)
    }

    fn resume(
        &self,
        run: &RunId,
        request: RequestId,
        mode: StartMode,
    ) -> Result<StartedRun, Error> {
        lifecycle::resume(&self.0, run, request, mode)
    }

    fn retry(&self, request: RetryRequest, mode: StartMode) -> Result<StartedRun, Error> {
        let _pause = self.0.pause_deletions()?;
        retry::retry(&self.0, request, mode)
    }

    fn reproduce(&self, request: ReproduceRequest, mode: StartMode) -> Result<StartedRun, Error> {
        let _pause = self.0.pause_deletions()?;
        reproduce::reproduce(&self.0, request, mode)
    }

    fn reproduction_report(&self, run: &RunId) -> Result<v1::GetReproductionReportResponse, Error> {
        reproduce::report(self, run)
    }

    fn plan_run(
        &self,
        submission: Submission,
        use_cached: Option<RunId>,
    ) -> Result<v1::RunPlan, Error> {
        dry_run::plan(&self.0, &submission, use_cached.as_ref())
    }

    fn plan_retry(&self, request: RetryRequest) -> Result<v1::RunPlan, Error> {
        retry::dry_run(&self.0, request)
    }

    fn caller(&self) -> Result<Submitter, Error> {
        Ok(user::submitter())
    }

    fn resolve(&self, reference: &str) -> Result<RunId, Error> {
        resolve_reference::resolve(&self.0, reference)
    }

    fn list(&self, query: &ListRunsQuery) -> Result<RunPage, Error> {
        listing::list(&self.0, query)
    }

    fn eta(&self, run: &RunId) -> Result<Option<Eta>, Error> {
        let run = self.summary(run)?;
        if run.status != RunStatus::Running {
            return Ok(None);
        }
        let earlier = self.list(&ListRunsQuery {
            statuses: vec![RunStatus::Succeeded],
            pipeline: run.pipeline.clone(),
            limit: eta::HISTORY_RUNS,
            ..ListRunsQuery::default()
        })?;
        Ok(eta::eta(&run, &earlier.runs, clock::wall()))
    }

    fn run_log_json(&self, request: v1::GetRunLogRequest) -> Result<JsonChunks, Error> {
        run_log_json::stream(self, request)
    }

    fn diff(&self, request: v1::DiffRunsRequest) -> Result<v1::DiffRunsResponse, Error> {
        dagmar_diff::diff(self, &self.0, &request)
    }

    fn step(&self, request: v1::GetStepRequest) -> Result<v1::GetStepResponse, Error> {
        step_details::get(self, &self.0, &request)
    }

    fn list_artifacts(&self, request: v1::ListArtifactsRequest) -> Result<ArtifactPages, Error> {
        dagmar_catalog::list(self, Box::new(self.0.clone()), request)
    }

    fn artifact(&self, selector: v1::ArtifactSelector) -> Result<v1::Artifact, Error> {
        dagmar_catalog::find(self, &self.0, &selector)
    }

    fn read_artifact(&self, request: v1::ReadArtifactRequest) -> Result<ArtifactChunks, Error> {
        dagmar_catalog::read(self, Box::new(self.0.clone()), request)
    }

    fn open_blobs(&self, blobs: &[Digest], _: &Path) -> Result<Vec<std::fs::File>, Error> {
        blobs.iter().map(|blob| self.0.open_blob(*blob)).collect()
    }

    fn lineage(&self, request: v1::GetLineageRequest) -> Result<v1::GetLineageResponse, Error> {
        lineage::search(self, &self.0, &request)
    }

    fn download_blobs(&self, blobs: &[Digest], into: &BlobStore) -> Result<(), Error> {
        blobs::copy_missing(&self.0, blobs, into)
    }

    fn sizes(&self, request: v1::GetRunSizesRequest) -> Result<v1::GetRunSizesResponse, Error> {
        stored_size::measure(&self.0, &request)
    }

    fn remove(&self, request: v1::RemoveRunsRequest) -> Result<v1::RemoveRunsResponse, Error> {
        remove::remove(&self.0, &request)
    }

    fn collect_garbage(
        &self,
        request: v1::CollectGarbageRequest,
    ) -> Result<v1::CollectGarbageResponse, Error> {
        gc::collect(&self.0, &request)
    }

    fn set_alias(
        &self,
        request: v1::SetAliasRequest,
        user: &str,
    ) -> Result<v1::SetAliasResponse, Error> {
        aliases::set(&self.0, request, user)
    }

    fn aliases(&self, request: v1::ListAliasesRequest) -> Result<Vec<v1::Alias>, Error> {
        aliases::list(&self.0, &request.name)
    }

    fn invalidate(
        &self,
        request: v1::InvalidateRunRequest,
        user: &str,
    ) -> Result<v1::InvalidateRunResponse, Error> {
        invalidation::invalidate(&self.0, &request, user)
    }

    fn result_status(&self, run: &RunId) -> Result<v1::GetResultStatusResponse, Error> {
        invalidation::describe(&self.0, run)
    }

    fn deliveries(
        &self,
        request: v1::ListDeliveriesRequest,
    ) -> Result<v1::ListDeliveriesResponse, Error> {
        deliveries::list(&self.0, &request)
    }

    fn deliver(&self, request: v1::DeliverRunsRequest) -> Result<(), Error> {
        deliveries::deliver(&self.0, &request)
    }

    fn local_worker(&self) -> Option<&dyn LocalWorker> {
        Some(self.0.working_tree()?)
    }

    fn upload(&self, on_progress: OnProgress<'_>, write: WriteBlobs<'_>) -> Result<(), Error> {
        self.0.upload(on_progress, write)
    }
}

impl<B: RunBackend> RunAccess for Runs<B> {
    fn run_log(&self, run: &RunId) -> Result<RunLog, Error> {
        let mut run_log = self.0.with_run(run, |access| access.run_log(run))?;
        marks::show_in_record(&self.0, &mut run_log.record)?;
        self.0.annotate(run_log)
    }

    fn progress(&self, run: &RunId, max_steps: usize) -> Result<RunProgress, Error> {
        let mut progress = self
            .0
            .with_run(run, |access| access.progress(run, max_steps))?;
        marks::show_in_summaries(&self.0, None, [&mut progress.summary])?;
        Ok(progress)
    }

    fn summary(&self, run: &RunId) -> Result<RunSummary, Error> {
        let mut summary = self.0.with_run(run, |access| access.summary(run))?;
        marks::show_in_summaries(&self.0, None, [&mut summary])?;
        Ok(summary)
    }

    fn timeline(&self, run: &RunId, query: &TimelineQuery) -> Result<Timeline, Error> {
        self.0.with_run(run, |access| access.timeline(run, query))
    }

    fn explain(&self, run: &RunId, path: Option<&str>) -> Result<Vec<Explanation>, Error> {
        let mut explanations = self.0.with_run(run, |access| access.explain(run, path))?;
        for explanation in &mut explanations {
            dagmar_catalog::shown_files::resolve(&self.0, explanation);
        }
        if path.is_none() {
            marks::show_in_explanations(&self.0, run, &mut explanations)?;
        }
        Ok(explanations)
    }

    fn watch(&self, run: &RunId, detail: WatchDetail) -> Result<Receiver<RunChange>, Error> {
        if let Some(end) = marks::end_of_marked(&self.0, run)? {
            return Ok(end);
        }
        self.0.with_run(run, |access| access.watch(run, detail))
    }

    fn watch_after(
        &self,
        run: &RunId,
        detail: WatchDetail,
        after: LogIndex,
    ) -> Result<Receiver<RunChange>, Error> {
        self.0
            .with_run(run, |access| access.watch_after(run, detail, after))
    }

    fn logs(
        &self,
        run: &RunId,
        query: LogQuery,
    ) -> Result<Receiver<Result<LogFragment, Error>>, Error> {
        self.0
            .with_run(run, |access| access.logs(run, query.clone()))
    }

    fn for_stream(&self, closed: Receiver<()>) -> Option<Box<dyn RunAccess>> {
        Some(Box::new(Runs(self.0.for_stream(closed)?)))
    }

    fn diagram(&self, request: &v1::GetDiagramRequest) -> Result<v1::GetDiagramResponse, Error> {
        self.0.with_run(&check_run_id(&request.run_id)?, |access| {
            access.diagram(request)
        })
    }

    fn running_steps(
        &self,
        request: &v1::ListRunningStepsRequest,
    ) -> Result<v1::ListRunningStepsResponse, Error> {
        self.0.with_run(&check_run_id(&request.run_id)?, |access| {
            access.running_steps(request)
        })
    }

    fn failures(
        &self,
        request: &v1::ListFailuresRequest,
    ) -> Result<v1::ListFailuresResponse, Error> {
        self.0.with_run(&check_run_id(&request.run_id)?, |access| {
            access.failures(request)
        })
    }

    fn items(&self, request: &v1::ListItemsRequest) -> Result<v1::ListItemsResponse, Error> {
        self.0.with_run(&check_run_id(&request.run_id)?, |access| {
            access.items(request)
        })
    }

    fn metrics(&self, request: &v1::GetMetricsRequest) -> Result<MetricPages, Error> {
        self.0.with_run(&check_run_id(&request.run_id)?, |access| {
            access.metrics(request)
        })
    }

    fn cancel(&self, run: &RunId, request: RequestId, reason: &Cancellation) -> Result<(), Error> {
        lifecycle::cancel(&self.0, run, request, reason)
    }

    fn cancel_without_finalizers(
        &self,
        run: &RunId,
        request: RequestId,
        reason: &Cancellation,
    ) -> Result<(), Error> {
        self.0.with_run(run, |access| {
            access.cancel_without_finalizers(run, request, reason)
        })
    }

    fn pause(&self, run: &RunId, request: RequestId, by: Option<&str>) -> Result<(), Error> {
        self.0
            .with_run(run, |access| access.pause(run, request, by))
    }

    fn approve(&self, run: &RunId, approval: &ApprovalRequest) -> Result<Arc<str>, Error> {
        self.0.with_run(run, |access| access.approve(run, approval))
    }

    fn retry_steps(
        &self,
        run: &RunId,
        request: RequestId,
        selection: RetrySelection,
        by: Option<&str>,
    ) -> Result<(), Error> {
        self.0.with_run(run, |access| {
            access.retry_steps(run, request, selection.clone(), by)
        })
    }
}
