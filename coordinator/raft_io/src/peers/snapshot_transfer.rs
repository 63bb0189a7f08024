//! The transfer of a snapshot between coordinators, with the Raft message that announces it.
//!
//! The leader sends one to a follower that needs entries which it has compacted. The follower
//! responds twice: with the number of chunks that it has from an interrupted transfer, and when the
//! snapshot is durable. Only then does its Raft replica see the message.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use dagmar_daemon::tasks;
use dagmar_proto::convert::from_status;
use dagmar_proto::transport::Streaming;
use dagmar_proto::v1;
use dagmar_proto::v1::peer_service_client::PeerServiceClient;
use dagmar_raft::replica::durable::BOOTSTRAP;
use dagmar_raft::replica::{SnapshotMeta, announced_snapshot};
use dagmar_state_machine::State;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{ClusterId, ReplicaId};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::{PeerNetwork, ReceivedSnapshot, Roster};
use crate::replay;
use crate::store::{CHUNK_BYTES_MAX, EarlierChunks, LocalSnapshots, SnapshotStore, StoreError};

/// The response channel to the sender of a snapshot.
pub type ResponseSender = mpsc::Sender<Result<v1::InstallSnapshotResponse, Status>>;

/// Chunks that are read ahead of the network.
const CHUNKS_AHEAD_MAX: usize = 4;

#[derive(Debug, thiserror::Error)]
enum SendChunksError {
    #[error("the receiver disconnected")]
    Disconnected,
    #[error("the cluster has no id")]
    NoClusterId,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// An outgoing snapshot transfer.
pub struct SnapshotTransfer {
    pub(crate) network: Arc<PeerNetwork>,
    pub(crate) roster: Arc<Roster>,
    pub(crate) log_dir: PathBuf,
    pub(crate) header: v1::StreamHeader,
    pub(crate) meta: SnapshotMeta,
    pub(crate) raft_message: Vec<u8>,
}

impl SnapshotTransfer {
    /// Returns when the snapshot is durable at its receiver.
    pub async fn send(self) -> Result<(), Error> {
        let address = self
            .roster
            .address(ReplicaId(self.header.to))
            .ok_or_else(|| {
                Error::new(Code::Unreachable, "the receiver's address is not known yet")
            })?;
        let channel = self.network.dedicated_channel(&address)?;
        let (requests, stream) = mpsc::channel(CHUNKS_AHEAD_MAX);
        let first = v1::InstallSnapshotRequest {
            header: Some(self.header.clone()),
            raft_message: self.raft_message.clone(),
            ..<_>::default()
        };

        // Cannot fail: the channel is empty and its receiver is alive.
        let _ = requests.try_send(first);
        let mut service = PeerServiceClient::new(channel);
        let mut responses = service
            .install_snapshot(ReceiverStream::new(stream))
            .await
            .map_err(|status| from_status(&status))?
            .into_inner();
        let mut next_response = async || match responses.message().await {
            Ok(Some(response)) => Ok(response),
            Ok(None) => Err(Error::new(Code::Unreachable, "the receiver disconnected")),
            Err(status) => Err(from_status(&status)),
        };

        let received = next_response().await?.received_chunk_count;
        let sending = tasks::spawn_blocking(move || self.send_chunks(received, &requests));
        let read_error = |reason: String| {
            Error::new(Code::Storage, "cannot read the snapshot").with_detail(reason)
        };
        let stored = next_response().await;
        // Report a failure on this side first, since it makes the receiver fail too.
        sending
            .await
            .map_err(|error| read_error(error.to_string()))?
            .map_err(|error| read_error(error.to_string()))?;
        stored.map(|_| ())
    }

    /// Reads the chunks from the disk, and sends all but the first `received`. The last message is
    /// sent only when all of them are verified.
    fn send_chunks(
        self,
        received: u32,
        requests: &mpsc::Sender<v1::InstallSnapshotRequest>,
    ) -> Result<(), SendChunksError> {
        let send = |request: v1::InstallSnapshotRequest| {
            requests
                .blocking_send(request)
                .map_err(|_| SendChunksError::Disconnected)
        };

        let mut to_skip = received;
        let mut visit = |chunk: &[u8]| {
            if to_skip > 0 {
                to_skip -= 1;
                return Ok(());
            }
            let request = v1::InstallSnapshotRequest {
                chunk: chunk.to_vec(),
                ..<_>::default()
            };
            send(request).map_err(io::Error::other)
        };

        let (bootstrap_index, _) = BOOTSTRAP;
        if self.meta.index == bootstrap_index {
            // A new cluster starts with an empty state, which has no snapshot file.
            let mut state = State::new();
            state.freeze().write(&mut visit)?;
        } else {
            let cluster = cluster_of(&self.header).ok_or(SendChunksError::NoClusterId)?;
            let snapshots = LocalSnapshots::new(&self.log_dir, cluster);
            snapshots.load(&self.meta, &mut visit)?;
        }
        send(v1::InstallSnapshotRequest {
            is_last: true,
            ..<_>::default()
        })
    }
}

pub fn cluster_of(header: &v1::StreamHeader) -> Option<ClusterId> {
    let id = <[u8; 16]>::try_from(&*header.cluster_id).ok()?;
    Some(ClusterId(u128::from_be_bytes(id)))
}

/// Stores a snapshot durably beside the log, and restores its state. First tells the sender which
/// chunks already exist. Blocks the thread.
pub fn receive(
    log_dir: &Path,
    first: v1::InstallSnapshotRequest,
    mut requests: Streaming<v1::InstallSnapshotRequest>,
    runtime: &Handle,
    responses: &ResponseSender,
) -> Result<ReceivedSnapshot, Error> {
    let unreadable = || Error::new(Code::Usage, "the message does not describe a snapshot");
    let header = first.header.as_ref().ok_or_else(unreadable)?;
    let from = ReplicaId(header.from);
    let cluster = cluster_of(header).ok_or_else(unreadable)?;
    let meta = announced_snapshot(&first.raft_message).ok_or_else(unreadable)?;
    let mut chunks = std::iter::from_fn(|| next_chunk(&mut requests, runtime).transpose()).fuse();
    let unusable = |reason: String| {
        Error::new(Code::Storage, "cannot store the leader's snapshot").with_detail(reason)
    };
    let snapshots = LocalSnapshots::new(log_dir, cluster);
    let partial = snapshots
        .begin(&meta, EarlierChunks::Keep)
        .map_err(|error| unusable(error.to_string()))?;

    // A sender that has gone closes its stream of chunks, too.
    let _ = responses.blocking_send(Ok(v1::InstallSnapshotResponse {
        received_chunk_count: partial.chunks(),
    }));
    partial
        .finish(&mut chunks)
        .map_err(|error| unusable(error.to_string()))?;
    let state = replay::restore(&snapshots, &meta).map_err(|error| unusable(error.to_string()))?;
    Ok(ReceivedSnapshot {
        from,
        raft_message: Bytes::from(first.raft_message),
        meta,
        state,
    })
}

/// Waits for the next chunk. None after the last; a stream that just ends is an error.
fn next_chunk(
    requests: &mut Streaming<v1::InstallSnapshotRequest>,
    runtime: &Handle,
) -> io::Result<Option<Vec<u8>>> {
    match runtime.block_on(requests.message()) {
        Ok(Some(request)) if request.is_last => Ok(None),
        Ok(Some(request)) if request.chunk.len() > CHUNK_BYTES_MAX => {
            Err(io::Error::other("a chunk is too large"))
        }
        Ok(Some(request)) => Ok(Some(request.chunk)),
        Ok(None) => Err(io::ErrorKind::UnexpectedEof.into()),
        Err(status) => Err(io::Error::other(status.message().to_owned())),
    }
}
