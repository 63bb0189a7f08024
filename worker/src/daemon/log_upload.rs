//! Uploads this worker's log segments, so that task output outlives the worker.
//!
//! A *segment* is a file that holds the output of many attempts. Every coordinator keeps the newest
//! output in memory, and the leader writes it to the store. Responses say how much of each segment
//! that coordinator has, and how much is stored. The worker keeps a segment until all of it is. The
//! same stream carries the host's fault to the coordinator, and notices of removed runs back.

mod backlog;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use backlog::DeletableSegments;
pub use backlog::LogBacklog;
use crossbeam_channel::Sender;
use dagmar_client::connection::{self, Address, Connection, FORWARDED_HEADER};
use dagmar_common::ids::Fence;
use dagmar_common::limits::{LOG_UPLOAD_BYTES_MAX, LOG_UPLOAD_SEGMENTS_MAX};
use dagmar_proto::convert::worker_id_bytes;
use dagmar_proto::v1;
use dagmar_proto::v1::worker_service_client::WorkerServiceClient;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status, Streaming};

use super::lease_stream::{JoinConfig, REFUSAL_DELAY};
use super::removals::Removals;
use super::{DaemonEvent, send_event};

/// How often to check for new output.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often a worker without new output asks how much of the earlier output is stored.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
const DELETION_INTERVAL: Duration = Duration::from_secs(2);

/// Deletes segments once they are stored, for as long as the daemon runs.
pub async fn delete_stored(logs: Arc<LogBacklog>, events: Sender<DaemonEvent>) {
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
fn held_attempts(events: &Sender<DaemonEvent>) -> Option<BTreeSet<Fence>> {
    let (reply, answer) = oneshot::channel();
    send_event(events, DaemonEvent::ListHeld(reply)).ok()?;
    answer.blocking_recv().ok()
}

/// Keeps work on files off the threads that also serve the lease stream.
async fn blocking<T: Send + 'static>(
    logs: &Arc<LogBacklog>,
    work: impl FnOnce(&LogBacklog) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let logs = logs.clone();
    tokio::task::spawn_blocking(move || work(&logs)).await?
}

/// Uploads to every coordinator, since any of them may become the leader.
pub async fn upload_to_all(join: JoinConfig, events: Sender<DaemonEvent>) {
    let mut uploading = BTreeSet::new();
    loop {
        for address in join.endpoints.all() {
            if uploading.insert(address.clone()) {
                tokio::spawn(upload_to(join.clone(), address, events.clone()));
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn upload_to(join: JoinConfig, address: Address, events: Sender<DaemonEvent>) {
    let mut has_warned = false;
    loop {
        match connection::connect(&address.clone().into(), &join.credentials).await {
            Ok(connection) => {
                let removals = Removals::new(&connection, &join, events);
                return upload(connection, &join, Some(&address), removals).await;
            }
            // With a single coordinator, the lease stream already logs the failure.
            Err(error) if !has_warned && join.endpoints.all().len() > 1 => {
                tracing::warn!("cannot reach the coordinator at {address}: {error}; retrying");
                has_warned = true;
            }
            Err(_) => {}
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Uploads to a leader that this worker reaches only through another coordinator.
pub async fn upload_through(connection: Connection, join: JoinConfig, events: Sender<DaemonEvent>) {
    let removals = Removals::new(&connection, &join, events);
    upload(connection, &join, None, removals).await;
}

/// Uploads to the coordinator at `target`, or to the leader if that is None. Restarts after errors.
async fn upload(
    connection: Connection,
    join: &JoinConfig,
    target: Option<&Address>,
    mut removals: Removals,
) {
    let address = target.map_or_else(|| "the leader".to_owned(), Address::to_string);
    loop {
        match Upload::open(&connection, join, target.is_none()).await {
            Ok(upload) => {
                if let Err(error) = upload.run(join, &mut removals).await {
                    tracing::warn!(%error, "cannot upload step logs to {address}; retrying");
                }
            }
            // The lease stream reports the reason.
            Err(status) if status.code() == tonic::Code::PermissionDenied => {
                tokio::time::sleep(REFUSAL_DELAY).await;
            }
            Err(status) => tracing::debug!(%status, "cannot start uploading step logs"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

struct Upload {
    requests: mpsc::Sender<v1::StoreLogsRequest>,
    responses: Streaming<v1::StoreLogsResponse>,
    logs: Arc<LogBacklog>,
    /// How far the coordinator has each segment. It forgets those that are completely stored.
    received: BTreeMap<u32, u64>,
    /// The segments of which the coordinator lacks something.
    unsent: Vec<u32>,
    /// Whether the coordinator has no room for output.
    is_full: bool,
    last_request_at: Instant,
    /// Whether removals may be pending: initially, and when the coordinator announces some.
    has_removals: bool,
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
            received: BTreeMap::new(),
            unsent: Vec::new(),
            is_full: false,
            last_request_at: Instant::now(),
            has_removals: true,
        };
        upload
            .await_ack()
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(upload)
    }

    async fn run(mut self, join: &JoinConfig, removals: &mut Removals) -> io::Result<()> {
        let mut written_at_last_upload = None;
        let mut reported_fault: Option<String> = None;
        loop {
            // Apply removals first, so that no output of a removed run is sent.
            if std::mem::take(&mut self.has_removals) || removals.is_retry_due() {
                removals.sync().await;
            }
            let fault = join.fault.borrow().clone();
            if reported_fault.as_ref() != Some(&fault) {
                self.report_fault(fault.clone()).await?;
                reported_fault = Some(fault);
            }

            let written = self.logs.segments().written();
            if written_at_last_upload != Some(written) || !self.unsent.is_empty() {
                written_at_last_upload = Some(written);
                let is_behind = self.send_output().await?;
                if is_behind {
                    continue;
                }
            }
            if self.is_progress_due() {
                self.exchange(v1::StoreLogsRequest::default()).await?;
            }

            // Wait for the next poll, or for a notice of removals.
            match timeout(POLL_INTERVAL, self.responses.message()).await {
                Ok(Ok(Some(notice))) => self.has_removals |= notice.has_removals,
                // The stream has ended or broken. The caller opens a new one.
                Ok(Ok(None) | Err(_)) => return Ok(()),
                Err(_elapsed) => {}
            }
        }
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

    /// Whether to send a request without output, to learn and pass on what is stored.
    fn is_progress_due(&self) -> bool {
        let is_due = self.logs.is_exiting() || self.last_request_at.elapsed() >= PROGRESS_INTERVAL;
        let waits_for_room = self.is_full && !self.unsent.is_empty();
        let waits_for_store = is_due && !self.received.is_empty();
        waits_for_room || waits_for_store
    }

    /// Adds the progress of this worker to a request, sends it, and applies the response.
    async fn exchange(&mut self, mut request: v1::StoreLogsRequest) -> io::Result<()> {
        let mut segments = BTreeSet::from_iter(self.received.keys().copied());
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
            // A notice of removals can arrive at any time, and is never an acknowledgement.
            if response.has_removals {
                self.has_removals = true;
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
fn next_offset(logs: &LogBacklog, received: &BTreeMap<u32, u64>, segment: u32) -> u64 {
    let received = received.get(&segment).copied().unwrap_or(0);
    received.max(logs.stored_length(segment))
}
