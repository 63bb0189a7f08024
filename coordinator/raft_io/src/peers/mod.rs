//! The other coordinators of a cluster, and the driver's connections to them.
//!
//! Each peer gets a task with one gRPC stream of Raft messages. Sending never blocks the driver:
//! messages that cannot be delivered are dropped, which Raft tolerates.

mod bootstrap;
mod failure;
mod membership;
mod network;
mod roster;
mod snapshot_transfer;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use dagmar_types::collections::SortedMap;

pub use bootstrap::{JoiningMember, read_storage_id, replica_id_of, storage_id};
use bytes::Bytes;
use crossbeam_channel::Sender;
use dagmar_daemon::tasks;
use dagmar_proto::v1;
use dagmar_proto::v1::peer_service_client::PeerServiceClient;
use dagmar_raft::member::StateHash;
use dagmar_raft::replica::{
    Membership, MembershipChange, MembershipChangeError, OutgoingMessage, ProposalId, RoleState,
    SnapshotMeta,
};
use dagmar_state_machine::State;
use dagmar_types::ids::{ClusterId, LogIndex, ReplicaId};
pub use failure::FailureCause;
pub use membership::maintain_membership;
pub use network::PeerNetwork;
pub use roster::{
    LeaderLocation, MemberReport, MemberStatus, PeerHandshake, Roster, StateComparison,
};
pub use snapshot_transfer::{cluster_of, receive};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::handle::{DriverHandle, DriverInput};

/// Messages queued per member. More are dropped, and Raft resends them.
const QUEUED_MESSAGES_MAX: usize = 1_024;
/// The buffer of the gRPC request stream.
const IN_FLIGHT_MAX: usize = 16;
/// The delay before a broken stream is reopened.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// An event from or about another member.
pub enum PeerInput {
    Message(ReplicaId, Bytes),
    Snapshot(Box<ReceivedSnapshot>),
    Unreachable(ReplicaId),
    /// The transfer of a snapshot has ended, successfully or not.
    SnapshotSent {
        peer: ReplicaId,
        is_durable: bool,
    },
    /// A change of the membership, and the channel for its result.
    Change(
        MembershipChange,
        Sender<Result<ProposalId, MembershipChangeError>>,
    ),
    /// Transfers leadership to another member.
    Transfer(ReplicaId),
    /// This member's state differs from the majority's at or before this index.
    Diverged(LogIndex),
}

/// A leader's snapshot that is durable here.
pub struct ReceivedSnapshot {
    pub(crate) from: ReplicaId,
    pub(crate) raft_message: Bytes,
    pub(crate) meta: SnapshotMeta,
    pub(crate) state: State,
}

/// What is known about the other coordinators, and the means to call them.
#[derive(Clone)]
pub struct PeerAccess {
    pub roster: Arc<Roster>,
    pub network: Arc<PeerNetwork>,
}

/// The driver's end of the connections to all other members.
pub struct Peers {
    pub(crate) roster: Arc<Roster>,
    pub(crate) network: Arc<PeerNetwork>,
    driver: DriverHandle,
    /// The directory of the log, with its snapshots.
    pub(crate) log_dir: PathBuf,
    cluster: ClusterId,
    streams: SortedMap<ReplicaId, mpsc::Sender<Bytes>>,
    /// The last role and membership passed to the roster.
    published: Option<(RoleState, Membership)>,
    /// The last checksum passed to the roster.
    last_checksum: Option<StateHash>,
}

impl Peers {
    pub fn new(
        roster: Arc<Roster>,
        network: Arc<PeerNetwork>,
        driver: DriverHandle,
        log_dir: PathBuf,
        cluster: ClusterId,
    ) -> Peers {
        let streams = SortedMap::new();
        Peers {
            roster,
            network,
            driver,
            log_dir,
            cluster,
            streams,
            published: None,
            last_checksum: None,
        }
    }

    /// Publishes the leader and the membership to the rest of the process.
    pub fn publish_status(&mut self, role_state: RoleState, membership: &Membership) {
        let is_published = self
            .published
            .as_ref()
            .is_some_and(|(previous, members)| *previous == role_state && members == membership);
        if !is_published {
            self.roster.set_role(role_state.role, membership);
            self.published = Some((role_state, membership.clone()));
        }
    }

    /// Publishes this member's recent state checksums.
    pub fn publish_checksums(&mut self, checksums: &VecDeque<StateHash>) {
        if self.last_checksum != checksums.back().copied() {
            self.last_checksum = checksums.back().copied();
            self.roster
                .set_checksums(checksums.iter().copied().collect());
        }
    }

    /// Sends a message, best effort.
    pub fn send(&mut self, message: OutgoingMessage) {
        let OutgoingMessage {
            to,
            snapshot,
            bytes,
        } = message;
        if let Some(meta) = snapshot {
            self.send_snapshot(to, meta, bytes);
            return;
        }

        if !self.streams.contains_key(&to) {
            let stream = self.open_stream(to);
            self.streams.insert(to, stream);
        }

        if let Some(stream) = self.streams.get(&to) {
            // Raft resends lost messages.
            let _ = stream.try_send(bytes.into());
        }
    }

    /// A snapshot can be large, so it gets its own connection, where it delays no heartbeats.
    fn send_snapshot(&self, to: ReplicaId, meta: SnapshotMeta, raft_message: Vec<u8>) {
        let transfer = snapshot_transfer::SnapshotTransfer {
            network: self.network.clone(),
            roster: self.roster.clone(),
            log_dir: self.log_dir.clone(),
            header: self.header(to),
            meta,
            raft_message,
        };
        let driver = self.driver.clone();
        tasks::spawn_on(self.network.runtime(), async move {
            let sent = transfer.send().await;
            if let Err(error) = &sent {
                tracing::warn!(member = to.0, %error, "cannot send snapshot");
            }
            // A driver that has stopped needs no report.
            let _ = driver.send(DriverInput::Peer(PeerInput::SnapshotSent {
                peer: to,
                is_durable: sent.is_ok(),
            }));
        });
    }

    fn header(&self, to: ReplicaId) -> v1::StreamHeader {
        let cluster_id = self.cluster.0.to_be_bytes().to_vec();
        v1::StreamHeader {
            cluster_id,
            from: self.roster.local_id().0,
            to: to.0,
        }
    }

    /// Starts the task that keeps a stream to this member open.
    fn open_stream(&self, to: ReplicaId) -> mpsc::Sender<Bytes> {
        let (messages, queue) = mpsc::channel(QUEUED_MESSAGES_MAX);
        let roster = self.roster.clone();
        let network = self.network.clone();
        let stream = PeerStream {
            to,
            header: self.header(to),
            roster,
            network,
            queue,
        };
        tasks::spawn_on(self.network.runtime(), stream.serve(self.driver.clone()));
        messages
    }
}

/// The message stream to one member, reopened whenever it breaks.
struct PeerStream {
    to: ReplicaId,
    header: v1::StreamHeader,
    roster: Arc<Roster>,
    network: Arc<PeerNetwork>,
    queue: mpsc::Receiver<Bytes>,
}

impl PeerStream {
    /// Ends with the driver.
    async fn serve(mut self, driver: DriverHandle) {
        while let Some(first) = self.queue.recv().await {
            self.send_until_broken(first).await;
            if driver
                .send(DriverInput::Peer(PeerInput::Unreachable(self.to)))
                .is_err()
            {
                return;
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
            // These are stale, and Raft resends what the peer needs.
            while self.queue.try_recv().is_ok() {}
        }
    }

    /// Opens a stream, and sends the header, `first`, and then whatever is queued.
    async fn send_until_broken(&mut self, first: Bytes) {
        let Some(address) = self.roster.address(self.to) else {
            return;
        };
        let Ok(channel) = self.network.dedicated_channel(&address) else {
            return;
        };

        let (requests, stream) = mpsc::channel(IN_FLIGHT_MAX);
        let header = v1::SendRaftMessagesRequest {
            header: Some(self.header.clone()),
            ..<_>::default()
        };
        let message = |data| v1::SendRaftMessagesRequest { header: None, data };
        let mut service = PeerServiceClient::new(channel);
        let call = service.send_raft_messages(ReceiverStream::new(stream));
        // The call takes its requests from `feed`, so both must be polled together.
        let feed = async {
            let mut next = Some(message(first));
            let mut sent = requests.send(header).await;
            while let (Ok(()), Some(request)) = (&sent, next.take()) {
                sent = requests.send(request).await;
                next = self.queue.recv().await.map(message);
            }
        };
        tokio::select! {
            result = call => {
                let reason = result.err().map(|status| status.message().to_owned());
                tracing::debug!(member = self.to.0, ?reason, "peer stream closed");
            }
            () = feed => {}
        }
    }
}

/// Tells whether this coordinator leads. Without a roster it is alone, and always does.
pub fn is_leader(roster: Option<Arc<Roster>>) -> Box<dyn Fn() -> bool + Send + Sync> {
    Box::new(move || {
        roster
            .as_ref()
            .is_none_or(|roster| roster.leader() == LeaderLocation::Local)
    })
}
