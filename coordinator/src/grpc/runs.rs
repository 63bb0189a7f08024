//! `dagmar.v1.RunService`: checks each request, asks [`RunService`], and converts the answer.

use std::collections::HashMap;
use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, bounded};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use dagmar_common::context::Submitter;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{LogIndex, RunId, check_run_id};
use dagmar_common::record::RunLogEntry;
use dagmar_common::record::Submission;
use dagmar_common::record::follow::{Detail, LogQuery};
use dagmar_proto::convert::{Malformed, list_question, request_id, submission, to_status};
use dagmar_proto::v1;
use dagmar_proto::v1::diagram_service_server::DiagramServiceServer;
use dagmar_proto::v1::run_service_server::{self, RunServiceServer};

use dagmar_common::record::retry::{RetrySelection, TransferredSteps};

use super::streams::{Messages, on_demand, relay};
use crate::auth::caller::Caller;
use crate::grpc::submit;
use dagmar_api::{
    Approval, ReproduceRequest, RetryRequest, RetrySource, Reuse, RunAccess, RunLog, RunService,
    StartMode, Started, SubmitRequest,
};
use dagmar_daemon::panics::isolated;

/// The largest submission, graph included; the transport refuses larger ones.
const REQUEST_BYTES_MAX: usize = 512 << 20;
/// Run log entries per message. Folded items count too, because a reader that needs only the graph
/// waits for the first entries.
const ENTRIES_PER_MESSAGE: usize = 256;
/// The size of one piece of a graph.
const GRAPH_PIECE_BYTES: usize = 1 << 20;
/// The most steps in one progress answer, whatever was asked for.
const PROGRESS_STEPS_MAX: usize = 1_000;

/// Concurrent calls that hold large parts of run logs in memory. Further ones wait.
const ANALYSES_MAX: usize = 2;

/// The longest approval comment, including the approver's name.
const APPROVAL_BYTES_MAX: usize = 1 << 10;

/// The gRPC service on top of any [`RunService`].
pub struct RunGrpc {
    runs: Arc<dyn RunService>,
    analyses: Arc<Semaphore>,
}

impl RunGrpc {
    fn new(runs: Arc<dyn RunService>) -> Self {
        RunGrpc { runs, analyses: Arc::new(Semaphore::new(ANALYSES_MAX)) }
    }

    pub fn server(runs: Arc<dyn RunService>) -> RunServiceServer<RunGrpc> {
        RunServiceServer::new(RunGrpc::new(runs)).max_decoding_message_size(REQUEST_BYTES_MAX)
    }

    /// The diagram service for the same runs.
    pub fn pictures(runs: Arc<dyn RunService>) -> DiagramServiceServer<RunGrpc> {
        DiagramServiceServer::new(RunGrpc::new(runs))
    }

    /// Runs a query on the blocking pool.
    pub(crate) async fn ask<T: Send + 'static>(
        &self,
        question: impl FnOnce(&dyn RunService) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Status> {
        let runs = self.runs.clone();
        let answer = tokio::task::spawn_blocking(move || isolated(|| question(&*runs))).await;
        match answer {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(error)) => Err(to_status(&error)),
            Err(_) => Err(to_status(&Error::new(Code::Internal, "the question ended in a panic"))),
        }
    }

    /// Runs a memory-intensive query. It keeps its permit until it ends, even if it is cancelled.
    async fn analyze<T: Send + 'static>(
        &self,
        query: impl FnOnce(&dyn RunService) -> Result<T, Error> + Send + 'static,
    ) -> Result<Response<T>, Status> {
        let permit = self.analyses.clone().acquire_owned().await;
        let query = move |runs: &dyn RunService| {
            let _permit = permit;
            query(runs)
        };
        self.ask(query).await.map(Response::new)
    }

    /// Opens a stream of events. Dropping the returned sender ends the threads that produce them.
    async fn subscribe<T: Send + 'static>(
        &self,
        question: impl FnOnce(&dyn RunAccess) -> Result<Receiver<T>, Error> + Send + 'static,
    ) -> Result<(Receiver<T>, Sender<()>), Status> {
        let (open, closed) = bounded(0);
        let ask = move |runs: &dyn RunService| match runs.for_stream(closed) {
            Some(runs) => question(&*runs),
            None => question(runs),
        };
        Ok((self.ask(ask).await?, open))
    }
}

#[tonic::async_trait]
impl run_service_server::RunService for RunGrpc {
    type GetRunStream = Messages<v1::GetRunResponse>;
    type GetRunLogStream = Messages<v1::GetRunLogResponse>;
    type WatchRunStream = Messages<v1::WatchRunResponse>;
    type ReadLogsStream = Messages<v1::ReadLogsResponse>;

    async fn submit_run(
        &self,
        request: Request<v1::SubmitRunRequest>,
    ) -> Result<Response<v1::SubmitRunResponse>, Status> {
        let submitter = Caller::of(request.extensions()).submitter();
        let mut request = request.into_inner();
        let transferred = request.transferred.take().map(TransferredSteps::try_from);
        let transferred = transferred.transpose().map_err(malformed)?.map(Reuse::Transferred);
        let reuse = use_cached(&request)?.map(Reuse::ValidResults).or(transferred);
        let submit = move |runs: &dyn RunService| {
            let submission = checked(request, submitter)?;
            let Started { run, plan, warnings, .. } =
                runs.submit(SubmitRequest { submission, reuse, mode: StartMode::Detached })?;
            Ok(v1::SubmitRunResponse { run_id: run.to_string(), warnings, plan })
        };
        Ok(Response::new(self.ask(submit).await?))
    }

    async fn list_runs(
        &self,
        request: Request<v1::ListRunsRequest>,
    ) -> Result<Response<v1::ListRunsResponse>, Status> {
        let question = list_question(request.into_inner()).map_err(malformed)?;
        let page = self.ask(move |runs| runs.list(&question)).await?;
        Ok(Response::new((&page).into()))
    }

    async fn resolve_run(
        &self,
        request: Request<v1::ResolveRunRequest>,
    ) -> Result<Response<v1::ResolveRunResponse>, Status> {
        let reference = request.into_inner().reference;
        let run = self.ask(move |runs| runs.resolve(&reference)).await?;
        Ok(Response::new(v1::ResolveRunResponse { run_id: run.to_string() }))
    }

    async fn resume_run(
        &self,
        request: Request<v1::ResumeRunRequest>,
    ) -> Result<Response<v1::ResumeRunResponse>, Status> {
        let request = request.into_inner();
        let id = request_id(&request.request_id).map_err(malformed)?;
        let run = run_id(&request.run_id)?;
        self.ask(move |runs| runs.resume(&run, id, StartMode::Detached).map(drop)).await?;
        Ok(Response::new(v1::ResumeRunResponse {}))
    }

    async fn get_run(
        &self,
        request: Request<v1::GetRunRequest>,
    ) -> Result<Response<Self::GetRunStream>, Status> {
        let (_, extensions, request) = request.into_parts();
        let run = run_id(&request.run_id)?;
        let run_log = self.ask(move |runs| runs.run_log(&run)).await?;
        Ok(Response::new(on_demand(extensions, run_log_messages(run_log))))
    }

    async fn get_progress(
        &self,
        request: Request<v1::GetProgressRequest>,
    ) -> Result<Response<v1::GetProgressResponse>, Status> {
        let request = request.into_inner();
        let most = (request.max_steps as usize).min(PROGRESS_STEPS_MAX);
        let run = run_id(&request.run_id)?;
        let progress = self.ask(move |runs| runs.progress(&run, most)).await?;
        Ok(Response::new((&progress).into()))
    }

    async fn watch_run(
        &self,
        request: Request<v1::WatchRunRequest>,
    ) -> Result<Response<Self::WatchRunStream>, Status> {
        let request = request.into_inner();
        let detail = if request.all_changes { Detail::Everything } else { Detail::Steps };
        let run = run_id(&request.run_id)?;
        let after = request.after_index.map(|index| LogIndex(index.saturating_sub(1)));
        let changes = self.subscribe(move |runs| match after {
            Some(after) => runs.watch_after(&run, detail, after),
            None => runs.watch(&run, detail),
        });
        let (changes, open) = changes.await?;
        Ok(Response::new(relay(changes, open, |change| Ok((&change).into()))?))
    }

    async fn read_logs(
        &self,
        request: Request<v1::ReadLogsRequest>,
    ) -> Result<Response<Self::ReadLogsStream>, Status> {
        let request = request.into_inner();
        let question = LogQuery {
            path: (!request.path.is_empty()).then(|| request.path.into()),
            attempt: (request.attempt > 0).then_some(request.attempt),
            follow: request.follow,
            ends_with_step: request.stop_at_step_end,
            from: request.offset,
        };
        // Offsets are tracked here, per attempt, because the output of steps is interleaved.
        let (mut offsets, from) = (HashMap::new(), request.offset);
        let run = run_id(&request.run_id)?;
        let (pieces, open) = self.subscribe(move |runs| runs.logs(&run, question)).await?;
        let message = move |piece: Result<_, Error>| {
            let piece = piece.map_err(|error| to_status(&error))?;
            let mut message = v1::ReadLogsResponse::from(piece);
            let attempt = (message.path.clone(), message.attempt);
            let sent = offsets.entry(attempt).or_insert(from);
            *sent += message.data.len() as u64;
            message.next_offset = *sent;
            if message.end.is_some() {
                offsets.remove(&(message.path.clone(), message.attempt));
            }
            Ok(message)
        };
        Ok(Response::new(relay(pieces, open, message)?))
    }

    async fn cancel_run(
        &self,
        request: Request<v1::CancelRunRequest>,
    ) -> Result<Response<v1::CancelRunResponse>, Status> {
        let request = request.into_inner();
        let id = request_id(&request.request_id).map_err(malformed)?;
        let run = run_id(&request.run_id)?;
        let cancel = move |runs: &dyn RunService| match request.skip_finalizers {
            true => runs.leave(&run, id, &request.reason),
            false => runs.cancel(&run, id, &request.reason),
        };
        self.ask(cancel).await?;
        Ok(Response::new(v1::CancelRunResponse {}))
    }

    async fn remove_runs(
        &self,
        request: Request<v1::RemoveRunsRequest>,
    ) -> Result<Response<v1::RemoveRunsResponse>, Status> {
        self.ask(|runs| runs.remove(request.into_inner())).await.map(Response::new)
    }

    async fn collect_garbage(
        &self,
        request: Request<v1::CollectGarbageRequest>,
    ) -> Result<Response<v1::CollectGarbageResponse>, Status> {
        self.ask(|runs| runs.collect_garbage(request.into_inner())).await.map(Response::new)
    }

    async fn get_run_log(
        &self,
        request: Request<v1::GetRunLogRequest>,
    ) -> Result<Response<Self::GetRunLogStream>, Status> {
        let (_, extensions, request) = request.into_parts();
        let chunks = self.ask(|runs| runs.run_log_json(request)).await?;
        let messages = chunks.map(|json| Ok(v1::GetRunLogResponse { json: json? }));
        Ok(Response::new(on_demand(extensions, messages)))
    }

    async fn diff_runs(
        &self,
        request: Request<v1::DiffRunsRequest>,
    ) -> Result<Response<v1::DiffRunsResponse>, Status> {
        self.analyze(|runs| runs.diff(request.into_inner())).await
    }

    async fn get_metrics(
        &self,
        request: Request<v1::GetMetricsRequest>,
    ) -> Result<Response<v1::GetMetricsResponse>, Status> {
        let run = run_id(&request.get_ref().run_id)?;
        self.analyze(move |runs| runs.metrics(&run)).await
    }

    async fn get_artifact(
        &self,
        request: Request<v1::GetArtifactRequest>,
    ) -> Result<Response<v1::GetArtifactResponse>, Status> {
        let request = request.into_inner();
        let run = run_id(&request.run_id)?;
        let artifact = self.ask(move |runs| runs.artifact(&run, &request.path)).await?;
        Ok(Response::new(v1::GetArtifactResponse { artifact: Some(artifact) }))
    }

    async fn get_lineage(
        &self,
        request: Request<v1::GetLineageRequest>,
    ) -> Result<Response<v1::GetLineageResponse>, Status> {
        self.analyze(|runs| runs.lineage(request.into_inner())).await
    }

    async fn pause_run(
        &self,
        request: Request<v1::PauseRunRequest>,
    ) -> Result<Response<v1::PauseRunResponse>, Status> {
        let request = request.into_inner();
        let id = request_id(&request.request_id).map_err(malformed)?;
        let run = run_id(&request.run_id)?;
        let by = (!request.resume).then_some(request.user);
        self.ask(move |runs| runs.pause(&run, id, by.as_deref())).await?;
        Ok(Response::new(v1::PauseRunResponse {}))
    }

    async fn get_caller(
        &self,
        request: Request<v1::GetCallerRequest>,
    ) -> Result<Response<v1::GetCallerResponse>, Status> {
        let Submitter { name, role } = Caller::of(request.extensions()).submitter();
        let is_coordinator = !self.runs.shares_working_tree();
        Ok(Response::new(v1::GetCallerResponse { role, is_coordinator, name }))
    }

    async fn approve_step(
        &self,
        request: Request<v1::ApproveStepRequest>,
    ) -> Result<Response<v1::ApproveStepResponse>, Status> {
        let caller = Caller::of(request.extensions());
        let v1::ApproveStepRequest { run_id: run, path, reject: refuse, comment, caller: local } =
            request.into_inner();
        let by = match caller {
            Caller::Member(member) => member.name,
            Caller::Local | Caller::Nobody => local,
        };
        if by.len() + comment.len() > APPROVAL_BYTES_MAX {
            let error = Error::new(Code::Usage, "the comment is too long");
            return Err(to_status(&error.with_detail(format!("limit {APPROVAL_BYTES_MAX} bytes"))));
        }
        let run = run_id(&run)?;
        let path = (!path.is_empty()).then_some(path);
        let answer = Approval { path, is_approved: !refuse, by, comment };
        let path = self.ask(move |runs| runs.approve(&run, &answer)).await?;
        Ok(Response::new(v1::ApproveStepResponse { path: path.to_string() }))
    }

    async fn retry_run(
        &self,
        request: Request<v1::RetryRunRequest>,
    ) -> Result<Response<v1::RetryRunResponse>, Status> {
        let submitter = Caller::of(request.extensions()).submitter();
        let request = request.into_inner();
        let id = request_id(&request.request_id).map_err(malformed)?;
        let run = run_id(&request.run_id)?;
        let retry = move |runs: &dyn RunService| {
            let v1::RetryRunRequest { request_id, steps, current, keep_successful, .. } = request;
            let source = match current {
                Some(current) => {
                    let current = v1::SubmitRunRequest { request_id, ..current };
                    RetrySource::Current(Box::new(checked(current, submitter.clone())?))
                }
                None if request.original => RetrySource::Original,
                None => RetrySource::Recorded,
            };
            let selection = RetrySelection::new(steps.into_iter().collect(), request.all_failed);
            let submitter = Some(submitter);
            let retry =
                RetryRequest { request: id, run, selection, source, keep_successful, submitter };
            if request.dry_run {
                return Ok(v1::RetryRunResponse {
                    plan: Some(runs.plan_retry(retry)?),
                    warnings: vec![],
                });
            }
            let Started { plan, warnings, .. } = runs.retry(retry, StartMode::Detached)?;
            Ok(v1::RetryRunResponse { plan, warnings })
        };
        self.ask(retry).await.map(Response::new)
    }

    async fn plan_run(
        &self,
        request: Request<v1::PlanRunRequest>,
    ) -> Result<Response<v1::PlanRunResponse>, Status> {
        let submitter = Caller::of(request.extensions()).submitter();
        let request = request.into_inner().submission.unwrap_or_default();
        let use_cached = use_cached(&request)?;
        self.analyze(move |runs| {
            // Nothing is stored, so the caller need not send a request id.
            let request = v1::SubmitRunRequest { request_id: vec![0; 16], ..request };
            let plan = runs.plan_run(checked(request, submitter)?, use_cached)?;
            Ok(v1::PlanRunResponse { plan: Some(plan) })
        })
        .await
    }

    async fn reproduce_run(
        &self,
        request: Request<v1::ReproduceRunRequest>,
    ) -> Result<Response<v1::ReproduceRunResponse>, Status> {
        let submitter = Some(Caller::of(request.extensions()).submitter());
        let request = request.into_inner();
        let request = ReproduceRequest {
            request: request_id(&request.request_id).map_err(malformed)?,
            original: run_id(&request.original_run_id)?,
            run: run_id(&request.run_id)?,
            generated: request.run_id_generated,
            submitter,
        };
        let reproduce = move |runs: &dyn RunService| {
            let Started { run, warnings, .. } = runs.reproduce(request, StartMode::Detached)?;
            Ok(v1::ReproduceRunResponse { run_id: run.to_string(), warnings })
        };
        self.ask(reproduce).await.map(Response::new)
    }

    async fn explain_run(
        &self,
        request: Request<v1::ExplainRunRequest>,
    ) -> Result<Response<v1::ExplainRunResponse>, Status> {
        let request = request.into_inner();
        let run = run_id(&request.run_id)?;
        let path = (!request.path.is_empty()).then_some(request.path);
        let reasons = self.ask(move |runs| runs.why(&run, path.as_deref())).await?;
        Ok(Response::new(v1::ExplainRunResponse {
            explanations: reasons.into_iter().map(Into::into).collect(),
        }))
    }

    async fn estimate_end_time(
        &self,
        request: Request<v1::EstimateEndTimeRequest>,
    ) -> Result<Response<v1::EstimateEndTimeResponse>, Status> {
        let run = run_id(&request.into_inner().run_id)?;
        Ok(Response::new(self.ask(move |runs| runs.eta(&run)).await?.into()))
    }
}

/// Validates a submission, and compiles its pipeline if it has one.
fn checked(request: v1::SubmitRunRequest, submitter: Submitter) -> Result<Submission, Error> {
    submission(submit::compiled(request, submitter)?).map_err(|fault| unreadable(&fault))
}

fn use_cached(request: &v1::SubmitRunRequest) -> Result<Option<RunId>, Status> {
    let run = &request.use_cached_run_id;
    (!run.is_empty()).then(|| run_id(run)).transpose()
}

/// The record, the graph and the entries of a run, in this order.
fn run_log_messages(run_log: RunLog) -> impl Iterator<Item = Result<v1::GetRunResponse, Error>> {
    use v1::get_run_response::Part;
    let RunLog { record, mut graph, entries } = run_log;
    let record = std::iter::once(Part::Record((&record).into()));
    let graph = std::iter::from_fn(move || {
        let piece = graph.split_to(graph.len().min(GRAPH_PIECE_BYTES));
        (!piece.is_empty()).then(|| Part::Graph(piece.to_vec()))
    });
    let mut entries = entries.fuse();
    let entries = std::iter::from_fn(move || next_entries(&mut entries).transpose());
    let parts = record.chain(graph).map(Ok).chain(entries.map(|it| it.map(Part::Entries)));
    parts.map(|part| part.map(|part| v1::GetRunResponse { part: Some(part) }))
}

/// The entries for one message; None after the last one.
fn next_entries(
    run_log: &mut impl Iterator<Item = Result<RunLogEntry, Error>>,
) -> Result<Option<v1::RunLogEntries>, Error> {
    let (mut entries, mut labels) = (Vec::new(), 0);
    while entries.len() + labels < ENTRIES_PER_MESSAGE {
        let Some(entry) = run_log.next().transpose()? else { break };
        if let RunLogEntry::Alike(alike) = &entry {
            labels += alike.labels.len();
        }
        entries.push((&entry).into());
    }
    Ok((!entries.is_empty()).then_some(v1::RunLogEntries { entries }))
}

pub(crate) fn malformed(malformed: Malformed) -> Status {
    to_status(&unreadable(&malformed))
}

fn unreadable(malformed: &Malformed) -> Error {
    let error = Error::new(Code::Usage, malformed.to_string());
    match malformed.0 {
        "request_id" => error
            .with_detail("16 random bytes tell a repeated request from a new one")
            .with_help("head -c 16 /dev/urandom | base64    makes a `requestId` for JSON"),
        _ => error,
    }
}

/// Run ids name directories, so a request with anything else is refused.
pub(crate) fn run_id(text: &str) -> Result<RunId, Status> {
    check_run_id(text).map_err(|error| to_status(&error))
}
