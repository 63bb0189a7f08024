//! Uploads the segments of this worker, so that its output outlives it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use crossbeam_channel::Sender;
use dagmar_client::connection::{self, Address, Connection, FORWARDED};
use dagmar_common::ids::WorkerId;
use dagmar_proto::convert::worker_id_bytes;
use dagmar_proto::v1;
use dagmar_proto::v1::worker_service_client::WorkerServiceClient;
use dagmar_storage::segments::{segment_path, segments_in, whole_chunks};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status, Streaming};

use super::Event;
use super::link::Join;
use super::removals::Removals;

/// How soon new output is noticed.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// The pause after an upload that failed.
const PAUSE: Duration = Duration::from_secs(1);
/// One message of the upload. Larger than any chunk.
const PIECE_BYTES: usize = 1 << 20;

/// Uploads to every coordinator for as long as the process lives: each may have to lead.
pub async fn upload_everywhere(join: Join, events: Sender<Event>) {
    let mut served = BTreeSet::new();
    loop {
        for place in join.places.all() {
            if served.insert(place.clone()) {
                tokio::spawn(upload_to(join.clone(), place, events.clone()));
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn upload_to(join: Join, place: Address, events: Sender<Event>) {
    let mut is_told = false;
    loop {
        match connection::connect(&place.clone().into(), &join.credentials).await {
            Ok(connection) => {
                let removals = Removals::of(&connection, &join, events);
                return upload(connection, &join, Some(&place), removals).await;
            }
            // The lease stream needs one of them, and says so itself.
            Err(error) if !is_told && join.places.all().len() > 1 => {
                tracing::warn!("cannot reach the coordinator at {place}: {error}; tries again");
                is_told = true;
            }
            Err(_) => {}
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Uploads to a leader that this worker reaches only through another coordinator.
pub async fn upload_through(connection: Connection, join: Join, events: Sender<Event>) {
    let removals = Removals::of(&connection, &join, events);
    upload(connection, &join, None, removals).await;
}

/// Uploads over a connection that is opened again whenever it breaks: to the coordinator at its
/// other end, or without an address to the leader.
async fn upload(connection: Connection, join: &Join, to: Option<&Address>, mut removals: Removals) {
    let place = to.map_or_else(|| "the leader".to_owned(), Address::to_string);
    loop {
        match Upload::begin(&connection, join.worker, to.is_none()).await {
            Ok(upload) => {
                if let Err(error) = upload.run(join, &mut removals).await {
                    tracing::warn!(%error, "{place} gets no output at the moment; tries again");
                }
            }
            Err(status) => tracing::debug!(%status, "the upload of output did not begin"),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

struct Upload {
    requests: mpsc::Sender<v1::StoreLogsRequest>,
    responses: Streaming<v1::StoreLogsResponse>,
    /// Bytes of each segment that the coordinator has.
    stored: BTreeMap<u32, u64>,
    /// Whether there may be removals to follow: at the beginning, and when the coordinator says so.
    has_removals: bool,
}

impl Upload {
    async fn begin(
        connection: &Connection,
        worker: WorkerId,
        is_for_leader: bool,
    ) -> Result<Upload, Status> {
        let (requests, stream) = mpsc::channel(1);
        let hello = v1::StoreLogsRequest {
            worker_id: worker_id_bytes(worker),
            ..v1::StoreLogsRequest::default()
        };
        // The channel has room for this message, and its receiver is right here.
        let _ = requests.try_send(hello);
        let mut service = WorkerServiceClient::new(connection.clone());
        let mut request = Request::new(ReceiverStream::new(stream));
        if is_for_leader {
            request.metadata_mut().insert(FORWARDED, MetadataValue::from_static("1"));
        }
        let responses = service.store_logs(request).await?.into_inner();
        let mut upload =
            Upload { requests, responses, stored: BTreeMap::new(), has_removals: true };
        upload.acknowledged().await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(upload)
    }

    async fn run(mut self, join: &Join, removals: &mut Removals) -> io::Result<()> {
        let directory = join.segments.directory();
        let (mut written, mut told) = (None, None);
        loop {
            // First, so that no output of a removed run is sent.
            if std::mem::take(&mut self.has_removals) || removals.are_due() {
                removals.follow().await;
            }
            let host_fault = Some(join.fault.borrow().clone());
            if host_fault != told {
                told.clone_from(&host_fault);
                let request =
                    v1::StoreLogsRequest { host_fault, ..v1::StoreLogsRequest::default() };
                self.requests.send(request).await.map_err(io::Error::other)?;
            }
            let now = join.segments.written();
            if written.replace(now) != Some(now) {
                for segment in segments_in(&directory)? {
                    self.segment(&directory, segment).await?;
                }
            }
            match timeout(LOOK_EVERY, self.responses.message()).await {
                Ok(Ok(Some(response))) => _ = self.take(&response),
                // Another connection follows.
                Ok(_) => return Ok(()),
                Err(_) => {}
            }
        }
    }

    /// Sends what one segment has more than the coordinator.
    async fn segment(&mut self, directory: &Path, segment: u32) -> io::Result<()> {
        let path = segment_path(directory, segment);
        let mut offset = self.stored.get(&segment).copied().unwrap_or(0);
        if std::fs::metadata(&path)?.len() == offset {
            return Ok(());
        }
        let file = File::open(path)?;
        loop {
            let mut data = vec![0; PIECE_BYTES];
            let read = file.read_at(&mut data, offset)?;
            let whole = whole_chunks(&data[..read]).map_err(io::Error::other)?;
            data.truncate(whole.last().map_or(0, |(_, range)| range.end));
            if data.is_empty() {
                return Ok(());
            }
            let request = v1::StoreLogsRequest { segment, offset, data, ..<_>::default() };
            self.requests.send(request).await.map_err(io::Error::other)?;
            self.acknowledged().await?;
            offset = self.stored.get(&segment).copied().unwrap_or(0);
        }
    }

    async fn acknowledged(&mut self) -> io::Result<()> {
        loop {
            let response = self.responses.message().await.map_err(io::Error::other)?;
            if self.take(&response.ok_or(io::ErrorKind::UnexpectedEof)?) {
                return Ok(());
            }
        }
    }

    /// Notes a response; false if it answers no request.
    fn take(&mut self, response: &v1::StoreLogsResponse) -> bool {
        self.has_removals |= response.has_removals;
        self.stored.extend(response.segments.iter().map(|it| (it.segment, it.length)));
        !response.has_removals
    }
}
