//! The lease stream to the coordinator, which is reopened whenever it ends.
//!
//! Leases arrive and outcomes leave on this bidirectional gRPC stream. The async tasks here turn it
//! into `DaemonEvent`s for the daemon's synchronous loop. Streams are numbered, so that a late
//! event of an old stream is not applied to its successor.
//!
//! The worker's first message on each stream is a hello, with which it and the coordinator get back
//! in sync about its leases.

use std::sync::Arc;
use std::time::{Duration, Instant};

use dagmar_api::client::connection::{
    self, Connection, CoordinatorConnection, Credentials, FORWARDED_HEADER, LeaderRoute,
    RECONNECT_DELAY_HEADER,
};
use dagmar_daemon::systemd;
use dagmar_environment::host::error_text::single_line;
use dagmar_environment::task::start_failure::spawn_failure_outcome;
use dagmar_proto::convert::{
    StartDecoder, UndecodableTrial, from_status, lease_request, to_worker,
};
use dagmar_proto::transport::Streaming;
use dagmar_proto::v1;
use dagmar_proto::v1::worker_service_client::WorkerServiceClient;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::StreamNo;
use dagmar_types::lease::{FromWorker, Sequenced};
use dagmar_types::limits::WORKER_HEARTBEAT_TIMEOUT;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::metadata::MetadataMap;

use super::cluster_link::{ClusterLink, JoinConfig, REFUSAL_DELAY};
use super::{DaemonEvent, log_upload};

/// The delay after a failed connection; it doubles up to the maximum.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(3);
/// How long a worker that has lost the leader looks for a direct route, before it lets another
/// coordinator forward its stream. If a new leader is merely slow, forwarding adds to its load.
const DIRECT_SEARCH_PERIOD: Duration = Duration::from_secs(10);
/// The same for a worker with exclusive steps. An election takes up to two seconds by default.
const EXCLUSIVE_DIRECT_SEARCH_PERIOD: Duration = Duration::from_millis(2_500);
/// Exclusive steps are stopped unless their worker is back soon, so such a worker divides its delay
/// by this.
const EXCLUSIVE_DELAY_DIVISOR: u32 = 10;
/// The first delay has already spread out the workers of a large cluster. If the last of them waited
/// as long again after one failed attempt, they could be declared lost.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(15);
/// How often a worker whose stream is forwarded tries to reach the leader itself.
const DIRECT_ROUTE_INTERVAL: Duration = Duration::from_secs(15);
/// How often a connected worker checks whether its certificate needs renewal.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3_600);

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

/// Why a stream has ended without an error.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StreamEnd {
    /// The worker wants a new stream, for example to report a change of its health.
    Replaced,
    /// The leader has closed the stream, or stopped answering. All workers may have seen the same.
    Lost,
}

/// Opens one stream after the other, until the daemon's loop has ended.
pub async fn stay_connected(link: &Arc<ClusterLink>) {
    let mut backoff = BACKOFF_MIN;
    let mut last_error = String::new();
    let mut route = link.connections.find_leader().await;
    for stream in (1..).map(StreamNo) {
        let was_direct = route.as_ref().is_ok_and(|route| route.is_direct);
        let result = match route {
            Ok(route) => use_route(link, &route, stream).await,
            Err(error) => Err(error),
        };
        match &result {
            Ok(_) => {
                tracing::info!(coordinator = %link.join.endpoints, "disconnected");
                backoff = BACKOFF_MIN;
                last_error = String::new();
            }
            Err(error) => {
                if error.code == Code::Forbidden {
                    backoff = REFUSAL_DELAY;
                }
                // Log a repeated error only once.
                let description = single_line(error);
                if description != last_error {
                    tracing::warn!("{description}; retrying");
                    systemd::status(format_args!("{description}; retrying"));
                    last_error = description;
                }
            }
        }

        let Some(timing) = reconnect_timing(link).await else {
            return;
        };
        match result {
            Ok(StreamEnd::Replaced) => {}
            Ok(StreamEnd::Lost) => sleep(timing.delay).await,
            Err(_) => sleep(timing.retry_delay()).await,
        }
        sleep(link.with_jitter(backoff)).await;
        backoff = (backoff * 2).min(BACKOFF_MAX);
        route = if was_direct {
            find_direct_route(link, &timing).await
        } else {
            link.connections.find_leader().await
        };
    }
}

/// How quickly a worker returns to the leader.
struct ReconnectTiming {
    /// The wait before the first attempt, in addition to the backoff.
    delay: Duration,
    direct_search_period: Duration,
}

impl ReconnectTiming {
    /// The wait before each further attempt.
    fn retry_delay(&self) -> Duration {
        self.delay.min(RETRY_DELAY_MAX)
    }
}

/// None if the daemon's loop has ended.
async fn reconnect_timing(link: &ClusterLink) -> Option<ReconnectTiming> {
    let (reply, has_exclusive_trials) = oneshot::channel();
    if !link.events.send(DaemonEvent::HasExclusiveTrials(reply)) {
        return None;
    }
    Some(match has_exclusive_trials.await {
        Ok(true) => ReconnectTiming {
            delay: link.delay() / EXCLUSIVE_DELAY_DIVISOR,
            direct_search_period: EXCLUSIVE_DIRECT_SEARCH_PERIOD,
        },
        Ok(false) | Err(_) => ReconnectTiming {
            delay: link.delay(),
            direct_search_period: DIRECT_SEARCH_PERIOD,
        },
    })
}

/// Looks for a direct route to the leader for a while, and then returns whatever there is.
async fn find_direct_route(
    link: &ClusterLink,
    timing: &ReconnectTiming,
) -> Result<LeaderRoute, Error> {
    let started_at = Instant::now();
    loop {
        let route = link.connections.find_leader().await;
        let elapsed = started_at.elapsed();
        let is_direct = route.as_ref().is_ok_and(|route| route.is_direct);
        if is_direct || elapsed >= timing.direct_search_period {
            return route;
        }
        // The pause grows slowly, so that a quick election is noticed quickly.
        sleep(timing.retry_delay() + link.with_jitter(BACKOFF_MIN.max(elapsed / 3))).await;
    }
}

/// Runs one stream, and replaces its connection if that may be why the stream was refused.
async fn use_route(
    link: &Arc<ClusterLink>,
    route: &LeaderRoute,
    stream: StreamNo,
) -> Result<StreamEnd, Error> {
    let connections = &link.connections;
    let result = run_stream(link, &route.via, stream).await;
    // A new connection presents a renewed certificate. And if the address is that of a load
    // balancer, a new connection may reach a coordinator that works.
    if let Err(error) = &result
        && (error.code == Code::Forbidden || !connections.is_advertised(&route.via.address))
    {
        connections.replace(&route.via.address);
    }
    result
}

/// Runs one stream until it ends. An error means that it could not be opened or was rejected.
async fn run_stream(
    link: &Arc<ClusterLink>,
    via: &CoordinatorConnection,
    stream: StreamNo,
) -> Result<StreamEnd, Error> {
    // The leader would repeat a message that is refused for its size, on every new stream.
    let mut service =
        WorkerServiceClient::new(via.connection.clone()).max_decoding_message_size(usize::MAX);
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
    link.events.send(DaemonEvent::Opened(stream, sender));
    let delay = assigned_delay(responses.metadata()).unwrap_or_default();
    link.assigned_delay.send_replace(delay);

    let is_forwarded = responses.metadata().contains_key(FORWARDED_HEADER);
    let _background = spawn_background_tasks(link, via.connection.clone(), is_forwarded);
    let mut last_heard_at = None;
    let reading = read_responses(link, responses.into_inner(), stream, &mut last_heard_at);
    let result = tokio::select! {
        // Dropping the sender also makes the leader end the responses, which is no loss.
        biased;
        _ = sender_dropped => Ok(StreamEnd::Replaced),
        result = reading => result.and(Ok(StreamEnd::Lost)),
        () = wait_for_direct_route(link), if is_forwarded => Ok(StreamEnd::Replaced),
    };
    link.events.send(DaemonEvent::Closed(stream));

    // A leader that opens a stream and does not answer its hello is busy. A new connection would
    // only add a handshake to its work.
    let Some(last_heard_at) = last_heard_at else {
        return result.and(Ok(StreamEnd::Lost));
    };
    // The leader may be alive although it is silent, if a firewall has forgotten the connection.
    if last_heard_at.elapsed() >= WORKER_HEARTBEAT_TIMEOUT.as_std() {
        link.connections.replace(&via.address);
        return result.and(Ok(StreamEnd::Lost));
    }
    result
}

fn assigned_delay(headers: &MetadataMap) -> Option<Duration> {
    let millis = headers.get(RECONNECT_DELAY_HEADER)?.to_str().ok()?;
    millis.parse().ok().map(Duration::from_millis)
}

/// Returns once the leader can be reached directly. A forwarded stream costs two coordinators their
/// time, and breaks when either of them fails.
async fn wait_for_direct_route(link: &ClusterLink) {
    loop {
        sleep(DIRECT_ROUTE_INTERVAL + link.delay()).await;
        let route = link.connections.find_leader().await;
        if route.is_ok_and(|route| route.is_direct) {
            return;
        }
    }
}

/// Starts the tasks that accompany a lease stream. They end when the result is dropped.
fn spawn_background_tasks(
    link: &Arc<ClusterLink>,
    connection: Connection,
    is_forwarded: bool,
) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    // Step logs normally go to each coordinator directly. If a follower had to forward our stream,
    // we may be unable to reach the leader, so we send its logs through that follower too.
    if is_forwarded {
        tasks.spawn(log_upload::upload(link.clone(), connection.clone(), None));
    }

    let join = &link.join;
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
        sleep(RENEWAL_INTERVAL).await;
    }
}

/// Passes the coordinator's messages to the daemon's loop until the stream ends. Only an error that
/// the coordinator has sent counts as a failure.
async fn read_responses(
    link: &ClusterLink,
    mut responses: Streaming<v1::LeaseResponse>,
    stream: StreamNo,
    last_heard_at: &mut Option<Instant>,
) -> Result<(), Error> {
    let join = &link.join;
    // A message that starts a trial can refer to tasks and parameters that were sent earlier on the
    // same stream. The decoder remembers them.
    let mut decoder = StartDecoder::default();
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
        let is_first_response = last_heard_at.is_none();
        *last_heard_at = Some(Instant::now());

        // Until the coordinator answers the hello, it may still refuse this worker.
        if is_first_response {
            tracing::info!(coordinator = %join.endpoints, name = join.name, "joined");
            systemd::status(format_args!("connected to {}", join.endpoints));
        }
        let message = match to_worker(response, &mut decoder) {
            Ok(Some(message)) => message,
            // The rest of this message is in the next responses.
            Ok(None) => continue,
            Err(malformed) => {
                tracing::warn!(%malformed, "received a malformed message from the coordinator");
                return Ok(());
            }
        };

        for UndecodableTrial { fence, error } in decoder.take_undecodable() {
            let outcome = spawn_failure_outcome(fence, &error.to_string(), libc::ENODATA);
            link.events.send(DaemonEvent::UndecodableStart(outcome));
        }
        if !link.events.send(DaemonEvent::Received(stream, message)) {
            return Ok(());
        }
    }
}
