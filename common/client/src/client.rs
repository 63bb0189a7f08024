//! The client of a coordinator, or of the socket of the process that owns a local run.

mod access;
mod audit;
mod blobs;
mod cluster;
mod follow;
mod namespaces;
mod pipelines;
mod pools;
mod run_log;
mod spool;
mod submission_blobs;
mod upload;
mod workers;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use crossbeam_channel::Receiver;
use dagmar_api::artifacts::{ArtifactChunks, ArtifactPages};
use dagmar_api::{
    ApprovalRequest, Cancellation, JsonChunks, LocalWorker, MetricPages, Notices, ReproduceRequest,
    ReproducedCode, ResultReuse, RetryRequest, RetrySource, RunAccess, RunLog, RunService,
    StartMode, StartedRun, SubmitRequest,
};
use dagmar_common::context::Submitter;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, RequestId, RunId};
use dagmar_common::namespace::Namespace;
use dagmar_common::record::eta::Eta;
use dagmar_common::record::retry::RetrySelection;
use dagmar_common::record::run_filter::{ListRunsQuery, RunPage};
use dagmar_common::record::timeline::{Timeline, TimelineQuery};
use dagmar_common::record::watch::{
    Explanation, LogFragment, LogQuery, RunChange, RunProgress, WatchDetail,
};
use dagmar_common::record::{Submission, display};
use dagmar_common::step_path::{format_step_path, to_dot_path};
use dagmar_proto::convert::{
    MalformedMessage, from_status, is_transport_error, request_id_bytes, submit_request,
};
use dagmar_proto::v1;
use dagmar_proto::v1::run_service_client::RunServiceClient;
use dagmar_storage::upload::{OnProgress, WriteBlobs};
use follow::{ChangeStream, OutputStream};
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};

use super::socket::SocketPath;
use crate::connection::{self, AddressList, Connection, Credentials, MemberCertificate};

/// The largest accepted response.
const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// Messages buffered for a slow reader of a stream.
const STREAM_BUFFER_MAX: usize = 1_024;
/// Longest wait for an owner that has claimed its run but does not listen yet.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const CONNECT_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Time limit of a query. Owners respond from memory, so one that takes longer is hung.
const QUERY_TIMEOUT: Duration = Duration::from_secs(15);
/// Time limit of a submission: a graph of a million steps takes a while to verify.
const SUBMIT_TIMEOUT: Duration = Duration::from_secs(300);

/// Time limit of a query that reads whole run logs.
const ANALYSIS_TIMEOUT: Duration = Duration::from_secs(300);
/// Time limit of a removal, for which the coordinator may have to read all of its archives.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(3_600);

/// How many times a request is retried while the coordinator is unreachable: about five seconds.
const RETRIES_MAX: usize = 6;

/// A connection to the owner of a live run, or to a coordinator.
#[derive(Clone)]
pub struct Client {
    runtime: Arc<OwnedRuntime>,
    /// Replaced if its coordinator is cut off from the others.
    connection: Arc<Mutex<Connection>>,
    target: CallTarget,
    namespace: Namespace,
    notices: Notices,
}

/// A runtime that can be dropped anywhere. A server may drop a stream of responses, and with it
/// the last client, in a task of its own runtime, where a blocking shutdown would panic.
struct OwnedRuntime(Option<Runtime>);

impl std::ops::Deref for OwnedRuntime {
    type Target = Runtime;

    fn deref(&self) -> &Runtime {
        self.0.as_ref().expect("the runtime is taken only on drop")
    }
}

impl Drop for OwnedRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// The server and time limit of requests, for error messages.
#[derive(Clone)]
struct CallTarget {
    server: Server,
    timeout: Duration,
}

#[derive(Clone)]
enum Server {
    Owner { run: RunId, pid: u32 },
    Coordinator(AddressList, Credentials),
}

impl Client {
    /// Connects to a coordinator.
    pub fn connect(addresses: &AddressList, credentials: &Credentials) -> Result<Self, Error> {
        let runtime = runtime()?;
        let connection = runtime.block_on(open(addresses, credentials))?;
        if let Credentials::Certificate(path) = credentials {
            let renewal = connection::renew_if_due(addresses, path, connection.clone());
            let updated = runtime
                .block_on(renewal)
                .and_then(|()| MemberCertificate::save_addresses(path, addresses));
            if let Err(error) = updated {
                tracing::warn!("cannot update the certificate file: {error}");
            }
        }
        let server = Server::Coordinator(addresses.clone(), credentials.clone());
        Ok(Client::new(runtime, connection, server))
    }

    fn new(runtime: Runtime, connection: Connection, server: Server) -> Self {
        let connection = Arc::new(Mutex::new(connection));
        let target = CallTarget {
            server,
            timeout: QUERY_TIMEOUT,
        };
        Client {
            runtime: Arc::new(OwnedRuntime(Some(runtime))),
            connection,
            target,
            namespace: Namespace::DEFAULT,
            notices: Notices::default(),
        }
    }

    /// The address of the coordinator that is tried first; None for the owner of a local run.
    pub fn coordinator_address(&self) -> Option<String> {
        match &self.target.server {
            Server::Coordinator(addresses, _) => Some(addresses.to_string()),
            Server::Owner { .. } => None,
        }
    }

    /// The connection for calls that this client has no method for.
    pub fn connection(&self) -> Connection {
        let connection = self
            .connection
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        connection.in_namespace(&self.namespace)
    }

    /// Makes all calls in this namespace.
    pub fn in_namespace(self, namespace: Namespace) -> Self {
        Client { namespace, ..self }
    }

    pub fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    /// Reconnects this client and its clones to the leader. On failure, keeps the old connection.
    fn reconnect_to_leader(&self) {
        let Server::Coordinator(addresses, credentials) = &self.target.server else {
            return;
        };
        if let Ok(connection) = self.runtime.block_on(open(addresses, credentials)) {
            *self
                .connection
                .lock()
                .unwrap_or_else(PoisonError::into_inner) = connection;
        }
    }

    /// Reports when the connection is lost and when it is back.
    pub fn with_notices(self, notices: Notices) -> Self {
        Client { notices, ..self }
    }

    /// Connects to the process that executes a local run.
    pub fn connect_to_owner(run: &RunId, pid: u32, socket: &Path) -> Result<Self, Error> {
        if is_process_stopped(pid) {
            let message = format!("process {pid}, which runs {run}, is suspended (Ctrl-Z)");
            return Err(Error::new(Code::Unreachable, message)
                .with_help(format!("fg in its terminal, or kill -CONT {pid}")));
        }

        let runtime = runtime()?;
        tracing::debug!(%run, pid, "connecting to the run's owner");
        let started_at = Instant::now();
        loop {
            match runtime.block_on(connect_socket(socket.to_owned())) {
                Ok(channel) => {
                    let server = Server::Owner {
                        run: run.clone(),
                        pid,
                    };
                    return Ok(Client::new(
                        runtime,
                        connection::authorized(channel, None),
                        server,
                    ));
                }
                Err(error) if started_at.elapsed() > CONNECT_TIMEOUT => {
                    return Err(connect_error(run, pid, socket, &error));
                }
                Err(_) => std::thread::sleep(CONNECT_RETRY_INTERVAL),
            }
        }
    }

    fn call<M, A: Future<Output = Result<tonic::Response<M>, tonic::Status>>>(
        &self,
        send: impl FnOnce(RunServiceClient<Connection>) -> A,
    ) -> Result<M, Error> {
        self.call_with_timeout(self.target.timeout, send)
    }

    /// Makes an idempotent call, and repeats it while the coordinator is unreachable.
    fn call_idempotent<R: Clone, M>(
        &self,
        timeout: Duration,
        request: R,
        call: impl AsyncFn(RunServiceClient<Connection>, R) -> Result<tonic::Response<M>, tonic::Status>,
    ) -> Result<M, Error> {
        self.call_with_retries(RETRIES_MAX, || {
            self.call_with_timeout(timeout, |rpc| call(rpc, request.clone()))
        })
    }

    /// Makes a slow read-only call.
    fn analyze<R: Clone, M>(
        &self,
        request: R,
        call: impl AsyncFn(RunServiceClient<Connection>, R) -> Result<tonic::Response<M>, tonic::Status>,
    ) -> Result<M, Error> {
        self.call_idempotent(ANALYSIS_TIMEOUT, request, call)
    }

    /// Reads a response stream, with the time limit of a query for each message.
    fn messages<M>(
        &self,
        mut stream: tonic::Streaming<M>,
    ) -> impl Iterator<Item = Result<M, Error>> + use<M> {
        let runtime = self.runtime.clone();
        let target = self.target.clone();
        std::iter::from_fn(move || {
            let next = async { tokio::time::timeout(target.timeout, stream.message()).await };
            match runtime.block_on(next) {
                Ok(message) => message
                    .map_err(|status| target.to_error(&status))
                    .transpose(),
                Err(_) => Some(Err(target.timeout_error(target.timeout))),
            }
        })
    }

    /// Waits for the next message of a response stream, without a time limit.
    fn next_message<M>(&self, stream: &mut tonic::Streaming<M>) -> Result<Option<M>, Error> {
        self.runtime
            .block_on(stream.message())
            .map_err(|status| self.target.to_error(&status))
    }

    fn call_with_timeout<M, A: Future<Output = Result<tonic::Response<M>, tonic::Status>>>(
        &self,
        timeout: Duration,
        send: impl FnOnce(RunServiceClient<Connection>) -> A,
    ) -> Result<M, Error> {
        let service =
            RunServiceClient::new(self.connection()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let send = send(service);
        let response = self
            .runtime
            .block_on(async { tokio::time::timeout(timeout, send).await })
            .map_err(|_| self.target.timeout_error(timeout))?;
        response
            .map(tonic::Response::into_inner)
            .map_err(|status| self.target.to_error(&status))
    }
}

async fn open(addresses: &AddressList, credentials: &Credentials) -> Result<Connection, Error> {
    match addresses.all().len() {
        1 => connection::connect(addresses, credentials).await,
        // One of several coordinators may be cut off from the others.
        _ => connection::connect_to_leader(addresses, credentials).await,
    }
}

impl CallTarget {
    /// Converts a status; a broken connection means that the server has gone.
    fn to_error(&self, status: &tonic::Status) -> Error {
        let error = from_status(status);
        // A coordinator that has stopped, for example after a disk failure, counts as unreachable,
        // so that the call can be retried on the others.
        let has_stopped =
            matches!(self.server, Server::Coordinator(..)) && error.code == Code::Interrupted;
        if !is_transport_error(status) && !has_stopped {
            return error;
        }

        match &self.server {
            Server::Owner { .. } => Error::new(Code::Unreachable, "the run's process has exited")
                .with_help("rerun the command; the run has either finished or been interrupted"),
            Server::Coordinator(address, _) => Error::new(
                Code::Unreachable,
                format!("lost the connection to the coordinator at {address}"),
            )
            .with_detail(
                "runs continue when the coordinator is back, and no accepted request is \
                         lost",
            )
            .with_help("wait a moment, then rerun the command"),
        }
    }

    fn timeout_error(&self, timeout: Duration) -> Error {
        let seconds = display::format_count(timeout.as_secs(), "second");
        let (run, pid) = match &self.server {
            Server::Owner { run, pid } => (run, pid),
            Server::Coordinator(address, _) => {
                let message = format!("the coordinator at {address} is not responding");
                return Error::new(Code::Unreachable, message)
                    .with_detail(format!("the request timed out after {seconds}"))
                    .with_help("rerun the command if the machine is under heavy load");
            }
        };

        Error::new(
            Code::Unreachable,
            format!("process {pid}, which runs {run}, is not responding"),
        )
        .with_detail(format!("the request timed out after {seconds}"))
        .with_help(format!(
            "dagmar show {run}    if the machine is under heavy load"
        ))
        .with_help(format!(
            "kill {pid}    if the process hangs, then dagmar resume {run}"
        ))
    }
}

pub fn runtime() -> Result<Runtime, Error> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build();
    runtime.map_err(|error| {
        Error::new(
            Code::Internal,
            format!("cannot start the async runtime: {error}"),
        )
    })
}

/// Whether the process is stopped (Ctrl-Z): its socket accepts requests but never responds. False
/// without `/proc`.
pub fn is_process_stopped(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat
        .rsplit_once(") ")
        .and_then(|(_, rest)| rest.chars().next());
    matches!(state, Some('T' | 't'))
}

fn connect_error(run: &RunId, pid: u32, socket: &Path, error: &tonic::transport::Error) -> Error {
    if !socket.exists() {
        let message = format!("process {pid} is still starting {run}");
        return Error::new(Code::Unreachable, message)
            .with_help("wait a moment, then rerun the command");
    }

    let cause = std::error::Error::source(error);
    let reason = cause.map_or_else(|| error.to_string(), ToString::to_string);
    Error::new(
        Code::Unreachable,
        format!("cannot connect to process {pid}, which runs {run}: {reason}"),
    )
    .at(socket.display().to_string())
    .with_help(format!(
        "kill {pid}    if the process hangs, then dagmar resume {run}"
    ))
}

async fn connect_socket(socket: PathBuf) -> Result<Channel, tonic::transport::Error> {
    let connector = tower::service_fn(move |_| {
        let socket = socket.clone();
        async move {
            let address = SocketPath::new(&socket)?;
            UnixStream::connect(address.path()).await.map(TokioIo::new)
        }
    });

    // The URL only fills a header; the connector chooses the socket.
    let endpoint = Endpoint::from_static("http://run.dagmar");
    endpoint.connect_with_connector(connector).await
}

impl Client {
    fn send_cancel(
        &self,
        run: &RunId,
        request: RequestId,
        reason: &Cancellation,
        skip_finalizers: bool,
    ) -> Result<(), Error> {
        let request = v1::CancelRunRequest {
            request_id: request_id_bytes(request),
            run_id: run.as_str().to_owned(),
            reason: reason.comment.clone(),
            skip_finalizers,
        };
        // Safe to retry: the coordinator recognizes the request id.
        self.call_idempotent(self.target.timeout, request, async |mut rpc, request| {
            rpc.cancel_run(request).await
        })
        .map(drop)
    }

    fn call_retry(
        &self,
        request: RetryRequest,
        dry_run: bool,
    ) -> Result<v1::RetryRunResponse, Error> {
        let RetryRequest {
            request,
            run,
            selection,
            mark,
            source,
            keep_successful,
            ..
        } = request;
        let request = v1::RetryRunRequest {
            request_id: request_id_bytes(request),
            run_id: run.to_string(),
            steps: selection
                .named()
                .into_iter()
                .flatten()
                .map(|step| format_step_path(step))
                .collect(),
            all_failed: selection == RetrySelection::AllFailed,
            latest: matches!(source, RetrySource::Latest(_)),
            original: matches!(source, RetrySource::Original),
            current: match source {
                RetrySource::Current(submission) => {
                    Some(self.upload_if_large(submit_request(*submission))?)
                }
                RetrySource::Recorded | RetrySource::Original | RetrySource::Latest(_) => None,
            },
            keep_successful,
            dry_run,
            mark_succeeded: mark.map(|mark| v1::MarkSucceeded {
                steps: mark
                    .steps
                    .iter()
                    .map(|step| format_step_path(step))
                    .collect(),
                outputs: mark.outputs.into_iter().collect(),
                reason: mark.reason,
            }),
        };

        // The long time limit is for planning, which reads the whole run log.
        self.call_with_timeout(SUBMIT_TIMEOUT, async |mut rpc| rpc.retry_run(request).await)
    }
}

impl RunService for Client {
    fn submit(&self, request: SubmitRequest) -> Result<StartedRun, Error> {
        let mut message = submit_request(request.submission);
        match &request.reuse {
            Some(ResultReuse::ValidResults(run)) => message.use_cached_run_id = run.to_string(),
            Some(ResultReuse::Transferred(steps)) => message.transferred = Some(steps.into()),
            None => {}
        }

        let message = self.upload_if_large(message)?;
        // The coordinator recognizes the request id, so a retry creates no second run.
        let v1::SubmitRunResponse {
            run_id,
            warnings,
            plan,
        } = self.call_idempotent(SUBMIT_TIMEOUT, message, async |mut rpc, request| {
            rpc.submit_run(request).await
        })?;
        Ok(StartedRun {
            run: RunId::new(&run_id),
            plan,
            warnings,
            foreground: None,
        })
    }

    fn resume(
        &self,
        run: &RunId,
        request: RequestId,
        _mode: StartMode,
    ) -> Result<StartedRun, Error> {
        let request = v1::ResumeRunRequest {
            request_id: request_id_bytes(request),
            run_id: run.to_string(),
        };
        self.call(async |mut rpc| rpc.resume_run(request).await)?;
        Ok(StartedRun::detached(run.clone()))
    }

    fn retry(&self, request: RetryRequest, _mode: StartMode) -> Result<StartedRun, Error> {
        let run = request.run.clone();
        let v1::RetryRunResponse { plan, warnings } = self.call_retry(request, false)?;
        Ok(StartedRun {
            run,
            plan,
            warnings,
            foreground: None,
        })
    }

    fn reproduce(&self, request: ReproduceRequest, _mode: StartMode) -> Result<StartedRun, Error> {
        let (run_non_idempotent, changes, recorded_inputs) = match request.code {
            ReproducedCode::Recorded {
                runs_non_idempotent,
            } => (runs_non_idempotent, None, Vec::new()),
            ReproducedCode::Changed {
                submission,
                recorded_inputs,
            } => (
                false,
                Some(self.upload_if_large(submit_request(*submission))?),
                recorded_inputs,
            ),
        };

        let request = v1::ReproduceRunRequest {
            run_non_idempotent,
            changes,
            recorded_inputs,
            overwrite: request.overwrite,
            request_id: request_id_bytes(request.request),
            original_run_id: request.original.to_string(),
            run_id: request.run.to_string(),
            run_id_generated: request.is_id_generated,
        };
        let v1::ReproduceRunResponse { run_id, warnings } =
            self.call_idempotent(SUBMIT_TIMEOUT, request, async |mut rpc, request| {
                rpc.reproduce_run(request).await
            })?;
        Ok(StartedRun {
            warnings,
            ..StartedRun::detached(RunId::new(&run_id))
        })
    }

    fn reproduction_report(&self, run: &RunId) -> Result<v1::GetReproductionReportResponse, Error> {
        let request = v1::GetReproductionReportRequest {
            run_id: run.to_string(),
        };
        self.analyze(request, async |mut rpc, request| {
            rpc.get_reproduction_report(request).await
        })
    }

    fn plan_run(
        &self,
        submission: Submission,
        use_cached: Option<RunId>,
    ) -> Result<v1::RunPlan, Error> {
        let use_cached_run_id = use_cached.map(|run| run.to_string()).unwrap_or_default();
        let submission = v1::SubmitRunRequest {
            use_cached_run_id,
            ..submit_request(submission)
        };
        let request = v1::PlanRunRequest {
            submission: Some(self.upload_if_large(submission)?),
        };
        let response =
            self.call_with_timeout(SUBMIT_TIMEOUT, async |mut rpc| rpc.plan_run(request).await)?;
        Ok(response.plan.unwrap_or_default())
    }

    fn plan_retry(&self, request: RetryRequest) -> Result<v1::RunPlan, Error> {
        Ok(self.call_retry(request, true)?.plan.unwrap_or_default())
    }

    fn caller(&self) -> Result<Submitter, Error> {
        let request = v1::GetCallerRequest {};
        let caller = self.call(async |mut rpc| rpc.get_caller(request).await)?;
        Ok(Submitter {
            name: caller.name,
            role: caller.role,
        })
    }

    fn resolve(&self, reference: &str) -> Result<RunId, Error> {
        let response = self.call_with_retries(1, || {
            let request = v1::ResolveRunRequest {
                reference: reference.to_owned(),
            };
            self.call(async |mut rpc| rpc.resolve_run(request).await)
        })?;
        dagmar_common::ids::check_run_id(&response.run_id)
    }

    fn eta(&self, run: &RunId) -> Result<Option<Eta>, Error> {
        let request = v1::EstimateEndTimeRequest {
            run_id: run.to_string(),
        };
        self.call(async |mut rpc| rpc.estimate_end_time(request).await)
            .map(Into::into)
    }

    fn run_log_json(&self, request: v1::GetRunLogRequest) -> Result<JsonChunks, Error> {
        let stream = self.analyze(request, async |mut rpc, request| {
            rpc.get_run_log(request).await
        })?;
        Ok(Box::new(self.messages(stream).map(|chunk| Ok(chunk?.json))))
    }

    fn diff(&self, request: v1::DiffRunsRequest) -> Result<v1::DiffRunsResponse, Error> {
        self.analyze(request, async |mut rpc, request| {
            rpc.diff_runs(request).await
        })
    }

    fn list_artifacts(&self, request: v1::ListArtifactsRequest) -> Result<ArtifactPages, Error> {
        let stream = self.analyze(request, async |mut rpc, request| {
            rpc.list_artifacts(request).await
        })?;
        Ok(Box::new(self.messages(stream)))
    }

    fn artifact(&self, selector: v1::ArtifactSelector) -> Result<v1::Artifact, Error> {
        let request = v1::GetArtifactRequest {
            selector: Some(selector),
        };
        let response = self.analyze(request, async |mut rpc, request| {
            rpc.get_artifact(request).await
        })?;
        response
            .artifact
            .ok_or_else(|| malformed_error(MalformedMessage("artifact")))
    }

    fn read_artifact(&self, request: v1::ReadArtifactRequest) -> Result<ArtifactChunks, Error> {
        let stream = self.analyze(request, async |mut rpc, request| {
            rpc.read_artifact(request).await
        })?;
        Ok(Box::new(self.messages(stream)))
    }

    fn open_blobs(&self, blobs: &[Digest], spool_dir: &Path) -> Result<Vec<std::fs::File>, Error> {
        self.spool(blobs, spool_dir)
    }

    fn step(&self, request: v1::GetStepRequest) -> Result<v1::GetStepResponse, Error> {
        self.analyze(request, async |_, request| {
            let rpc = v1::step_service_client::StepServiceClient::new(self.connection());
            rpc.max_decoding_message_size(RESPONSE_BYTES_MAX)
                .get_step(request)
                .await
        })
    }

    fn lineage(&self, request: v1::GetLineageRequest) -> Result<v1::GetLineageResponse, Error> {
        self.analyze(request, async |mut rpc, request| {
            rpc.get_lineage(request).await
        })
    }

    fn download_blobs(
        &self,
        blobs: &[Digest],
        into: &dagmar_storage::BlobStore,
    ) -> Result<(), Error> {
        self.fetch_missing(blobs, into)
    }

    fn remove(&self, request: v1::RemoveRunsRequest) -> Result<v1::RemoveRunsResponse, Error> {
        self.call_with_timeout(REMOVAL_TIMEOUT, async |mut rpc| {
            rpc.remove_runs(request).await
        })
    }

    fn collect_garbage(
        &self,
        request: v1::CollectGarbageRequest,
    ) -> Result<v1::CollectGarbageResponse, Error> {
        self.call_with_timeout(REMOVAL_TIMEOUT, async |mut rpc| {
            rpc.collect_garbage(request).await
        })
    }

    fn local_worker(&self) -> Option<&dyn LocalWorker> {
        None
    }

    fn upload(&self, on_progress: OnProgress<'_>, write: WriteBlobs<'_>) -> Result<(), Error> {
        self.upload_in_rounds(on_progress, write)
    }

    fn list(&self, query: &ListRunsQuery) -> Result<RunPage, Error> {
        let request = v1::ListRunsRequest::from(query);
        let page = self.call_with_retries(1, || {
            let request = request.clone();
            self.call(async |mut rpc| rpc.list_runs(request).await)
        })?;
        page.try_into().map_err(malformed_error)
    }
}

impl RunAccess for Client {
    fn run_log(&self, run: &RunId) -> Result<RunLog, Error> {
        self.read_run_log(run)
    }

    fn timeline(&self, run: &RunId, query: &TimelineQuery) -> Result<Timeline, Error> {
        self.read_timeline(run, query)
    }

    fn progress(&self, run: &RunId, max_steps: usize) -> Result<RunProgress, Error> {
        let max_steps = u32::try_from(max_steps).unwrap_or(u32::MAX);
        let request = v1::GetProgressRequest {
            run_id: run.as_str().to_owned(),
            max_steps,
        };
        let response = self.call(async |mut rpc| rpc.get_progress(request).await)?;
        response.try_into().map_err(malformed_error)
    }

    fn watch(&self, run: &RunId, detail: WatchDetail) -> Result<Receiver<RunChange>, Error> {
        // The run may have started between its submission and this call.
        let from_start = matches!(self.target.server, Server::Coordinator(..));
        self.follow(ChangeStream::new(run, detail, from_start))
    }

    fn logs(
        &self,
        run: &RunId,
        query: LogQuery,
    ) -> Result<Receiver<Result<LogFragment, Error>>, Error> {
        self.follow(OutputStream::new(run, query))
    }

    fn diagram(&self, request: &v1::GetDiagramRequest) -> Result<v1::GetDiagramResponse, Error> {
        self.call(async |_| self.diagram_service().get_diagram(request.clone()).await)
    }

    fn failures(
        &self,
        request: &v1::ListFailuresRequest,
    ) -> Result<v1::ListFailuresResponse, Error> {
        self.call(async |_| self.step_service().list_failures(request.clone()).await)
    }

    fn items(&self, request: &v1::ListItemsRequest) -> Result<v1::ListItemsResponse, Error> {
        self.call(async |_| self.step_service().list_items(request.clone()).await)
    }

    fn metrics(&self, request: &v1::GetMetricsRequest) -> Result<MetricPages, Error> {
        let stream = self.analyze(request.clone(), async |mut rpc, request| {
            rpc.get_metrics(request).await
        })?;
        Ok(Box::new(self.messages(stream)))
    }

    fn cancel(&self, run: &RunId, request: RequestId, reason: &Cancellation) -> Result<(), Error> {
        self.send_cancel(run, request, reason, false)
    }

    fn cancel_without_finalizers(
        &self,
        run: &RunId,
        request: RequestId,
        reason: &Cancellation,
    ) -> Result<(), Error> {
        self.send_cancel(run, request, reason, true)
    }

    fn pause(&self, run: &RunId, request: RequestId, by: Option<&str>) -> Result<(), Error> {
        let request = v1::PauseRunRequest {
            request_id: request_id_bytes(request),
            run_id: run.as_str().to_owned(),
            resume: by.is_none(),
        };
        self.call_idempotent(self.target.timeout, request, async |mut rpc, request| {
            rpc.pause_run(request).await
        })
        .map(drop)
    }

    fn approve(&self, run: &RunId, approval: &ApprovalRequest) -> Result<Arc<str>, Error> {
        let request = v1::ApproveStepRequest {
            run_id: run.as_str().to_owned(),
            path: format_step_path(approval.path.as_deref().unwrap_or_default()),
            reject: !approval.is_approved,
            comment: approval.comment.clone(),
        };
        let approved = self.call(async |mut rpc| rpc.approve_step(request).await);
        approved.map(|approval| to_dot_path(&approval.path).into())
    }

    fn retry_steps(
        &self,
        run: &RunId,
        request: RequestId,
        selection: RetrySelection,
        _by: Option<&str>,
    ) -> Result<(), Error> {
        self.call_retry(
            RetryRequest::recorded(run.clone(), request, selection),
            false,
        )
        .map(drop)
    }

    fn explain(&self, run: &RunId, path: Option<&str>) -> Result<Vec<Explanation>, Error> {
        let path = format_step_path(path.unwrap_or_default());
        let request = v1::ExplainRunRequest {
            run_id: run.as_str().to_owned(),
            path,
        };
        let response = self.call(async |mut rpc| rpc.explain_run(request).await)?;
        response
            .explanations
            .into_iter()
            .map(dagmar_api::explanations::from_wire)
            .collect()
    }
}

fn malformed_error(error: MalformedMessage) -> Error {
    Error::new(
        Code::Newer,
        format!("invalid response from the server: {error}"),
    )
    .with_detail(
        "the server may run another version of dagmar; for a local run, see its owner.json",
    )
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use tempfile::TempDir;

    use super::*;

    #[test]
    fn a_timeout_names_the_unresponsive_owner() {
        let dir = TempDir::new().unwrap();
        let socket = dir.path().join("owner.sock");
        let _unresponsive = UnixListener::bind(&socket).unwrap();
        let run = RunId::new("etl-7");
        let pid = std::process::id();
        let mut client = Client::connect_to_owner(&run, pid, &socket).unwrap();
        client.target.timeout = Duration::from_millis(1);
        for error in [client.summary(&run).err(), client.run_log(&run).err()] {
            let error = error.unwrap();
            assert_eq!(error.code, Code::Unreachable);
            assert_eq!(
                error.message,
                format!("process {pid}, which runs etl-7, is not responding")
            );
            assert!(
                error.help[1].contains("dagmar resume etl-7"),
                "{:?}",
                error.help
            );
        }
    }

    #[test]
    fn the_runtime_of_a_client_can_be_dropped_in_a_task() {
        let owned = super::OwnedRuntime(Some(super::runtime().unwrap()));
        super::runtime()
            .unwrap()
            .block_on(async move { drop(owned) });
    }
}
