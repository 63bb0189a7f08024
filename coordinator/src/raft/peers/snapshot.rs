//! Snapshots between coordinators: chunks first, then the message that announces them.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{ClusterId, ReplicaId};
use dagmar_coordinator_core::State;
use dagmar_proto::convert::from_status;
use dagmar_proto::v1;
use dagmar_proto::v1::peer_service_client::PeerServiceClient;
use dagmar_replica::durable::BOOTSTRAP;
use dagmar_replica::{SnapshotMeta, announced_snapshot};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::{Network, ReceivedSnapshot, Roster};
use crate::raft::replay;
use crate::raft::store::{CHUNK_BYTES_MAX, LocalSnapshots, SnapshotStore};

/// The response channel to the sender of a snapshot.
pub type Answers = mpsc::Sender<Result<v1::InstallSnapshotResponse, Status>>;

/// Chunks that are read ahead of the network.
const CHUNKS_AHEAD_MAX: usize = 4;

/// An outgoing snapshot transfer.
pub struct Sending {
    pub network: Arc<Network>,
    pub roster: Arc<Roster>,
    pub log: PathBuf,
    pub head: v1::StreamHeader,
    pub meta: SnapshotMeta,
    pub announcement: Vec<u8>,
}

impl Sending {
    /// Returns when the snapshot is durable at its receiver.
    pub async fn send(self) -> Result<(), Error> {
        let address = self.roster.address(ReplicaId(self.head.to));
        let unknown = || Error::new(Code::Unreachable, "its address is not known yet");
        let channel = self.network.channel(&address.ok_or_else(unknown)?)?;
        let (pieces, stream) = mpsc::channel(CHUNKS_AHEAD_MAX);
        let first = v1::InstallSnapshotRequest {
            header: Some(self.head.clone()),
            raft_message: self.announcement.clone(),
            ..<_>::default()
        };
        // Cannot fail: the channel is empty and its receiver is alive.
        let _ = pieces.try_send(first);
        let mut service = PeerServiceClient::new(channel);
        let answers = service.install_snapshot(ReceiverStream::new(stream)).await;
        let mut answers = answers.map_err(|status| from_status(&status))?.into_inner();
        let mut next = async || match answers.message().await {
            Ok(Some(answer)) => Ok(answer),
            Ok(None) => Err(Error::new(Code::Unreachable, "its receiver has gone")),
            Err(status) => Err(from_status(&status)),
        };
        let there = next().await?.received_chunk_count;
        let read = tokio::task::spawn_blocking(move || self.read(there, &pieces));
        let unread = |why: String| Error::new(Code::Storage, "it cannot be read").with_detail(why);
        let stored = next().await;
        read.await.map_err(|error| unread(error.to_string()))?.map_err(unread)?;
        stored.map(|_| ())
    }

    /// Reads the chunks from the disk, and sends those that are not `there`. The last message goes
    /// only when all of them are verified.
    fn read(
        self,
        there: u32,
        pieces: &mpsc::Sender<v1::InstallSnapshotRequest>,
    ) -> Result<(), String> {
        let send = |chunk: &[u8], is_last| {
            let piece =
                v1::InstallSnapshotRequest { chunk: chunk.to_vec(), is_last, ..<_>::default() };
            pieces.blocking_send(piece).map_err(|_| "the receiver has gone".to_owned())
        };
        let mut left = there;
        let mut each = |chunk: &[u8]| match left {
            0 => send(chunk, false),
            _ => {
                left -= 1;
                Ok(())
            }
        };
        if self.meta.index == BOOTSTRAP.0 {
            // A new cluster starts with an empty state, which has no snapshot file.
            let mut state = State::new();
            let mut each = |chunk: &[u8]| each(chunk).map_err(io::Error::other);
            state.freeze().write(&mut each).map_err(|error| error.to_string())?;
        } else {
            let cluster = cluster_of(&self.head).ok_or("the cluster has no id")?;
            let snapshots = LocalSnapshots::new(&self.log, cluster);
            let loaded = snapshots.load(&self.meta, &mut each);
            loaded.map_err(|error| error.to_string())?;
        }
        send(&[], true)
    }
}

pub fn cluster_of(head: &v1::StreamHeader) -> Option<ClusterId> {
    let id = <[u8; 16]>::try_from(&*head.cluster_id).ok()?;
    Some(ClusterId(u128::from_be_bytes(id)))
}

/// Stores a snapshot durably beside the log, and restores its state. First tells the sender which
/// chunks already exist. Blocks the thread.
pub fn receive(
    log: &Path,
    first: v1::InstallSnapshotRequest,
    mut pieces: Streaming<v1::InstallSnapshotRequest>,
    (runtime, answers): (&Handle, &Answers),
) -> Result<ReceivedSnapshot, Error> {
    let unreadable = || Error::new(Code::Usage, "the message announces no snapshot");
    let head = first.header.as_ref().ok_or_else(unreadable)?;
    let (from, cluster) = (ReplicaId(head.from), cluster_of(head).ok_or_else(unreadable)?);
    let meta = announced_snapshot(&first.raft_message).ok_or_else(unreadable)?;
    let mut is_whole = false;
    let mut chunks = std::iter::from_fn(|| {
        if is_whole {
            return None;
        }
        match runtime.block_on(pieces.message()) {
            Ok(Some(piece)) if piece.is_last => {
                is_whole = true;
                None
            }
            Ok(Some(piece)) if piece.chunk.len() > CHUNK_BYTES_MAX => {
                Some(Err(io::Error::other("a chunk is too large")))
            }
            Ok(Some(piece)) => Some(Ok(piece.chunk)),
            Ok(None) => Some(Err(io::ErrorKind::UnexpectedEof.into())),
            Err(status) => Some(Err(io::Error::other(status.message().to_owned()))),
        }
    });
    let unusable = |why: String| {
        Error::new(Code::Storage, "the snapshot of the leader cannot be kept").with_detail(why)
    };
    let snapshots = LocalSnapshots::new(log, cluster);
    let begun = snapshots.begin(&meta, true).map_err(|error| unusable(error.to_string()))?;
    // A sender that has gone closes its stream of chunks, too.
    let _ = answers
        .blocking_send(Ok(v1::InstallSnapshotResponse { received_chunk_count: begun.chunks() }));
    begun.finish(&mut chunks).map_err(|error| unusable(error.to_string()))?;
    let state = replay::restore(&snapshots, &meta).map_err(|error| unusable(error.to_string()))?;
    Ok(ReceivedSnapshot { from, announcement: Bytes::from(first.raft_message), meta, state })
}
