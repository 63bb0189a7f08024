//! Uploads this worker's log segments, so that task output outlives the worker.
//!
//! A *segment* is a file that holds the output of many attempts. Each coordinator reports how many
//! bytes of each segment it has, and the upload resumes there. The same stream carries the host's
//! fault to the coordinator, and notices of removed runs back.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use crossbeam_channel::Sender;
use dagmar_client::connection::{self, Address, Connection, FORWARDED_HEADER};
use dagmar_common::ids::WorkerId;
use dagmar_proto::convert::worker_id_bytes;
use dagmar_proto::v1;
use dagmar_proto::v1::worker_service_client::WorkerServiceClient;
use dagmar_storage::log_segments::{complete_chunks, segment_path, segments_in};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status, Streaming};

use super::DaemonEvent;
use super::lease_stream::{JoinConfig, REFUSAL_DELAY};
use super::removals::Removals;

/// How often to check for new output.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The size of one upload message. A segment consists of chunks, which are sent only whole, so
/// this must be larger than any chunk.
const UPLOAD_MESSAGE_BYTES: usize = 1 << 20;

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
        match Upload::open(&connection, join.worker, target.is_none()).await {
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
    /// Bytes of each segment that the coordinator has.
    stored: BTreeMap<u32, u64>,
    /// Whether removals may be pending: initially, and when the coordinator announces some.
    has_removals: bool,
}

impl Upload {
    async fn open(
        connection: &Connection,
        worker: WorkerId,
        is_for_leader: bool,
    ) -> Result<Upload, Status> {
        let (requests, stream) = mpsc::channel(1);
        let hello = v1::StoreLogsRequest {
            worker_id: worker_id_bytes(worker),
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
            stored: BTreeMap::new(),
            has_removals: true,
        };
        upload
            .await_ack()
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(upload)
    }

    async fn run(mut self, join: &JoinConfig, removals: &mut Removals) -> io::Result<()> {
        let directory = join.segments.directory();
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

            let written = join.segments.written();
            if written_at_last_upload != Some(written) {
                written_at_last_upload = Some(written);
                for segment in segments_in(&directory)? {
                    self.upload_segment(&directory, segment).await?;
                }
            }

            // Wait for the next poll, or for a notice of removals.
            match timeout(POLL_INTERVAL, self.responses.message()).await {
                Ok(Ok(Some(response))) => self.apply(&response),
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
        self.requests.send(request).await.map_err(io::Error::other)
    }

    /// Sends the part of a segment that the coordinator does not have yet.
    async fn upload_segment(&mut self, directory: &Path, segment: u32) -> io::Result<()> {
        let path = segment_path(directory, segment);
        let mut offset = self.stored.get(&segment).copied().unwrap_or(0);
        if std::fs::metadata(&path)?.len() == offset {
            return Ok(());
        }

        let file = File::open(path)?;
        loop {
            let mut data = vec![0; UPLOAD_MESSAGE_BYTES];
            let length = file.read_at(&mut data, offset)?;
            // The read may end in the middle of a chunk. Leave that chunk for the next message.
            let chunks = complete_chunks(&data[..length]).map_err(io::Error::other)?;
            data.truncate(chunks.last().map_or(0, |(_, range)| range.end));
            if data.is_empty() {
                return Ok(());
            }

            let request = v1::StoreLogsRequest {
                segment,
                offset,
                data,
                ..<_>::default()
            };
            self.requests
                .send(request)
                .await
                .map_err(io::Error::other)?;
            self.await_ack().await?;
            offset = self.stored.get(&segment).copied().unwrap_or(0);
        }
    }

    async fn await_ack(&mut self) -> io::Result<()> {
        loop {
            let response = self.responses.message().await.map_err(io::Error::other)?;
            let response = response.ok_or(io::ErrorKind::UnexpectedEof)?;
            self.apply(&response);
            // A notice of removals can arrive at any time, and is never an acknowledgement.
            if !response.has_removals {
                return Ok(());
            }
        }
    }

    fn apply(&mut self, response: &v1::StoreLogsResponse) {
        self.has_removals |= response.has_removals;
        for stored in &response.segments {
            self.stored.insert(stored.segment, stored.length);
        }
    }
}
