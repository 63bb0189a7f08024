//! The lease stream to the coordinator, which is reopened whenever it ends.
//!
//! Leases arrive and outcomes leave on this bidirectional gRPC stream. The async tasks here turn it
//! into `DaemonEvent`s for the daemon's synchronous loop. Streams are numbered, so that a late
//! event of an old stream is not applied to its successor.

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

/// The size limit of one message, with all its starts or outcomes.
pub const MESSAGE_BYTES_MAX: usize = 256 << 20;

/// Everything that the worker's connections need to join a cluster.
#[derive(Clone)]
pub struct JoinConfig {
    /// The addresses of the coordinators.
    pub endpoints: AddressList,
    pub coordinators: KnownCoordinators,
    pub credentials: Credentials,
    pub worker: WorkerId,
    pub name: String,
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
    /// Messages sent on a closed stream are lost; the next hello resynchronises.
    pub fn send(&self, message: Sequenced<FromWorker>) {
        let _ = self.messages.send(lease_request(message));
    }
}

/// Connects on a runtime of its own, which also turns signals into events.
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
        preemption.start();
        if send_event(&events, event).is_err() {
            return;
        }
    }
}

async fn stay_connected(join: JoinConfig, events: Sender<DaemonEvent>) {
    let mut backoff = BACKOFF_MIN;
    let mut last_message = String::new();
    for stream in (1..).map(StreamNo) {
        match run_stream(&join, stream, &events).await {
            Ok(()) => {
                tracing::info!(coordinator = %join.endpoints, "disconnected");
                backoff = BACKOFF_MIN;
                last_message = String::new();
            }
            Err(error) => {
                if error.code == Code::Forbidden {
                    backoff = REFUSAL_DELAY;
                }
                // Log a repeated error only once.
                let description = single_line(&error);
                if description != last_message {
                    tracing::warn!("{description}; retrying");
                    systemd::status(format_args!("{description}; retrying"));
                    last_message = description;
                }
            }
        }

        // `run_stream` has reported the end of any stream that it opened. This event only tests
        // whether the daemon's loop still exists, and is skipped while others wait in the channel.
        if events.is_empty() && send_event(&events, DaemonEvent::Closed(stream)).is_err() {
            return;
        }
        tokio::time::sleep(backoff).await;
        backoff = (backoff * 2).min(BACKOFF_MAX);
    }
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
    let (open, closed) = oneshot::channel();

    // The server answers the call with the headers of its response, before any message.
    let responses = service
        .lease(UnboundedReceiverStream::new(requests))
        .await
        .map_err(|status| from_status(&status))?;
    let sender = LeaseSender {
        messages,
        _open: open,
    };
    let _ = send_event(events, DaemonEvent::Opened(stream, sender));
    let mut background = JoinSet::new();
    // A follower has forwarded the stream, so `upload_to_all` may be unable to reach the leader.
    if responses.metadata().contains_key(FORWARDED_HEADER) {
        background.spawn(log_upload::upload_through(
            connection.clone(),
            join.clone(),
            events.clone(),
        ));
    }

    background.spawn(
        join.coordinators
            .clone()
            .refresh(join.credentials.clone(), connection.clone()),
    );
    background.spawn(keep_certificate_renewed(join.clone(), connection));
    let result = tokio::select! {
        result = read_responses(join, responses.into_inner(), stream, events) => result,
        _ = closed => Ok(()),
    };
    background.abort_all();
    let _ = send_event(events, DaemonEvent::Closed(stream));
    result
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

async fn read_responses(
    join: &JoinConfig,
    mut responses: Streaming<v1::LeaseResponse>,
    stream: StreamNo,
    events: &Sender<DaemonEvent>,
) -> Result<(), Error> {
    let mut starts = StartDecoder::default();
    let mut is_accepted = false;
    loop {
        let response = match responses.message().await {
            Ok(Some(response)) => response,
            Ok(None) => return Ok(()),
            // Details mean that the coordinator sent the error; otherwise the connection broke.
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
        let message = match to_worker(response, &mut starts) {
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
