//! `dagmar.v1.RunService`: validates each request, calls [`RunService`], and converts the result.
//!
//! The operations themselves are in `coordinator/runs`. They are synchronous, so each handler moves
//! to a blocking thread. This file is used for a cluster's port and for local runs alike.

use std::collections::HashMap;
use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, bounded};
use dagmar_access::auth::caller::Caller;
use dagmar_api::{
    ApprovalRequest, Cancellation, ReproduceRequest, ReproducedCode, ResultReuse, RetryRequest,
    RetrySource, RunAccess, RunLog, RunService, StartMode, StartedRun, SubmitRequest,
};
use dagmar_daemon::budgets::allowance::Allowance;
use dagmar_daemon::panics::isolated;
use dagmar_history::cluster::blobs::ClusterBlobs;
use dagmar_history::logs::FRAGMENTS_MAX;
use dagmar_proto::convert::{request_id, submission};
use dagmar_proto::transport::{ResponseStream, RpcServer};
use dagmar_proto::v1;
use dagmar_proto::v1::diagram_service_server::DiagramService;
use dagmar_proto::v1::run_service_server;
use dagmar_proto::v1::step_service_server::StepService;
use dagmar_run_log::retry::{AdoptSteps, RetrySelection, TransferredSteps};
use dagmar_run_log::run_filter::ListRunsQuery;
use dagmar_run_log::watch::{LogFragment, LogQuery, WatchDetail};
use dagmar_run_log::{RunLogEntry, Submission};
use dagmar_runs::engine::submit_yaml;
use dagmar_runs::evaluator::Evaluator;
use dagmar_runs::references::plain_result;
use dagmar_types::context::Submitter;
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::ids::{LogIndex, RequestId, RunId, check_run_id};
use dagmar_types::limits::RUN_CONTEXT_NAME_BYTES_MAX;
use dagmar_types::namespace::Namespace;
use dagmar_types::step_path::{format_step_path, parse_step_path};
use dagmar_types::value::Value;
use tokio::sync::Semaphore;
use tonic::Request;
use tracing::Span;
use tracing::field::display;

use super::handlers::blocking;
use super::memory::allowance_of;
use super::streams::{relay, stream_blocking};
use crate::grpc::submission_blobs::{self, SubmissionBlob};

/// Run log entries per message. An entry that stands for many similar map items counts once more for
/// each of them. That keeps the first message small, for which even a reader of only the graph waits.
const ENTRIES_PER_MESSAGE: usize = 256;
/// The size of one chunk of a graph.
const GRAPH_CHUNK_BYTES: usize = 1 << 20;
/// The limit on steps in one progress response, whatever was requested.
const PROGRESS_STEPS_MAX: usize = 1_000;

/// Changes of a run that wait for a slow client.
const QUEUED_CHANGES_MAX: usize = 64;
/// Likewise for fragments of output, which are far larger.
const QUEUED_FRAGMENTS_MAX: usize = 4;

/// Concurrent calls that hold large parts of run logs in memory. Further ones wait.
const ANALYSES_MAX: usize = 2;

/// The longest approval comment, including the approver's name.
const APPROVAL_BYTES_MAX: usize = 1 << 10;

/// The gRPC service on top of any [`RunService`].
pub struct RunGrpc {
    runs: Arc<dyn RunService>,
    analyses: Arc<Semaphore>,
    /// None for local runs.
    blobs: Option<ClusterBlobs>,
}

impl RunGrpc {
    fn new(runs: Arc<dyn RunService>) -> Self {
        RunGrpc {
            runs,
            analyses: Arc::new(Semaphore::new(ANALYSES_MAX)),
            blobs: None,
        }
    }

    pub fn server(runs: Arc<dyn RunService>) -> RpcServer {
        run_service_server::RunService::into_server(RunGrpc::new(runs))
    }

    /// The service of a cluster's namespace, which has these blobs.
    pub fn cluster_server(runs: Arc<dyn RunService>, blobs: ClusterBlobs) -> RpcServer {
        run_service_server::RunService::into_server(RunGrpc {
            blobs: Some(blobs),
            ..RunGrpc::new(runs)
        })
    }

    /// The diagram service for the same runs.
    pub fn diagram_server(runs: Arc<dyn RunService>) -> RpcServer {
        DiagramService::into_server(RunGrpc::new(runs))
    }

    /// The step service for the same runs.
    pub fn step_server(runs: Arc<dyn RunService>) -> RpcServer {
        StepService::into_server(RunGrpc::new(runs))
    }

    fn blob_of(&self, submission: Option<&v1::SubmitRunRequest>) -> Option<SubmissionBlob> {
        SubmissionBlob::of(submission?, self.blobs.as_ref()?)
    }

    /// Runs a query on a thread that may block.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        query: impl FnOnce(&dyn RunService) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        blocking(&self.runs, move |runs| isolated(|| query(runs))).await
    }

    /// Runs a memory-intensive query. It keeps its permit until it ends, even if it is cancelled.
    pub(super) async fn analyze<T: Send + 'static>(
        &self,
        query: impl FnOnce(&dyn RunService) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let permit = self.analyses.clone().acquire_owned().await;
        let query = move |runs: &dyn RunService| {
            let _permit = permit;
            query(runs)
        };
        self.blocking(query).await
    }

    /// Opens a stream of events. Dropping the returned sender ends the threads that produce them.
    async fn subscribe<T: Send + 'static>(
        &self,
        query: impl FnOnce(&dyn RunAccess) -> Result<Receiver<T>, Error> + Send + 'static,
    ) -> Result<(Receiver<T>, Sender<()>), Error> {
        let (alive, closed) = bounded(0);
        let open_stream = move |runs: &dyn RunService| match runs.for_stream(closed) {
            Some(runs) => query(&*runs),
            None => query(runs),
        };
        let events = self.blocking(open_stream).await?;
        // The stream may last for days, and does not keep what was loaded to open it.
        if let Some(allowance) = Allowance::current() {
            allowance.release();
        }
        Ok((events, alive))
    }
}

/// How far a `ReadLogs` stream has come in each attempt. The output of attempts is interleaved.
struct LogOffsets {
    /// The offset from which the client has requested the output.
    start: u64,
    /// By step path and attempt number, for the attempts that have not ended.
    by_attempt: HashMap<(String, u32), u64>,
}

impl LogOffsets {
    /// Counts a message, and returns the offset that follows it in the output of its attempt.
    fn advance(&mut self, message: &v1::ReadLogsResponse) -> u64 {
        let attempt = || (message.path.clone(), message.attempt);
        let offset = self.by_attempt.entry(attempt()).or_insert(self.start);
        if !message.is_metrics && !message.is_usage {
            *offset += message.data.len() as u64;
        }
        let next_offset = *offset;
        if message.end.is_some() {
            self.by_attempt.remove(&attempt());
        }
        next_offset
    }
}

fn parse_mark(mark: v1::AdoptSteps) -> Result<AdoptSteps, Error> {
    if mark.steps.is_empty() {
        return Err(Error::new(Code::Usage, "`adopt` names no step"));
    }
    let steps = mark
        .steps
        .iter()
        .map(|step| parse_step_path(step))
        .collect::<Result<_, _>>()?;
    Ok(AdoptSteps {
        steps,
        outputs: mark.outputs.into_iter().collect(),
        reason: mark.reason,
    })
}

impl run_service_server::RunService for RunGrpc {
    async fn submit_run(
        &self,
        request: Request<v1::SubmitRunRequest>,
    ) -> Result<v1::SubmitRunResponse, Error> {
        let evaluator = evaluator_for(&request);
        let submitter = Caller::of(request.extensions()).submitter();
        let request = request.into_inner();
        let valid_results = cache_source(&request)?.map(ResultReuse::ValidResults);
        let blob = self.blob_of(Some(&request));
        let submit = move |runs: &dyn RunService| {
            let mut request = submission_blobs::resolve(runs, request)?;
            let transferred = request
                .transferred
                .take()
                .map(TransferredSteps::try_from)
                .transpose()?;
            let reuse = valid_results.or(transferred.map(ResultReuse::Transferred));
            let submission = validate_submission(request, submitter, &evaluator)?;
            let StartedRun {
                run,
                plan,
                warnings,
                ..
            } = runs.submit(SubmitRequest {
                submission,
                reuse,
                mode: StartMode::Detached,
            })?;
            Span::current().record("run", display(&run));
            if let Some(blob) = blob {
                blob.tie_to(&run);
            }
            Ok(v1::SubmitRunResponse {
                run_id: run.to_string(),
                warnings,
                plan,
            })
        };
        self.blocking(submit).await
    }

    async fn list_runs(
        &self,
        request: Request<v1::ListRunsRequest>,
    ) -> Result<v1::ListRunsResponse, Error> {
        let query = ListRunsQuery::try_from(request.into_inner())?;
        let page = self.blocking(move |runs| runs.list(&query)).await?;
        Ok((&page).into())
    }

    async fn resolve_run(
        &self,
        request: Request<v1::ResolveRunRequest>,
    ) -> Result<v1::ResolveRunResponse, Error> {
        let reference = request.into_inner().reference;
        let run = self.blocking(move |runs| runs.resolve(&reference)).await?;
        Ok(v1::ResolveRunResponse {
            run_id: run.to_string(),
        })
    }

    async fn resume_run(
        &self,
        request: Request<v1::ResumeRunRequest>,
    ) -> Result<v1::ResumeRunResponse, Error> {
        let request = request.into_inner();
        let id = request_id(&request.request_id)?;
        let run = run_of_call(&request.run_id)?;
        self.blocking(move |runs| runs.resume(&run, id, StartMode::Detached).map(drop))
            .await?;
        Ok(v1::ResumeRunResponse {})
    }

    async fn get_run(
        &self,
        request: Request<v1::GetRunRequest>,
    ) -> Result<ResponseStream<v1::GetRunResponse>, Error> {
        let (_, extensions, request) = request.into_parts();
        let run = run_of_call(&request.run_id)?;
        let messages = self
            .blocking(move |runs| {
                let run_log = runs.run_log(&run)?;
                let result = plain_result(runs, &run_log);
                Ok(run_log_messages(run_log, result))
            })
            .await?;
        Ok(stream_blocking(extensions, messages))
    }

    async fn get_progress(
        &self,
        request: Request<v1::GetProgressRequest>,
    ) -> Result<v1::GetProgressResponse, Error> {
        let request = request.into_inner();
        let max_steps = (request.max_steps as usize).min(PROGRESS_STEPS_MAX);
        let run = run_of_call(&request.run_id)?;
        let progress = self
            .blocking(move |runs| runs.progress(&run, max_steps))
            .await?;
        Ok((&progress).into())
    }

    async fn watch_run(
        &self,
        request: Request<v1::WatchRunRequest>,
    ) -> Result<ResponseStream<v1::WatchRunResponse>, Error> {
        let request = request.into_inner();
        let detail = if request.all_changes {
            WatchDetail::AllChanges
        } else {
            WatchDetail::Steps
        };

        let run = run_of_call(&request.run_id)?;
        // One log entry can cause several changes, and a client that reconnects may have seen only
        // some of them. So replay the last entry that it saw, too.
        let after = request
            .after_index
            .map(|index| LogIndex(index.saturating_sub(1)));
        let changes = self.subscribe(move |runs| match after {
            Some(after) => runs.watch_after(&run, detail, after),
            None => runs.watch(&run, detail),
        });
        let (changes, alive) = changes.await?;
        relay(changes, alive, QUEUED_CHANGES_MAX, |change| {
            Ok((&change).into())
        })
    }

    async fn read_logs(
        &self,
        request: Request<v1::ReadLogsRequest>,
    ) -> Result<ResponseStream<v1::ReadLogsResponse>, Error> {
        let allowance = allowance_of(request.extensions());
        let request = request.into_inner();
        let query = LogQuery {
            path: step_of_call(&request.path)?.map(Into::into),
            attempt: (request.attempt > 0).then_some(request.attempt),
            follow: request.follow,
            stop_at_step_end: request.stop_at_step_end,
            offset: request.offset,
            include_metrics: request.include_metrics,
        };

        let mut offsets = LogOffsets {
            start: request.offset,
            by_attempt: HashMap::new(),
        };
        let run = run_of_call(&request.run_id)?;
        let (fragments, alive) = self.subscribe(move |runs| runs.logs(&run, query)).await?;
        let to_message = move |fragment: Result<LogFragment, Error>| {
            let mut message = v1::ReadLogsResponse::from(fragment?);
            // With a slow client, both `fragments` and the queue of `relay` fill up. Reserve memory
            // for that many fragments of this size.
            let queued_bytes = message.data.len() * (FRAGMENTS_MAX + QUEUED_FRAGMENTS_MAX);
            allowance.try_hold(queued_bytes)?;
            message.next_offset = offsets.advance(&message);
            Ok(message)
        };

        relay(fragments, alive, QUEUED_FRAGMENTS_MAX, to_message)
    }

    async fn cancel_run(
        &self,
        request: Request<v1::CancelRunRequest>,
    ) -> Result<v1::CancelRunResponse, Error> {
        let user = Caller::of(request.extensions()).submitter().name;
        let request = request.into_inner();
        let id = request_id(&request.request_id)?;
        let run = run_of_call(&request.run_id)?;

        // Reasons are limited because a list of runs includes the reason of every run.
        if request.reason.len() > RUN_CONTEXT_NAME_BYTES_MAX {
            let message = format!(
                "the reason is longer than the limit of {RUN_CONTEXT_NAME_BYTES_MAX} bytes"
            );
            return Err(Error::new(Code::Usage, message));
        }

        let reason = Cancellation::by(&user, &request.reason);
        let cancel = move |runs: &dyn RunService| {
            if request.skip_finalizers {
                runs.cancel_without_finalizers(&run, id, &reason)
            } else {
                runs.cancel(&run, id, &reason)
            }
        };
        self.blocking(cancel).await?;
        Ok(v1::CancelRunResponse {})
    }

    async fn remove_runs(
        &self,
        request: Request<v1::RemoveRunsRequest>,
    ) -> Result<v1::RemoveRunsResponse, Error> {
        self.blocking(|runs| runs.remove(request.into_inner()))
            .await
    }

    async fn collect_garbage(
        &self,
        request: Request<v1::CollectGarbageRequest>,
    ) -> Result<v1::CollectGarbageResponse, Error> {
        self.blocking(|runs| runs.collect_garbage(request.into_inner()))
            .await
    }

    async fn set_alias(
        &self,
        request: Request<v1::SetAliasRequest>,
    ) -> Result<v1::SetAliasResponse, Error> {
        let user = Caller::of(request.extensions()).submitter().name;
        self.blocking(move |runs| runs.set_alias(request.into_inner(), &user))
            .await
    }

    async fn list_aliases(
        &self,
        request: Request<v1::ListAliasesRequest>,
    ) -> Result<v1::ListAliasesResponse, Error> {
        let aliases = self
            .blocking(|runs| runs.aliases(request.into_inner()))
            .await?;
        Ok(v1::ListAliasesResponse { aliases })
    }

    async fn invalidate_run(
        &self,
        request: Request<v1::InvalidateRunRequest>,
    ) -> Result<v1::InvalidateRunResponse, Error> {
        let user = Caller::of(request.extensions()).submitter().name;
        self.analyze(move |runs| runs.invalidate(request.into_inner(), &user))
            .await
    }

    async fn get_run_sizes(
        &self,
        request: Request<v1::GetRunSizesRequest>,
    ) -> Result<v1::GetRunSizesResponse, Error> {
        self.analyze(|runs| runs.sizes(request.into_inner())).await
    }

    async fn get_result_status(
        &self,
        request: Request<v1::GetResultStatusRequest>,
    ) -> Result<v1::GetResultStatusResponse, Error> {
        let run = run_of_call(&request.into_inner().run_id)?;
        self.blocking(move |runs| runs.result_status(&run)).await
    }

    async fn list_deliveries(
        &self,
        request: Request<v1::ListDeliveriesRequest>,
    ) -> Result<v1::ListDeliveriesResponse, Error> {
        self.blocking(|runs| runs.deliveries(request.into_inner()))
            .await
    }

    async fn deliver_runs(
        &self,
        request: Request<v1::DeliverRunsRequest>,
    ) -> Result<v1::DeliverRunsResponse, Error> {
        self.blocking(|runs| runs.deliver(request.into_inner()))
            .await?;
        Ok(v1::DeliverRunsResponse {})
    }

    async fn get_run_log(
        &self,
        request: Request<v1::GetRunLogRequest>,
    ) -> Result<ResponseStream<v1::GetRunLogResponse>, Error> {
        let (_, extensions, request) = request.into_parts();
        let chunks = self.blocking(|runs| runs.run_log_json(request)).await?;
        let messages = chunks.map(|json| Ok(v1::GetRunLogResponse { json: json? }));
        Ok(stream_blocking(extensions, messages))
    }

    async fn diff_runs(
        &self,
        request: Request<v1::DiffRunsRequest>,
    ) -> Result<v1::DiffRunsResponse, Error> {
        self.analyze(|runs| runs.diff(request.into_inner())).await
    }

    async fn get_metrics(
        &self,
        request: Request<v1::GetMetricsRequest>,
    ) -> Result<ResponseStream<v1::GetMetricsResponse>, Error> {
        let (_, extensions, request) = request.into_parts();
        let pages = self.analyze(move |runs| runs.metrics(&request)).await?;
        Ok(stream_blocking(extensions, pages))
    }

    async fn list_artifacts(
        &self,
        request: Request<v1::ListArtifactsRequest>,
    ) -> Result<ResponseStream<v1::ListArtifactsResponse>, Error> {
        let (_, extensions, request) = request.into_parts();
        let pages = self.analyze(|runs| runs.list_artifacts(request)).await?;
        Ok(stream_blocking(extensions, pages))
    }

    async fn get_artifact(
        &self,
        request: Request<v1::GetArtifactRequest>,
    ) -> Result<v1::GetArtifactResponse, Error> {
        let selector = request.into_inner().selector.unwrap_or_default();
        let artifact = self.blocking(|runs| runs.artifact(selector)).await?;
        Ok(v1::GetArtifactResponse {
            artifact: Some(artifact),
        })
    }

    async fn read_artifact(
        &self,
        request: Request<v1::ReadArtifactRequest>,
    ) -> Result<ResponseStream<v1::ReadArtifactResponse>, Error> {
        let (_, extensions, request) = request.into_parts();
        let chunks = self.blocking(|runs| runs.read_artifact(request)).await?;
        let chunks = chunks.inspect(|chunk| {
            let bytes = chunk.as_ref().map_or(0, |chunk| chunk.data.len());
            crate::rpc_metrics::count_streamed("download", bytes);
        });
        Ok(stream_blocking(extensions, chunks))
    }

    async fn get_lineage(
        &self,
        request: Request<v1::GetLineageRequest>,
    ) -> Result<v1::GetLineageResponse, Error> {
        self.analyze(|runs| runs.lineage(request.into_inner()))
            .await
    }

    async fn pause_run(
        &self,
        request: Request<v1::PauseRunRequest>,
    ) -> Result<v1::PauseRunResponse, Error> {
        let user = Caller::of(request.extensions()).submitter().name;
        let request = request.into_inner();
        let id = request_id(&request.request_id)?;
        let run = run_of_call(&request.run_id)?;
        let paused_by = (!request.resume).then_some(user);
        self.blocking(move |runs| runs.pause(&run, id, paused_by.as_deref()))
            .await?;
        Ok(v1::PauseRunResponse {})
    }

    async fn get_caller(
        &self,
        request: Request<v1::GetCallerRequest>,
    ) -> Result<v1::GetCallerResponse, Error> {
        let Submitter { name, role } = Caller::of(request.extensions()).submitter();
        Ok(v1::GetCallerResponse { role, name })
    }

    async fn approve_step(
        &self,
        request: Request<v1::ApproveStepRequest>,
    ) -> Result<v1::ApproveStepResponse, Error> {
        let caller = Caller::of(request.extensions());
        let role = request
            .extensions()
            .get::<Namespace>()
            .and_then(|namespace| caller.role_in(namespace));
        let v1::ApproveStepRequest {
            run_id,
            path,
            reject,
            comment,
        } = request.into_inner();
        let user = caller.submitter().name;
        if user.len() + comment.len() > APPROVAL_BYTES_MAX {
            let error = Error::new(Code::Usage, "the comment is too long");
            return Err(error.with_detail(format!("the limit is {APPROVAL_BYTES_MAX} bytes")));
        }

        let run = run_of_call(&run_id)?;
        let path = step_of_call(&path)?;
        let approval = ApprovalRequest {
            path,
            is_approved: !reject,
            user,
            role,
            comment,
        };
        let path = self
            .blocking(move |runs| runs.approve(&run, &approval))
            .await?;
        Ok(v1::ApproveStepResponse {
            path: format_step_path(&path),
        })
    }

    async fn retry_run(
        &self,
        request: Request<v1::RetryRunRequest>,
    ) -> Result<v1::RetryRunResponse, Error> {
        let evaluator = evaluator_for(&request);
        let submitter = Caller::of(request.extensions()).submitter();
        let request = request.into_inner();
        let id = request_id(&request.request_id)?;
        let run = run_of_call(&request.run_id)?;
        let blob = self.blob_of(request.current.as_ref());
        let retry = move |runs: &dyn RunService| {
            let response = serve_retry(runs, request, id, run.clone(), submitter, &evaluator)?;
            if let Some(blob) = blob {
                blob.tie_to(&run);
            }
            Ok(response)
        };
        self.blocking(retry).await
    }

    async fn plan_run(
        &self,
        request: Request<v1::PlanRunRequest>,
    ) -> Result<v1::PlanRunResponse, Error> {
        let evaluator = evaluator_for(&request);
        let submitter = Caller::of(request.extensions()).submitter();
        let request = request.into_inner().submission.unwrap_or_default();
        let use_cached = cache_source(&request)?;
        self.analyze(move |runs| {
            let request = submission_blobs::resolve(runs, request)?;
            // Nothing is stored, so the caller need not send a request id.
            let request = v1::SubmitRunRequest {
                request_id: vec![0; 16],
                ..request
            };
            let plan = runs.plan_run(
                validate_submission(request, submitter, &evaluator)?,
                use_cached,
            )?;
            Ok(v1::PlanRunResponse { plan: Some(plan) })
        })
        .await
    }

    async fn reproduce_run(
        &self,
        request: Request<v1::ReproduceRunRequest>,
    ) -> Result<v1::ReproduceRunResponse, Error> {
        let evaluator = evaluator_for(&request);
        let submitter = Caller::of(request.extensions()).submitter();
        let request = request.into_inner();
        let id = request_id(&request.request_id)?;
        let original = check_run_id(&request.original_run_id)?;
        let run = run_of_call(&request.run_id)?;
        let blob = self.blob_of(request.changes.as_ref());
        let reproduce = move |runs: &dyn RunService| {
            let v1::ReproduceRunRequest {
                request_id,
                changes,
                recorded_inputs,
                overwrite,
                ..
            } = request;
            let code = match changes {
                Some(changes) => {
                    let mut changes = submission_blobs::resolve(runs, changes)?;
                    changes.request_id = request_id;
                    let submission =
                        Box::new(validate_submission(changes, submitter.clone(), &evaluator)?);
                    ReproducedCode::Changed {
                        submission,
                        recorded_inputs,
                    }
                }
                None => ReproducedCode::Recorded {
                    runs_non_idempotent: request.run_non_idempotent,
                },
            };

            let is_id_generated = request.run_id_generated;
            let submitter = Some(submitter);
            let request = ReproduceRequest {
                request: id,
                original,
                run,
                is_id_generated,
                code,
                inputs: Vec::new(),
                ignored: request.ignored,
                overwrite,
                submitter,
            };
            let StartedRun { run, warnings, .. } = runs.reproduce(request, StartMode::Detached)?;
            if let Some(blob) = blob {
                blob.tie_to(&run);
            }
            Ok(v1::ReproduceRunResponse {
                run_id: run.to_string(),
                warnings,
            })
        };
        self.blocking(reproduce).await
    }

    async fn get_reproduction_report(
        &self,
        request: Request<v1::GetReproductionReportRequest>,
    ) -> Result<v1::GetReproductionReportResponse, Error> {
        let run = run_of_call(&request.get_ref().run_id)?;
        self.analyze(move |runs| runs.reproduction_report(&run))
            .await
    }

    async fn explain_run(
        &self,
        request: Request<v1::ExplainRunRequest>,
    ) -> Result<v1::ExplainRunResponse, Error> {
        let caller = Caller::of(request.extensions());
        let request = request.into_inner();
        let run = run_of_call(&request.run_id)?;
        let path = step_of_call(&request.path)?;
        let explained = run.clone();
        let mut reasons = self
            .blocking(move |runs| runs.explain(&explained, path.as_deref()))
            .await?;
        if caller.sees_every_namespace() {
            for reason in &mut reasons {
                reason.details.append(&mut reason.operator_details);
            }
        }

        let to_wire = |reason| dagmar_api::explanations::to_wire(&run, reason);
        Ok(v1::ExplainRunResponse {
            explanations: reasons.into_iter().map(to_wire).collect(),
        })
    }

    async fn estimate_end_time(
        &self,
        request: Request<v1::EstimateEndTimeRequest>,
    ) -> Result<v1::EstimateEndTimeResponse, Error> {
        let run = run_of_call(&request.into_inner().run_id)?;
        Ok(self.blocking(move |runs| runs.eta(&run)).await?.into())
    }
}

/// Retries a run, or only plans the retry if the request is a dry run. Blocks.
fn serve_retry(
    runs: &dyn RunService,
    request: v1::RetryRunRequest,
    id: RequestId,
    run: RunId,
    submitter: Submitter,
    evaluator: &Evaluator,
) -> Result<v1::RetryRunResponse, Error> {
    let v1::RetryRunRequest {
        request_id,
        steps,
        current,
        keep_successful,
        ..
    } = request;
    let source = match current {
        Some(current) => {
            let mut current = submission_blobs::resolve(runs, current)?;
            current.request_id = request_id;
            let submission = validate_submission(current, submitter.clone(), evaluator)?;
            RetrySource::Current(Box::new(submission))
        }
        None if request.latest => RetrySource::Latest(None),
        None if request.original => RetrySource::Original,
        None => RetrySource::Recorded,
    };

    let steps = steps
        .iter()
        .map(|step| parse_step_path(step))
        .collect::<Result<_, _>>()?;
    let selection = RetrySelection::new(steps, request.all_failed);
    let mark = request.adopt.map(parse_mark).transpose()?;
    let submitter = Some(submitter);
    let retry = RetryRequest {
        request: id,
        run,
        selection,
        mark,
        source,
        keep_successful,
        submitter,
    };
    if request.dry_run {
        return Ok(v1::RetryRunResponse {
            plan: Some(runs.plan_retry(retry)?),
            warnings: vec![],
        });
    }
    let StartedRun { plan, warnings, .. } = runs.retry(retry, StartMode::Detached)?;
    Ok(v1::RetryRunResponse { plan, warnings })
}

/// The evaluator of the request's namespace. Local runs and local web UIs use the default one.
fn evaluator_for<T>(request: &Request<T>) -> Evaluator {
    Evaluator::for_request(
        &request
            .extensions()
            .get::<Namespace>()
            .cloned()
            .unwrap_or_default(),
    )
}

/// Validates a submission, and compiles its pipeline if it has one.
fn validate_submission(
    request: v1::SubmitRunRequest,
    submitter: Submitter,
    evaluator: &Evaluator,
) -> Result<Submission, Error> {
    let request = submit_yaml::compile_request(request, submitter, evaluator)?;
    let mut submission = submission(request)?;
    submit_yaml::bind_logical_time(&mut submission, dagmar_daemon::clock::wall())?;
    Ok(submission)
}

/// The earlier run whose valid results the submission asks to reuse, if any.
fn cache_source(request: &v1::SubmitRunRequest) -> Result<Option<RunId>, Error> {
    let run = &request.use_cached_run_id;
    (!run.is_empty()).then(|| check_run_id(run)).transpose()
}

/// The record, the graph and the entries of a run, in this order.
fn run_log_messages(
    run_log: RunLog,
    result: Option<Value>,
) -> impl Iterator<Item = Result<v1::GetRunResponse, Error>> {
    use v1::get_run_response::Part;
    let RunLog {
        record,
        mut graph,
        entries,
    } = run_log;
    let record = std::iter::once(Part::Record(v1::RunRecord {
        result_json: result.map(|result| result.raw_json().to_owned()),
        ..(&record).into()
    }));
    let graph = std::iter::from_fn(move || {
        let chunk = graph.split_to(graph.len().min(GRAPH_CHUNK_BYTES));
        (!chunk.is_empty()).then(|| Part::Graph(chunk.to_vec()))
    });
    let mut entries = entries.fuse();
    let entries = std::iter::from_fn(move || next_entries(&mut entries).transpose());
    let parts = record
        .chain(graph)
        .map(Ok)
        .chain(entries.map(|batch| batch.map(Part::Entries)));
    parts.map(|part| part.map(|part| v1::GetRunResponse { part: Some(part) }))
}

/// The entries for one message; None after the last one.
fn next_entries(
    run_log: &mut impl Iterator<Item = Result<RunLogEntry, Error>>,
) -> Result<Option<v1::RunLogEntries>, Error> {
    let mut entries = Vec::new();
    let mut folded_items = 0;
    while entries.len() + folded_items < ENTRIES_PER_MESSAGE {
        let Some(entry) = run_log.next().transpose()? else {
            break;
        };
        if let RunLogEntry::Repeated(folded) = &entry {
            folded_items += folded.labels.len();
        }
        entries.push((&entry).into());
    }
    Ok((!entries.is_empty()).then_some(v1::RunLogEntries { entries }))
}

/// Parses the step that a call is about, if there is one, and adds it to the call's span.
fn step_of_call(path: &str) -> Result<Option<String>, Error> {
    let dot_path = parse_step_path(path)?;
    if dot_path.is_empty() {
        return Ok(None);
    }
    Span::current().record("step", display(sanitize(path)));
    Ok(Some(dot_path))
}

/// Parses the run that a call is about, and adds it to the call's span. Run ids name directories,
/// so a request with anything else is refused.
pub(super) fn run_of_call(text: &str) -> Result<RunId, Error> {
    let run = check_run_id(text)?;
    Span::current().record("run", display(&run));
    Ok(run)
}
