//! The client of a coordinator, or of the socket of the process that owns a local run.
//!
//! [`Client`] is synchronous: it owns a small Tokio runtime, and blocks on each gRPC call. This
//! file has the connection, the time limits and the errors; the submodules have the methods. The
//! process that executes a local run serves other terminals over a Unix socket.

mod audit;
mod blobs;
mod cluster;

mod pins;
mod pipelines;
mod pools;
mod reconnect;
mod run_log;
mod runs;
mod submission_blobs;
mod upload;
mod workers;

use std::path::{Path, PathBuf};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use dagmar_daemon::tasks;
use dagmar_proto::convert::{MalformedMessage, from_status, is_transport_error};
use dagmar_proto::transport::{Rpc, RpcClient, Streaming};
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::format_count;
use dagmar_types::ids::RunId;
use dagmar_types::namespace::Namespace;
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};

use super::socket::SocketPath;
use crate::Notices;
use crate::client::StoreLink;
use crate::client::connection::{self, AddressList, Connection, Credentials, MemberCertificate};

/// The largest accepted response.
const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// Messages buffered for a slow reader of a stream.
const STREAM_BUFFER_MAX: usize = 1_024;
/// Longest wait for an owner that has claimed its run but does not listen yet.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const CONNECT_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Time limit of a query. Owners respond from memory, so one that takes longer is hung.
const QUERY_TIMEOUT: Duration = Duration::from_secs(15);
/// Time limit of a call that reads whole run logs, or verifies a graph of up to a million steps.
const SLOW_TIMEOUT: Duration = Duration::from_secs(300);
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
    store_link: Arc<StoreLink>,
    /// Set from the first upload until the next submission.
    pins: Arc<Mutex<Option<pins::HeldPins>>>,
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
        let connection = tasks::block_on(&runtime, open(addresses, credentials))?;
        if let Credentials::Certificate(path) = credentials {
            let renewal = connection::renew_if_due(addresses, path, connection.clone());
            let updated = tasks::block_on(&runtime, renewal)
                .and_then(|()| MemberCertificate::save_addresses(path, addresses));
            // The old certificate still works, and the next connection tries again.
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
            store_link: Arc::default(),
            pins: Arc::default(),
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
        if let Ok(connection) = tasks::block_on(&self.runtime, open(addresses, credentials)) {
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
            match tasks::block_on(&runtime, connect_socket(socket.to_owned())) {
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

    /// Reads a response stream, with the time limit of a query for each message.
    fn messages<M>(
        &self,
        mut stream: Streaming<M>,
    ) -> impl Iterator<Item = Result<M, Error>> + use<M> {
        let runtime = self.runtime.clone();
        let target = self.target.clone();
        std::iter::from_fn(move || {
            let next = target.wait(&runtime, target.timeout, stream.message());
            next.transpose()
        })
    }

    /// Waits for the next message of a response stream, without a time limit.
    fn next_message<M>(&self, stream: &mut Streaming<M>) -> Result<Option<M>, Error> {
        tasks::block_on(&self.runtime, stream.message())
            .map_err(|status| self.target.to_error(&status))
    }

    fn rpc_client(&self) -> RpcClient {
        RpcClient::new(self.connection()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    /// Makes one call to any service, with the time limit of a query.
    pub fn call<R: Rpc>(&self, request: R) -> Result<R::Response, Error> {
        self.call_once(self.target.timeout, request)
    }

    /// Makes an idempotent call, and repeats it while the coordinator is unreachable.
    pub fn call_idempotent<R: Rpc>(&self, request: R) -> Result<R::Response, Error> {
        self.call_repeatedly(self.target.timeout, request)
    }

    /// Like [`Self::call_idempotent`], for a call that may take minutes.
    pub fn call_slow<R: Rpc>(&self, request: R) -> Result<R::Response, Error> {
        self.call_repeatedly(SLOW_TIMEOUT, request)
    }

    fn call_repeatedly<R: Rpc>(&self, timeout: Duration, request: R) -> Result<R::Response, Error> {
        self.call_with_retries(RETRIES_MAX, || self.call_once(timeout, request.clone()))
    }

    fn call_once<R: Rpc>(&self, timeout: Duration, request: R) -> Result<R::Response, Error> {
        let call = request.send(self.rpc_client());
        Ok(self.target.wait(&self.runtime, timeout, call)?.into_inner())
    }
}

async fn open(addresses: &AddressList, credentials: &Credentials) -> Result<Connection, Error> {
    match addresses.all().len() {
        1 => connection::connect(addresses, credentials).await,
        // The first coordinator to respond may be cut off from the others, so look for the leader.
        _ => connection::connect_to_leader(addresses, credentials).await,
    }
}

impl CallTarget {
    /// Blocks until the server has responded, or `timeout` has passed.
    fn wait<T>(
        &self,
        runtime: &Runtime,
        timeout: Duration,
        response: impl Future<Output = Result<T, tonic::Status>>,
    ) -> Result<T, Error> {
        let mut output = None;
        let receive = async {
            output = Some(response.await?);
            Ok(())
        };
        self.wait_erased(runtime, timeout, pin!(receive))?;
        Ok(output.expect("the future has succeeded"))
    }

    /// The part of [`Self::wait`] that is compiled once for all methods.
    fn wait_erased(
        &self,
        runtime: &Runtime,
        timeout: Duration,
        receive: Pin<&mut dyn Future<Output = Result<(), tonic::Status>>>,
    ) -> Result<(), Error> {
        let limited = async { tokio::time::timeout(timeout, receive).await };
        match tasks::block_on(runtime, limited) {
            Ok(received) => received.map_err(|status| self.to_error(&status)),
            Err(_elapsed) => Err(self.timeout_error(timeout)),
        }
    }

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
        let seconds = format_count(timeout.as_secs(), "second");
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
    runtime.map_err(|error| Error::wrap(Code::Internal, "cannot start the async runtime", error))
}

/// Whether the process is stopped (Ctrl-Z): its socket accepts requests but never responds. False
/// without `/proc`.
pub fn is_process_stopped(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The format is `PID (NAME) STATE ...`. The name may contain `) `, so search from the end.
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

pub(crate) fn malformed_error(error: MalformedMessage) -> Error {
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
    use crate::RunAccess;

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
