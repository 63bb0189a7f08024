//! The client of a coordinator, or of the socket of the process that owns a local run.

mod access;
mod cluster;
mod follow;
mod run_log;
mod schedules;
mod send;
mod workers;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use crossbeam_channel::Receiver;
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};

use crate::connection::{self, Certificate, Connection, Credentials, Places};
use dagmar_api::{
    Approval, JsonChunks, LocalWorker, Notices, ReproduceRequest, RetryRequest, RetrySource, Reuse,
    RunAccess, RunLog, RunService, StartMode, Started, SubmitRequest,
};
use dagmar_common::context::Submitter;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use dagmar_common::ids::{RequestId, RunId};
use dagmar_common::record::Submission;
use dagmar_common::record::eta::Eta;
use dagmar_common::record::follow::{Change, Detail, LogFragment, LogQuery, Progress, Reason};
use dagmar_common::record::list::{ListRunsQuery, Page};
use dagmar_common::record::retry::RetrySelection;
use dagmar_common::record::timeline::{Timeline, TimelineQuery};
use dagmar_common::record::{RunSummary, words};
use dagmar_proto::convert::{
    Malformed, from_status, id_bytes, is_broken, list_request, submit_request,
};
use dagmar_proto::v1;
use dagmar_proto::v1::run_service_client::RunServiceClient;
use dagmar_storage::CodeManifest;

use super::socket::Address;
use follow::{Changes, Output};

/// The largest accepted response.
const ANSWER_BYTES_MAX: usize = 256 << 20;
/// Messages buffered for a slow reader of a stream.
const WAITING_MAX: usize = 1_024;
/// Longest wait for an owner that has claimed its run but does not listen yet.
const PATIENCE: Duration = Duration::from_secs(2);
const BETWEEN_TRIES: Duration = Duration::from_millis(20);

/// Time limit of a query. Owners answer from memory, so one that takes longer is hung.
const ANSWER_WITHIN: Duration = Duration::from_secs(15);
/// Time limit of a submission: a graph of a million steps takes a while to verify.
const SUBMITTED_WITHIN: Duration = Duration::from_secs(300);

/// Time limit of a query that reads whole run logs.
const ANALYSIS_TIMEOUT: Duration = Duration::from_secs(300);
/// Time limit of a removal, for which the coordinator may have to read all of its archives.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(3_600);

/// How many times a request is retried while the coordinator is unreachable: about five seconds.
const REPEATS: usize = 6;

/// A connection to the owner of a live run, or to a coordinator.
#[derive(Clone)]
pub struct Client {
    runtime: Arc<Runtime>,
    /// Replaced if its coordinator is cut off from the others.
    connection: Arc<Mutex<Connection>>,
    asked: Request,
    notices: Notices,
}

/// The server and time limit of requests, for error messages.
#[derive(Clone)]
struct Request {
    server: Server,
    within: Duration,
}

#[derive(Clone)]
enum Server {
    Owner { run: RunId, pid: u32 },
    Coordinator(Places, Credentials),
}

impl Client {
    /// Connects to a coordinator.
    pub fn join(places: &Places, credentials: &Credentials) -> Result<Self, Error> {
        let runtime = runtime()?;
        let connection = runtime.block_on(open(places, credentials))?;
        if let Credentials::Certificate(path) = credentials {
            let renewed = connection::renew_if_due(places, path, connection.clone());
            let renewed = runtime.block_on(renewed);
            if let Err(error) = renewed.and_then(|()| Certificate::remember(path, places)) {
                tracing::warn!("the file of the certificate cannot be kept up to date: {error}");
            }
        }
        let server = Server::Coordinator(places.clone(), credentials.clone());
        Ok(Client::over(runtime, connection, server))
    }

    fn over(runtime: Runtime, connection: Connection, server: Server) -> Self {
        let connection = Arc::new(Mutex::new(connection));
        let asked = Request { server, within: ANSWER_WITHIN };
        Client { runtime: Arc::new(runtime), connection, asked, notices: Notices::default() }
    }

    /// The connection for calls that this client has no method for.
    pub fn connection(&self) -> Connection {
        self.connection.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Reconnects this client and its clones to the leader. On failure, keeps the old connection.
    fn reconnect_to_leader(&self) {
        let Server::Coordinator(places, credentials) = &self.asked.server else { return };
        if let Ok(connection) = self.runtime.block_on(open(places, credentials)) {
            *self.connection.lock().unwrap_or_else(PoisonError::into_inner) = connection;
        }
    }

    /// Reports when the connection is lost and when it is back.
    pub fn notifying(self, notices: Notices) -> Self {
        Client { notices, ..self }
    }

    /// Connects to the process that executes a local run.
    pub fn connect(run: &RunId, pid: u32, socket: &Path) -> Result<Self, Error> {
        if is_stopped(pid) {
            let message = format!("process {pid} works on {run}, and is stopped (Ctrl-Z)");
            return Err(Error::new(Code::Unreachable, message)
                .with_help(format!("fg in its terminal, or kill -CONT {pid}")));
        }
        let runtime = runtime()?;
        tracing::debug!(%run, pid, "its owner is asked");
        let start = Instant::now();
        loop {
            match runtime.block_on(connect(socket.to_owned())) {
                Ok(channel) => {
                    let server = Server::Owner { run: run.clone(), pid };
                    return Ok(Client::over(
                        runtime,
                        connection::authorized(channel, None),
                        server,
                    ));
                }
                Err(error) if start.elapsed() > PATIENCE => {
                    return Err(no_connection(run, pid, socket, &error));
                }
                Err(_) => std::thread::sleep(BETWEEN_TRIES),
            }
        }
    }

    fn ask<M, A: Future<Output = Result<tonic::Response<M>, tonic::Status>>>(
        &self,
        question: impl FnOnce(RunServiceClient<Connection>) -> A,
    ) -> Result<M, Error> {
        self.ask_within(self.asked.within, question)
    }

    /// Makes a slow read-only call, and repeats it while the coordinator is unreachable.
    fn analyze<R: Clone, M>(
        &self,
        request: R,
        call: impl AsyncFn(RunServiceClient<Connection>, R) -> Result<tonic::Response<M>, tonic::Status>,
    ) -> Result<M, Error> {
        self.call_with_retries(REPEATS, || {
            self.ask_within(ANALYSIS_TIMEOUT, |rpc| call(rpc, request.clone()))
        })
    }

    /// Reads a response stream, with the time limit of a query for each message.
    fn messages<M>(
        &self,
        mut stream: tonic::Streaming<M>,
    ) -> impl Iterator<Item = Result<M, Error>> + use<M> {
        let (runtime, asked) = (self.runtime.clone(), self.asked.clone());
        std::iter::from_fn(move || {
            let next = async { tokio::time::timeout(asked.within, stream.message()).await };
            match runtime.block_on(next) {
                Ok(message) => message.map_err(|status| asked.told(&status)).transpose(),
                Err(_) => Some(Err(asked.no_answer(asked.within))),
            }
        })
    }

    fn ask_within<M, A: Future<Output = Result<tonic::Response<M>, tonic::Status>>>(
        &self,
        most: Duration,
        question: impl FnOnce(RunServiceClient<Connection>) -> A,
    ) -> Result<M, Error> {
        let service = RunServiceClient::new(self.connection())
            .max_decoding_message_size(ANSWER_BYTES_MAX)
            .max_encoding_message_size(ANSWER_BYTES_MAX * 2);
        let question = question(service);
        let answer = self.runtime.block_on(async { tokio::time::timeout(most, question).await });
        let answer = answer.map_err(|_| self.asked.no_answer(most))?;
        answer.map(tonic::Response::into_inner).map_err(|status| self.asked.told(&status))
    }
}

async fn open(places: &Places, credentials: &Credentials) -> Result<Connection, Error> {
    match places.all().len() {
        1 => connection::connect(places, credentials).await,
        // One of several coordinators may be cut off from the others.
        _ => connection::connect_to_leader(places, credentials).await,
    }
}

impl Request {
    /// Converts a status; a broken connection means that the server has gone.
    fn told(&self, status: &tonic::Status) -> Error {
        let error = from_status(status);
        // A coordinator's disk may have failed while the others continue.
        let has_stopped =
            matches!(self.server, Server::Coordinator(..)) && error.code == Code::Interrupted;
        if !is_broken(status) && !has_stopped {
            return error;
        }
        match &self.server {
            Server::Owner { .. } => {
                Error::new(Code::Unreachable, "the process that worked on the run is gone")
                    .with_help("try again: the run has ended, or is interrupted")
            }
            Server::Coordinator(address, _) => {
                Error::new(Code::Unreachable, format!("the coordinator at {address} is gone"))
                    .with_detail("its runs go on once it is back; nothing that it accepted is lost")
                    .with_help("try again in a moment")
            }
        }
    }

    fn no_answer(&self, within: Duration) -> Error {
        let seconds = words::format_count(within.as_secs(), "second");
        let (run, pid) = match &self.server {
            Server::Owner { run, pid } => (run, pid),
            Server::Coordinator(address, _) => {
                let message = format!("the coordinator at {address} does not answer");
                return Error::new(Code::Unreachable, message)
                    .with_detail(format!(
                        "it accepted the request and did not answer for {seconds}"
                    ))
                    .with_help("try again if the machine is only slow");
            }
        };
        Error::new(Code::Unreachable, format!("process {pid} owns {run} and does not answer"))
            .with_detail(format!("it accepted the request and did not answer for {seconds}"))
            .with_help(format!("try again if the machine is only slow: dagmar show {run}"))
            .with_help(format!(
                "kill {pid} if it hangs, which interrupts the run: dagmar resume {run}"
            ))
    }
}

pub fn runtime() -> Result<Runtime, Error> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    runtime
        .map_err(|error| Error::new(Code::Internal, format!("no thread to connect from: {error}")))
}

/// Whether the process is stopped (Ctrl-Z): its socket accepts requests but never answers. Without
/// `/proc` the answer is no.
pub fn is_stopped(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next());
    matches!(state, Some('T' | 't'))
}

fn no_connection(run: &RunId, pid: u32, socket: &Path, error: &str) -> Error {
    if !socket.exists() {
        let message = format!("process {pid} is starting {run} and does not answer yet");
        return Error::new(Code::Unreachable, message).with_help("try again in a moment");
    }
    Error::new(Code::Unreachable, format!("process {pid} owns {run} and does not answer: {error}"))
        .at(socket.display().to_string())
        .with_help(format!("kill {pid} if it hangs; then dagmar resume {run}"))
}

async fn connect(socket: PathBuf) -> Result<Channel, String> {
    let connector = tower::service_fn(move |_| {
        let socket = socket.clone();
        async move {
            let address = Address::of(&socket)?;
            UnixStream::connect(address.path()).await.map(TokioIo::new)
        }
    });
    // The URL only fills a header; the connector chooses the socket.
    let endpoint = Endpoint::from_static("http://run.dagmar");
    endpoint.connect_with_connector(connector).await.map_err(|error| {
        let cause = std::error::Error::source(&error);
        cause.map_or_else(|| error.to_string(), ToString::to_string)
    })
}

impl Client {
    fn end(
        &self,
        run: &RunId,
        request: RequestId,
        reason: &str,
        goes_on: bool,
    ) -> Result<(), Error> {
        let request = v1::CancelRunRequest {
            request_id: id_bytes(request),
            run_id: run.as_str().to_owned(),
            reason: reason.to_owned(),
            skip_finalizers: goes_on,
        };
        // Safe to retry: the coordinator recognizes the request id.
        let cancelled = self.call_with_retries(REPEATS, || {
            let request = request.clone();
            self.ask(|mut service| async move { service.cancel_run(request).await })
        });
        cancelled.map(|_| ())
    }
}

impl Client {
    fn call_retry(
        &self,
        request: RetryRequest,
        dry_run: bool,
    ) -> Result<v1::RetryRunResponse, Error> {
        let RetryRequest { request, run, selection, source, keep_successful, .. } = request;
        let request = v1::RetryRunRequest {
            request_id: id_bytes(request),
            run_id: run.to_string(),
            steps: selection.named().into_iter().flatten().cloned().collect(),
            all_failed: selection == RetrySelection::AllFailed,
            original: matches!(source, RetrySource::Original),
            current: match source {
                RetrySource::Current(submission) => Some(submit_request(*submission)),
                RetrySource::Recorded | RetrySource::Original => None,
            },
            keep_successful,
            dry_run,
        };
        // Planning reads the whole run log.
        self.ask_within(
            SUBMITTED_WITHIN,
            |mut service| async move { service.retry_run(request).await },
        )
    }
}

impl RunService for Client {
    fn submit(&self, request: SubmitRequest) -> Result<Started, Error> {
        let mut message = submit_request(request.submission);
        match &request.reuse {
            Some(Reuse::ValidResults(run)) => message.use_cached_run_id = run.to_string(),
            Some(Reuse::Transferred(steps)) => message.transferred = Some(steps.into()),
            None => {}
        }
        // The coordinator recognizes the request id, so a retry creates no second run.
        let v1::SubmitRunResponse { run_id, warnings, plan } =
            self.call_with_retries(REPEATS, || {
                let message = message.clone();
                let submit = |mut service: RunServiceClient<_>| async move {
                    service.submit_run(message).await
                };
                self.ask_within(SUBMITTED_WITHIN, submit)
            })?;
        Ok(Started { run: RunId::new(&run_id), plan, warnings, foreground: None })
    }

    fn resume(&self, run: &RunId, request: RequestId, _mode: StartMode) -> Result<Started, Error> {
        let request =
            v1::ResumeRunRequest { request_id: id_bytes(request), run_id: run.to_string() };
        self.ask(|mut service| async move { service.resume_run(request).await })?;
        Ok(Started::detached(run.clone()))
    }

    fn retry(&self, request: RetryRequest, _mode: StartMode) -> Result<Started, Error> {
        let run = request.run.clone();
        let v1::RetryRunResponse { plan, warnings } = self.call_retry(request, false)?;
        Ok(Started { run, plan, warnings, foreground: None })
    }

    fn reproduce(&self, request: ReproduceRequest, _mode: StartMode) -> Result<Started, Error> {
        let request = v1::ReproduceRunRequest {
            request_id: id_bytes(request.request),
            original_run_id: request.original.to_string(),
            run_id: request.run.to_string(),
            run_id_generated: request.generated,
        };
        let v1::ReproduceRunResponse { run_id, warnings } =
            self.call_with_retries(REPEATS, || {
                let request = request.clone();
                self.ask_within(SUBMITTED_WITHIN, |mut service| async move {
                    service.reproduce_run(request).await
                })
            })?;
        Ok(Started { warnings, ..Started::detached(RunId::new(&run_id)) })
    }

    fn plan_run(
        &self,
        submission: Submission,
        use_cached: Option<RunId>,
    ) -> Result<v1::RunPlan, Error> {
        let use_cached_run_id = use_cached.map(|run| run.to_string()).unwrap_or_default();
        let submission =
            Some(v1::SubmitRunRequest { use_cached_run_id, ..submit_request(submission) });
        let request = v1::PlanRunRequest { submission };
        let response = self.ask_within(SUBMITTED_WITHIN, |mut service| async move {
            service.plan_run(request).await
        })?;
        Ok(response.plan.unwrap_or_default())
    }

    fn plan_retry(&self, request: RetryRequest) -> Result<v1::RunPlan, Error> {
        Ok(self.call_retry(request, true)?.plan.unwrap_or_default())
    }

    fn caller(&self) -> Result<Submitter, Error> {
        let request = v1::GetCallerRequest {};
        let caller = self.ask(|mut service| async move { service.get_caller(request).await })?;
        Ok(Submitter { name: caller.name, role: caller.role })
    }

    fn resolve(&self, reference: &str) -> Result<RunId, Error> {
        let answer = self.call_with_retries(1, || {
            let request = v1::ResolveRunRequest { reference: reference.to_owned() };
            self.ask(|mut service| async move { service.resolve_run(request).await })
        })?;
        dagmar_common::ids::check_run_id(&answer.run_id)
    }

    fn eta(&self, run: &RunId) -> Result<Option<Eta>, Error> {
        let request = v1::EstimateEndTimeRequest { run_id: run.to_string() };
        self.ask(|mut service| async move { service.estimate_end_time(request).await })
            .map(Into::into)
    }

    fn run_log_json(&self, request: v1::GetRunLogRequest) -> Result<JsonChunks, Error> {
        let stream = self.analyze(request, async |mut rpc, it| rpc.get_run_log(it).await)?;
        Ok(Box::new(self.messages(stream).map(|chunk| Ok(chunk?.json))))
    }

    fn diff(&self, request: v1::DiffRunsRequest) -> Result<v1::DiffRunsResponse, Error> {
        self.analyze(request, async |mut rpc, it| rpc.diff_runs(it).await)
    }

    fn metrics(&self, run: &RunId) -> Result<v1::GetMetricsResponse, Error> {
        let request = v1::GetMetricsRequest { run_id: run.to_string() };
        self.analyze(request, async |mut rpc, it| rpc.get_metrics(it).await)
    }

    fn artifact(&self, run: &RunId, path: &str) -> Result<v1::Artifact, Error> {
        let request = v1::GetArtifactRequest { run_id: run.to_string(), path: path.to_owned() };
        let response = self.analyze(request, async |mut rpc, it| rpc.get_artifact(it).await)?;
        response.artifact.ok_or_else(|| malformed(Malformed("artifact")))
    }

    fn lineage(&self, request: v1::GetLineageRequest) -> Result<v1::GetLineageResponse, Error> {
        self.analyze(request, async |mut rpc, it| rpc.get_lineage(it).await)
    }

    fn download_blobs(
        &self,
        blobs: &[Digest],
        into: &dagmar_storage::BlobStore,
    ) -> Result<(), Error> {
        self.fetch_missing(blobs, into)
    }

    fn remove(&self, request: v1::RemoveRunsRequest) -> Result<v1::RemoveRunsResponse, Error> {
        self.ask_within(REMOVAL_TIMEOUT, async |mut rpc| rpc.remove_runs(request).await)
    }

    fn collect_garbage(
        &self,
        request: v1::CollectGarbageRequest,
    ) -> Result<v1::CollectGarbageResponse, Error> {
        self.ask_within(REMOVAL_TIMEOUT, async |mut rpc| rpc.collect_garbage(request).await)
    }

    fn local_worker(&self) -> Option<&dyn LocalWorker> {
        None
    }

    fn upload_snapshot(&self, root: &Path, manifest: &CodeManifest) -> Result<Digest, Error> {
        self.send_code(root, manifest)
    }

    fn list(&self, question: &ListRunsQuery) -> Result<Page, Error> {
        let request = list_request(question);
        let page = self.call_with_retries(1, || {
            let request = request.clone();
            self.ask(|mut service| async move { service.list_runs(request).await })
        })?;
        let runs = page.runs.into_iter().map(RunSummary::try_from).collect::<Result<_, _>>();
        Ok(Page { runs: runs.map_err(malformed)?, next: page.next_page_token })
    }
}

impl RunAccess for Client {
    fn run_log(&self, run: &RunId) -> Result<RunLog, Error> {
        self.read_run_log(run)
    }

    fn timeline(&self, run: &RunId, question: &TimelineQuery) -> Result<Timeline, Error> {
        self.read_timeline(run, question)
    }

    fn progress(&self, run: &RunId, most: usize) -> Result<Progress, Error> {
        let most = u32::try_from(most).unwrap_or(u32::MAX);
        let request = v1::GetProgressRequest { run_id: run.as_str().to_owned(), max_steps: most };
        let answer = self.ask(|mut service| async move { service.get_progress(request).await })?;
        answer.try_into().map_err(malformed)
    }

    fn watch(&self, run: &RunId, detail: Detail) -> Result<Receiver<Change>, Error> {
        // The run may have started between its submission and this call.
        let from_begin = matches!(self.asked.server, Server::Coordinator(..));
        self.follow(Changes::of(run, detail, from_begin))
    }

    fn logs(
        &self,
        run: &RunId,
        question: LogQuery,
    ) -> Result<Receiver<Result<LogFragment, Error>>, Error> {
        self.follow(Output::of(run, question))
    }

    fn cancel(&self, run: &RunId, request: RequestId, reason: &str) -> Result<(), Error> {
        self.end(run, request, reason, false)
    }

    fn leave(&self, run: &RunId, request: RequestId, reason: &str) -> Result<(), Error> {
        self.end(run, request, reason, true)
    }

    fn pause(&self, run: &RunId, request: RequestId, by: Option<&str>) -> Result<(), Error> {
        let request = v1::PauseRunRequest {
            request_id: id_bytes(request),
            run_id: run.as_str().to_owned(),
            resume: by.is_none(),
            user: by.unwrap_or_default().to_owned(),
        };
        let paused = self.call_with_retries(REPEATS, || {
            let request = request.clone();
            self.ask(|mut service| async move { service.pause_run(request).await })
        });
        paused.map(|_| ())
    }

    fn approve(&self, run: &RunId, answer: &Approval) -> Result<Arc<str>, Error> {
        let request = v1::ApproveStepRequest {
            run_id: run.as_str().to_owned(),
            path: answer.path.clone().unwrap_or_default(),
            reject: !answer.is_approved,
            comment: answer.comment.clone(),
            caller: answer.by.clone(),
        };
        let approved = self.ask(|mut service| async move { service.approve_step(request).await });
        approved.map(|answer| answer.path.into())
    }

    fn retry_steps(
        &self,
        run: &RunId,
        request: RequestId,
        selection: RetrySelection,
    ) -> Result<(), Error> {
        self.call_retry(RetryRequest::recorded(run.clone(), request, selection), false).map(drop)
    }

    fn why(&self, run: &RunId, path: Option<&str>) -> Result<Vec<Reason>, Error> {
        let path = path.unwrap_or_default().to_owned();
        let request = v1::ExplainRunRequest { run_id: run.as_str().to_owned(), path };
        let answer = self.ask(|mut service| async move { service.explain_run(request).await })?;
        Ok(answer.explanations.into_iter().map(Into::into).collect())
    }
}

fn malformed(fault: Malformed) -> Error {
    Error::new(Code::Newer, format!("the owner's answer cannot be read: {fault}"))
        .with_detail("another version of dagmar may own the run; its owner.json names it")
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use tempfile::TempDir;

    use super::*;

    #[test]
    fn an_owner_that_does_not_answer_is_named() {
        let scratch = TempDir::new().unwrap();
        let socket = scratch.path().join("owner.sock");
        let _silent = UnixListener::bind(&socket).unwrap();
        let (run, pid) = (RunId::new("etl-7"), std::process::id());
        let mut client = Client::connect(&run, pid, &socket).unwrap();
        client.asked.within = Duration::from_millis(1);
        for error in [client.summary(&run).err(), client.run_log(&run).err()] {
            let error = error.unwrap();
            assert_eq!(error.code, Code::Unreachable);
            assert_eq!(error.message, format!("process {pid} owns etl-7 and does not answer"));
            assert!(error.help[1].contains("dagmar resume etl-7"), "{:?}", error.help);
        }
    }
}
