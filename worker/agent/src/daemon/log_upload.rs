//! Uploads this worker's log segments, so that task output outlives the worker.
//!
//! Each segment file holds the output of many attempts. Every coordinator keeps the newest output
//! in memory, and the leader writes it to the store. Responses say how much of each segment that
//! coordinator has, and how much is stored. The worker keeps a segment until all of it is. The same
//! stream carries the host's fault to the coordinator, and notices of removed runs back, as well as
//! queries about running attempts and their answers.

mod backlog;

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use backlog::DeletableSegments;
pub use backlog::LogBacklog;
use dagmar_api::client::connection::{
    Address, Connection, CoordinatorConnection, FORWARDED_HEADER,
};
use dagmar_daemon::tasks;
use dagmar_proto::convert::worker_id_bytes;
use dagmar_proto::transport::Streaming;
use dagmar_proto::v1;
use dagmar_proto::v1::worker_service_client::WorkerServiceClient;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::Fence;
use dagmar_types::limits::{LOG_UPLOAD_BYTES_MAX, LOG_UPLOAD_SEGMENTS_MAX};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

use super::cluster_link::{ClusterLink, JoinConfig, REFUSAL_DELAY};
use super::removals::Removals;
use super::{DaemonEvent, EventSender};

/// How often to check for new output.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Multiplies the worker's own delay before a retry. A coordinator that restarts needs a handshake
/// with every worker, which costs more than the hello for which that delay is meant.
const RETRY_DELAY_FACTOR: u32 = 3;
/// How often a worker without new output asks how much of the earlier output is stored.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
const DELETION_INTERVAL: Duration = Duration::from_secs(2);

/// Deletes segments once they are stored, for as long as the daemon runs.
pub async fn delete_stored(logs: Arc<LogBacklog>, events: EventSender) {
    let mut waiting = DeletableSegments::new();
    loop {
        tokio::time::sleep(DELETION_INTERVAL).await;
        let events = events.clone();
        let deleted = blocking(&logs, move |logs| {
            logs.find_stored(&mut waiting)?;
            // Ask only now, so that the answer covers every attempt in these segments.
            if !waiting.is_empty()
                && let Some(held) = held_attempts(&events)
            {
                logs.delete_stored(&mut waiting, &held)?;
            }
            Ok(waiting)
        });
        waiting = deleted.await.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot delete step logs that are stored; retrying");
            DeletableSegments::new()
        });
    }
}

/// None if the daemon is exiting.
fn held_attempts(events: &EventSender) -> Option<SortedSet<Fence>> {
    let (reply, answer) = oneshot::channel();
    events.send(DaemonEvent::ListHeld(reply));
    answer.blocking_recv().ok()
}

/// Keeps work on files off the threads that also serve the lease stream.
async fn blocking<T: Send + 'static>(
    logs: &Arc<LogBacklog>,
    work: impl FnOnce(&LogBacklog) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let logs = logs.clone();
    tasks::spawn_blocking(move || work(&logs)).await?
}

/// Wakes the uploads whenever steps have written output, for as long as the daemon runs.
pub async fn announce_output(logs: Arc<LogBacklog>) {
    let mut announced = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let written = Some(logs.segments().written());
        if written != announced || logs.is_exiting() {
            announced = written;
            logs.announce_change();
        }
    }
}

/// Uploads to every coordinator, since any of them may become the leader.
pub async fn upload_to_all(link: &Arc<ClusterLink>) {
    // The keys are the numbers of connections. Dropping a `JoinSet` ends its task.
    let mut uploads = SortedMap::<u64, JoinSet<()>>::new();
    loop {
        let coordinators = link.connections.refresh();
        uploads.retain(|number, _| coordinators.iter().any(|open| open.number == *number));
        for coordinator in coordinators {
            let task = uploads.entry(coordinator.number).or_default();
            if task.is_empty() {
                task.spawn(upload_after_delay(link.clone(), coordinator));
            }
        }
        link.connections.changed().await;
    }
}

/// All workers replace their connections when a leader stalls, so they must not connect at once.
async fn upload_after_delay(link: Arc<ClusterLink>, coordinator: CoordinatorConnection) {
    let mut lease_opened = link.assigned_delay.subscribe();
    if !link.delay().is_zero() {
        let _ = timeout(link.delay(), lease_opened.changed()).await;
    }
    upload(link, coordinator.connection, Some(coordinator.address)).await;
}

/// Uploads to the coordinator at `target`. If that is None, the coordinator at the other end of
/// `connection` forwards the stream to the leader. Restarts after errors.
pub async fn upload(link: Arc<ClusterLink>, connection: Connection, target: Option<Address>) {
    let join = &link.join;
    let address = target
        .as_ref()
        .map_or_else(|| "the leader".to_owned(), Address::to_string);
    let mut removals = Removals::new(&connection, join, link.events.clone());
    let mut is_first_attempt = true;
    loop {
        let mut lease_opened = link.assigned_delay.subscribe();
        let mut backoff = RETRY_DELAY;
        match Upload::open(&connection, join, target.is_none()).await {
            Ok(upload) => {
                if let Some(target) = &target {
                    link.connections.mark_reached(target);
                }
                if let Err(error) = upload.run(&link, &mut removals).await {
                    tracing::warn!(%error, "cannot upload step logs to {address}; retrying");
                }
                lease_opened.mark_unchanged();
            }
            // The lease stream reports the reason.
            Err(status) if status.code() == tonic::Code::PermissionDenied => {
                backoff = REFUSAL_DELAY;
            }
            // With a single coordinator, the lease stream already logs the failure.
            Err(status) if is_first_attempt && join.endpoints.all().len() > 1 => {
                let reason = status.message();
                tracing::warn!("cannot reach the coordinator at {address}: {reason}; retrying");
            }
            Err(status) => tracing::debug!(%status, "cannot start uploading step logs"),
        }
        is_first_attempt = false;

        // A new lease stream ends the wait, because it may mean that this coordinator is back.
        let wait = link.with_jitter(backoff) + link.delay() * RETRY_DELAY_FACTOR;
        let _ = timeout(wait, lease_opened.changed()).await;
    }
}

struct Upload {
    requests: mpsc::Sender<v1::StoreLogsRequest>,
    responses: Streaming<v1::StoreLogsResponse>,
    logs: Arc<LogBacklog>,
    /// How far the coordinator has each segment. It forgets those that are completely stored.
    received: SortedMap<u32, u64>,
    /// The segments of which the coordinator lacks something.
    unsent: Vec<u32>,
    /// Until then, `unsent` is empty whatever the coordinator lacks.
    has_listed_unsent: bool,
    /// Whether the coordinator has no room for output.
    is_full: bool,
    last_request_at: Instant,
    /// Whether the coordinator has announced removals that are not scheduled yet.
    has_removals: bool,
    /// What the coordinator has asked, until it is answered.
    query: Option<v1::InspectionQuery>,
}

impl Upload {
    async fn open(
        connection: &Connection,
        join: &JoinConfig,
        is_for_leader: bool,
    ) -> Result<Upload, Status> {
        let (requests, stream) = mpsc::channel(1);
        let hello = v1::StoreLogsRequest {
            worker_id: worker_id_bytes(join.worker),
            ..v1::StoreLogsRequest::default()
        };

        // The channel has capacity for this message, and its receiver is right here.
        let _ = requests.try_send(hello);
        let mut service = WorkerServiceClient::new(connection.clone());
        let mut request = Request::new(ReceiverStream::new(stream));
        if is_for_leader {
            request
                .metadata_mut()
                .insert(FORWARDED_HEADER, MetadataValue::from_static("1"));
        }

        let responses = service.store_logs(request).await?.into_inner();
        let mut upload = Upload {
            requests,
            responses,
            logs: join.logs.clone(),
            received: SortedMap::new(),
            unsent: Vec::new(),
            has_listed_unsent: false,
            is_full: false,
            last_request_at: Instant::now(),
            has_removals: false,
            query: None,
        };
        upload
            .await_ack()
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(upload)
    }

    async fn run(mut self, link: &ClusterLink, removals: &mut Removals) -> io::Result<()> {
        let mut log_changes = self.logs.subscribe();
        let mut faults = link.join.fault.clone();
        let mut written_at_last_upload = None;
        let mut reported_fault: Option<String> = None;
        // Runs may have been removed while there was no stream.
        removals.sync().await;
        loop {
            // All workers get the notice of a removal at once, so each waits for its own delay.
            if std::mem::take(&mut self.has_removals) {
                removals.schedule(link.delay());
            }
            if removals.due_at().is_some_and(|at| at <= Instant::now()) {
                removals.sync().await;
            }
            let fault = faults.borrow_and_update().clone().unwrap_or_default();
            if reported_fault.as_ref() != Some(&fault) {
                self.report_fault(fault.clone()).await?;
                reported_fault = Some(fault);
            }

            let inspection = self.inspect_if_asked(link).await?;
            let mut is_behind = false;
            let written = self.logs.segments().written();
            if written_at_last_upload != Some(written) || !self.unsent.is_empty() {
                // Apply removals first, so that no output of a removed run is sent.
                removals.sync_if_announced().await;
                written_at_last_upload = Some(written);
                is_behind = self.send_output().await?;
            }
            if inspection.is_some() {
                let request = v1::StoreLogsRequest {
                    inspection,
                    ..<_>::default()
                };
                self.exchange(request).await?;
            }
            if is_behind {
                continue;
            }
            if self
                .progress_due_at(link)
                .is_some_and(|at| at <= Instant::now())
            {
                self.exchange(v1::StoreLogsRequest::default()).await?;
            }

            let wakes_at = self.next_wakeup(link, removals);
            tokio::select! {
                message = self.responses.message() => match message {
                    Ok(Some(notice)) => self.note(notice),
                    // The stream has ended or broken. The caller opens a new one.
                    Ok(None) | Err(_) => return Ok(()),
                },
                Ok(()) = log_changes.changed() => {}
                Ok(()) = faults.changed() => {}
                () = sleep_until(wakes_at) => {}
            }
        }
    }

    /// When the upload has more to do, even if nothing else happens. None if it is idle.
    fn next_wakeup(&self, link: &ClusterLink, removals: &Removals) -> Option<Instant> {
        if self.query.is_some() {
            return Some(Instant::now());
        }
        let next_poll = Instant::now() + POLL_INTERVAL;
        if self.has_removals || !self.unsent.is_empty() {
            return Some(next_poll);
        }
        let progress = self.progress_due_at(link).map(|at| at.max(next_poll));
        progress.into_iter().chain(removals.due_at()).min()
    }

    /// Remembers a message that is not a response to a request.
    fn note(&mut self, notice: v1::StoreLogsResponse) {
        self.has_removals |= notice.has_removals;
        self.query = notice.query.or(self.query.take());
    }

    /// Also writes the latest points of the curves, so that they can be sent before the answer.
    async fn inspect_if_asked(&mut self, link: &ClusterLink) -> io::Result<Option<v1::Inspection>> {
        let Some(query) = self.query.take() else {
            return Ok(None);
        };
        let inspector = link.join.inspector.clone();
        let inspect = move |logs: &LogBacklog| {
            let inspection = inspector.inspect(&query, logs.segments());
            logs.segments().flush();
            Ok(Some(inspection))
        };
        blocking(&self.logs, inspect).await
    }

    /// An empty `fault` tells the coordinator that the host has none.
    async fn report_fault(&mut self, fault: String) -> io::Result<()> {
        let request = v1::StoreLogsRequest {
            host_error: Some(fault),
            ..v1::StoreLogsRequest::default()
        };
        self.exchange(request).await
    }

    /// Sends one message for each segment that the coordinator lacks a part of. Returns whether it
    /// has taken a large one, so that more is probably waiting.
    async fn send_output(&mut self) -> io::Result<bool> {
        let received = self.received.clone();
        self.unsent = blocking(&self.logs, move |logs| {
            logs.segments_beyond(|segment| next_offset(logs, &received, segment))
        })
        .await?;
        // The newest segments go first, so that a backlog does not delay the logs of new steps.
        self.unsent.reverse();
        self.unsent.truncate(LOG_UPLOAD_SEGMENTS_MAX);
        if !self.has_listed_unsent {
            self.has_listed_unsent = true;
            // Even an empty list is news: readers may wait for output that a power cut destroyed.
            self.exchange(v1::StoreLogsRequest::default()).await?;
        }

        let mut is_behind = false;
        for segment in self.unsent.clone() {
            if self.is_full {
                break;
            }
            let offset = next_offset(&self.logs, &self.received, segment);
            let data = blocking(&self.logs, move |logs| logs.read(segment, offset)).await?;
            let request = v1::StoreLogsRequest {
                segment,
                offset,
                data,
                ..<_>::default()
            };
            self.exchange(request).await?;
            let reached = next_offset(&self.logs, &self.received, segment);
            is_behind |= reached >= offset + LOG_UPLOAD_BYTES_MAX as u64 / 2;
        }
        Ok(is_behind)
    }

    /// When to send a request without output, to learn and pass on what is stored.
    fn progress_due_at(&self, link: &ClusterLink) -> Option<Instant> {
        let waits_for_room = self.is_full && !self.unsent.is_empty();
        if !waits_for_room && self.received.is_empty() {
            return None;
        }

        // Delays grow with the cluster, so the workers of a large one ask less often.
        let interval = if self.logs.is_exiting() {
            Duration::ZERO
        } else if waits_for_room {
            link.delay()
        } else {
            PROGRESS_INTERVAL + link.delay()
        };
        Some(self.last_request_at + interval)
    }

    /// Adds the progress of this worker to a request, sends it, and applies the response.
    async fn exchange(&mut self, mut request: v1::StoreLogsRequest) -> io::Result<()> {
        let mut segments = SortedSet::from_iter(self.received.keys().copied());
        if !request.data.is_empty() {
            segments.insert(request.segment);
        }
        for segment in segments {
            request.stored_segments.push(v1::StoredSegment {
                segment,
                stored_length: self.logs.stored_length(segment),
                ..<_>::default()
            });
        }
        request.unsent_segments.clone_from(&self.unsent);
        if self.has_listed_unsent {
            request.first_own_segment = self.logs.first_own_segment;
        }
        request.is_exiting = self.logs.is_exiting();

        self.last_request_at = Instant::now();
        self.requests
            .send(request)
            .await
            .map_err(io::Error::other)?;
        self.await_ack().await
    }

    async fn await_ack(&mut self) -> io::Result<()> {
        loop {
            let response = self.responses.message().await.map_err(io::Error::other)?;
            let response = response.ok_or(io::ErrorKind::UnexpectedEof)?;
            // These can arrive at any time, and are never an acknowledgement.
            if response.has_removals || response.query.is_some() {
                self.note(response);
                continue;
            }

            self.is_full = response.is_full;
            self.received.clear();
            for progress in response.segments {
                self.received.insert(progress.segment, progress.length);
                self.logs
                    .set_stored(progress.segment, progress.stored_length);
            }
            return Ok(());
        }
    }
}

/// Where the upload of a segment continues. A coordinator does not need what is stored.
fn next_offset(logs: &LogBacklog, received: &SortedMap<u32, u64>, segment: u32) -> u64 {
    let received = received.get(&segment).copied().unwrap_or(0);
    received.max(logs.stored_length(segment))
}

/// Never returns if there is no deadline.
async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
        None => std::future::pending().await,
    }
}
