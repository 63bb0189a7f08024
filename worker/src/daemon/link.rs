//! The connection to the coordinator, which is opened again whenever it ends.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::Sender;
use dagmar_client::connection::{self, Connection, Credentials, FORWARDED, Places};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{StreamNo, WorkerId};
use dagmar_common::lease::{FromWorker, Numbered};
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

use super::members::Members;
use super::{Event, logs, tell};
use crate::eviction::Eviction;
use crate::logs::segments::Segments;

/// The pause after a connection that failed; it doubles up to the longest.
const PAUSE_FIRST: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(3);
/// How often a connected worker looks at the age of its certificate.
const RENEWAL_EVERY: Duration = Duration::from_secs(3_600);

/// One message with all its starts or outcomes.
pub const MESSAGE_BYTES_MAX: usize = 256 << 20;

/// Where a worker joins, and what its connections need to know of it.
#[derive(Clone)]
pub struct Join {
    /// Where the coordinators are.
    pub places: Places,
    pub members: Members,
    pub credentials: Credentials,
    pub worker: WorkerId,
    pub name: String,
    pub segments: Arc<Segments>,
    /// Why this host cannot start steps or store their files; empty if it can.
    pub fault: watch::Receiver<String>,
}

/// The sending end of an open lease stream. Dropped, it closes the stream.
pub struct Link {
    messages: mpsc::UnboundedSender<v1::LeaseRequest>,
    /// Ends the reading side with this value.
    _open: oneshot::Sender<()>,
}

impl Link {
    /// A stream that has ended takes the message nowhere; the next hello repairs that.
    pub fn send(&self, message: Numbered<FromWorker>) {
        let _ = self.messages.send(lease_request(message));
    }
}

/// Connects on a runtime of its own, which also turns signals into events.
pub fn start(join: Join, eviction: Arc<Eviction>, events: Sender<Event>) -> Result<Runtime, Error> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.map_err(|error| {
        Error::new(Code::Internal, format!("cannot start the network threads: {error}"))
    })?;
    runtime.spawn(stop_on_signal(eviction, events.clone()));
    runtime.spawn(logs::upload_everywhere(join.clone(), events.clone()));
    runtime.spawn(stay_connected(join, events));
    Ok(runtime)
}

async fn stop_on_signal(eviction: Arc<Eviction>, events: Sender<Event>) {
    let (Ok(mut terminate), Ok(mut interrupt)) =
        (signal(SignalKind::terminate()), signal(SignalKind::interrupt()))
    else {
        return;
    };
    loop {
        let event = tokio::select! {
            // The first process of a container takes all others with it.
            _ = terminate.recv() => match std::process::id() {
                1 => Event::Stop,
                _ => Event::Leave,
            },
            _ = interrupt.recv() => Event::Stop,
        };
        eviction.begin();
        if tell(&events, event).is_err() {
            return;
        }
    }
}

async fn stay_connected(join: Join, events: Sender<Event>) {
    let mut pause = PAUSE_FIRST;
    let mut last_said = String::new();
    for stream in (1..).map(StreamNo) {
        match connect(&join, stream, &events).await {
            Ok(()) => {
                tracing::info!(coordinator = %join.places, "disconnected");
                (pause, last_said) = (PAUSE_FIRST, String::new());
            }
            Err(error) => {
                // The same reason again and again is one line.
                let said = in_one_line(&error);
                if said != last_said {
                    tracing::warn!("{said}; tries again");
                    systemd::status(format_args!("{said}; tries again"));
                    last_said = said;
                }
            }
        }
        if events.is_empty() && tell(&events, Event::Closed(stream)).is_err() {
            return;
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

/// One stream from its opening to its end. An error means that the coordinator does not want it.
async fn connect(join: &Join, stream: StreamNo, events: &Sender<Event>) -> Result<(), Error> {
    let connection = connection::connect_to_leader(&join.places, &join.credentials).await?;
    let mut service = WorkerServiceClient::new(connection.clone())
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let (messages, requests) = mpsc::unbounded_channel();
    let (open, closed) = oneshot::channel();
    // The server answers the call with the headers of its response, before any message.
    let responses = service.lease(UnboundedReceiverStream::new(requests)).await;
    let responses = responses.map_err(|status| from_status(&status))?;
    tracing::info!(coordinator = %join.places, name = join.name, "joined");
    systemd::status(format_args!("works for {}", join.places));
    let _ = tell(events, Event::Opened(stream, Link { messages, _open: open }));
    let mut beside = JoinSet::new();
    if responses.metadata().contains_key(FORWARDED) {
        beside.spawn(logs::upload_through(connection.clone(), join.clone(), events.clone()));
    }
    beside.spawn(join.members.clone().note(join.credentials.clone(), connection.clone()));
    beside.spawn(renew(join.clone(), connection));
    let ended = tokio::select! {
        ended = read(responses.into_inner(), stream, events) => ended,
        _ = closed => Ok(()),
    };
    beside.abort_all();
    let _ = tell(events, Event::Closed(stream));
    ended
}

fn in_one_line(error: &Error) -> String {
    let details = error.details.iter().map(|detail| format!("; {detail}"));
    let help = error.help.iter().map(|help| format!("; try: {help}"));
    details.chain(help).fold(error.message.clone(), |line, part| line + &part)
}

/// Keeps the certificate young for as long as the connection lasts.
async fn renew(join: Join, connection: Connection) {
    let Credentials::Certificate(path) = &join.credentials else { return };
    loop {
        if let Err(error) = connection::renew_if_due(&join.places, path, connection.clone()).await {
            tracing::warn!("the certificate cannot be renewed: {error}; tries again");
        }
        tokio::time::sleep(RENEWAL_EVERY).await;
    }
}

async fn read(
    mut responses: Streaming<v1::LeaseResponse>,
    stream: StreamNo,
    events: &Sender<Event>,
) -> Result<(), Error> {
    let mut starts = StartDecoder::default();
    loop {
        let response = match responses.message().await {
            Ok(Some(response)) => response,
            Ok(None) => return Ok(()),
            // A reason in the details is the coordinator's own; else the connection broke.
            Err(status) if !status.details().is_empty() => return Err(from_status(&status)),
            Err(status) => {
                tracing::debug!(%status, "the lease stream broke");
                return Ok(());
            }
        };
        let message = match to_worker(response, &mut starts) {
            Ok(message) => message,
            Err(malformed) => {
                tracing::warn!(%malformed, "the coordinator sent what this program cannot read");
                return Ok(());
            }
        };
        if tell(events, Event::Received(stream, message)).is_err() {
            return Ok(());
        }
    }
}
