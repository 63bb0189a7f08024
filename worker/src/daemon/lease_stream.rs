//! The lease stream to the coordinator, which is reopened whenever it ends.
//!
//! Leases arrive and outcomes leave on this bidirectional gRPC stream. The async tasks here turn it
//! into `DaemonEvent`s for the daemon's synchronous loop. Streams are numbered, so that a late
//! event of an old stream is not applied to its successor.
//!
//! The worker's first message on each stream is a *hello*, with which it and the coordinator get
//! back in sync about its leases.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::Sender;
use dagmar_client::connection::{self, AddressList, Connection, Credentials, FORWARDED_HEADER};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{StreamNo, WorkerId};
use dagmar_common::lease::{FromWorker, Sequenced};
use dagmar_daemon::systemd;
use dagmar_proto::convert::{StartDecoder, from_status, lease_request, to_worker};
use dagmar_proto::v1;
use dagmar_proto::v1::worker_service_client::WorkerServiceClient;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;

use super::known_coordinators::KnownCoordinators;
use super::log_upload::LogBacklog;
use super::{DaemonEvent, log_upload, send_event};
use crate::error_text::single_line;
use crate::preemption::Preemption;

/// The delay after a failed connection; it doubles up to the maximum.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(3);
/// The delay after a coordinator has refused this worker. The worker does not exit, because the
/// cause may be a wrong clock, and a restart would only repeat the attempt sooner.
pub const REFUSAL_DELAY: Duration = Duration::from_secs(15);
/// How often a connected worker checks whether its certificate needs renewal.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3_600);

/// The size limit of one message, which can start many trials or report many outcomes.
pub const MESSAGE_BYTES_MAX: usize = 256 << 20;

/// Everything that the worker's connections need to join a cluster.
#[derive(Clone)]
pub struct JoinConfig {
    /// The addresses of the coordinators.
    pub endpoints: AddressList,
    /// The list of coordinators that is saved on disk for the worker's next start.
    pub coordinators: KnownCoordinators,
    pub credentials: Credentials,
    pub worker: WorkerId,
    pub name: String,
    /// The output of steps that is kept on this host until the cluster has stored it.
    pub logs: Arc<LogBacklog>,
    /// Why this host cannot start steps or store their files; empty if it can.
    pub fault: watch::Receiver<String>,
}

/// The sending end of an open lease stream. Dropping it closes the stream.
pub struct LeaseSender {
    messages: mpsc::UnboundedSender<v1::LeaseRequest>,
    /// Dropping this stops the reading side.
    _open: oneshot::Sender<()>,
}

impl LeaseSender {
    /// If the stream has closed, the message is lost. That is safe, because the hello on the next
    /// stream brings the coordinator up to date.
    pub fn send(&self, message: Sequenced<FromWorker>) {
        let _ = self.messages.send(lease_request(message));
    }
}

/// Starts the worker's async tasks: the lease stream, the upload and cleanup of step logs, and the
/// signal handler. They run until the returned runtime is dropped.
pub fn start(
    join: JoinConfig,
    preemption: Arc<Preemption>,
    events: Sender<DaemonEvent>,
) -> Result<Runtime, Error> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(|error| {
            Error::new(
                Code::Internal,
                format!("cannot start the network threads: {error}"),
            )
        })?;
    runtime.spawn(forward_signals(preemption, events.clone()));
    runtime.spawn(log_upload::upload_to_all(join.clone(), events.clone()));
    runtime.spawn(log_upload::delete_stored(join.logs.clone(), events.clone()));
    runtime.spawn(stay_connected(join, events));
    Ok(runtime)
}

async fn forward_signals(preemption: Arc<Preemption>, events: Sender<DaemonEvent>) {
    let (Ok(mut terminate), Ok(mut interrupt)) = (
        signal(SignalKind::terminate()),
        signal(SignalKind::interrupt()),
    ) else {
        return;
    };
    loop {
        let event = tokio::select! {
            _ = terminate.recv() => DaemonEvent::Terminate,
            _ = interrupt.recv() => DaemonEvent::Interrupt,
        };
        // A scheduler such as Slurm signals all processes of a job at once. We record that we were
        // signalled, so that steps that die now are not blamed for it.
        preemption.start();
        if send_event(&events, event).is_err() {
            return;
        }
    }
}

async fn stay_connected(join: JoinConfig, events: Sender<DaemonEvent>) {
    let mut backoff = BACKOFF_MIN;
    let mut last_error = String::new();
    for stream in (1..).map(StreamNo) {
        match run_stream(&join, stream, &events).await {
            Ok(()) => {
                tracing::info!(coordinator = %join.endpoints, "disconnected");
                backoff = BACKOFF_MIN;
                last_error = String::new();
            }
            Err(error) => {
                if error.code == Code::Forbidden {
                    backoff = REFUSAL_DELAY;
                }
                // Log a repeated error only once.
                let description = single_line(&error);
                if description != last_error {
                    tracing::warn!("{description}; retrying");
                    systemd::status(format_args!("{description}; retrying"));
                    last_error = description;
                }
            }
        }

        if has_daemon_loop_ended(&events, stream) {
            return;
        }
        tokio::time::sleep(backoff).await;
        backoff = (backoff * 2).min(BACKOFF_MAX);
    }
}

/// Whether the daemon's loop has dropped its receiver.
///
/// The only way to find out is to send something, so we send `Closed` for a stream that has already
/// ended, which is harmless. We skip the test while other events are waiting in the channel.
fn has_daemon_loop_ended(events: &Sender<DaemonEvent>, ended_stream: StreamNo) -> bool {
    events.is_empty() && send_event(events, DaemonEvent::Closed(ended_stream)).is_err()
}

/// Runs one stream until it ends. An error means that it could not be opened or was rejected.
async fn run_stream(
    join: &JoinConfig,
    stream: StreamNo,
    events: &Sender<DaemonEvent>,
) -> Result<(), Error> {
    let connection = connection::connect_to_leader(&join.endpoints, &join.credentials).await?;
    let mut service = WorkerServiceClient::new(connection.clone())
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let (messages, requests) = mpsc::unbounded_channel();
    let (open, sender_dropped) = oneshot::channel();

    // This returns as soon as the server has sent its response headers. It does so without waiting
    // for a message, so we can hand the sender to the daemon afterwards.
    let responses = service
        .lease(UnboundedReceiverStream::new(requests))
        .await
        .map_err(|status| from_status(&status))?;
    let sender = LeaseSender {
        messages,
        _open: open,
    };
    let _ = send_event(events, DaemonEvent::Opened(stream, sender));
    let is_forwarded = responses.metadata().contains_key(FORWARDED_HEADER);
    let mut background = spawn_background_tasks(join, connection, is_forwarded, events);
    let result = tokio::select! {
        result = read_responses(join, responses.into_inner(), stream, events) => result,
        _ = sender_dropped => Ok(()),
    };
    background.abort_all();
    let _ = send_event(events, DaemonEvent::Closed(stream));
    result
}

/// Starts the tasks that share the connection of a lease stream for as long as the stream is open.
fn spawn_background_tasks(
    join: &JoinConfig,
    connection: Connection,
    is_forwarded: bool,
    events: &Sender<DaemonEvent>,
) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    // Step logs normally go to each coordinator directly. If a follower had to forward our stream,
    // we may be unable to reach the leader, so we send its logs through that follower too.
    if is_forwarded {
        let upload = log_upload::upload_through(connection.clone(), join.clone(), events.clone());
        tasks.spawn(upload);
    }

    let coordinators = join.coordinators.clone();
    tasks.spawn(coordinators.refresh(join.credentials.clone(), connection.clone()));
    tasks.spawn(keep_certificate_renewed(join.clone(), connection));
    tasks
}

/// Renews the certificate when due, for as long as the connection lasts.
async fn keep_certificate_renewed(join: JoinConfig, connection: Connection) {
    let Credentials::Certificate(path) = &join.credentials else {
        return;
    };
    loop {
        if let Err(error) =
            connection::renew_if_due(&join.endpoints, path, connection.clone()).await
        {
            tracing::warn!("cannot renew the certificate: {error}; retrying");
        }
        tokio::time::sleep(RENEWAL_INTERVAL).await;
    }
}

/// Passes the coordinator's messages to the daemon's loop until the stream ends. Only an error that
/// the coordinator has sent counts as a failure.
async fn read_responses(
    join: &JoinConfig,
    mut responses: Streaming<v1::LeaseResponse>,
    stream: StreamNo,
    events: &Sender<DaemonEvent>,
) -> Result<(), Error> {
    // A message that starts a trial can refer to tasks and parameters that were sent earlier on the
    // same stream. The decoder remembers them.
    let mut decoder = StartDecoder::default();
    let mut is_accepted = false;
    loop {
        let response = match responses.message().await {
            Ok(Some(response)) => response,
            Ok(None) => return Ok(()),
            // The coordinator attaches details to its own errors. A status without them comes from
            // the transport, and means that the connection broke.
            Err(status) if !status.details().is_empty() => return Err(from_status(&status)),
            Err(status) => {
                tracing::debug!(%status, "lease stream interrupted");
                return Ok(());
            }
        };

        // Until the coordinator answers the hello, it may still refuse this worker.
        if !is_accepted {
            is_accepted = true;
            tracing::info!(coordinator = %join.endpoints, name = join.name, "joined");
            systemd::status(format_args!("connected to {}", join.endpoints));
        }
        let message = match to_worker(response, &mut decoder) {
            Ok(message) => message,
            Err(malformed) => {
                tracing::warn!(%malformed, "received a malformed message from the coordinator");
                return Ok(());
            }
        };

        if send_event(events, DaemonEvent::Received(stream, message)).is_err() {
            return Ok(());
        }
    }
}
