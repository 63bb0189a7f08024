//! The other coordinators of a cluster, and the driver's connections to them.

mod founding;
mod keeper;
mod network;
mod roster;
mod snapshot;

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use crossbeam_channel::Sender;
use dagmar_common::ids::{ClusterId, LogIndex, ReplicaId};
use dagmar_coordinator_core::State;
use dagmar_member::Check;
use dagmar_proto::v1;
use dagmar_proto::v1::peer_service_client::PeerServiceClient;
use dagmar_replica::{
    ChangeError, Membership, MembershipChange, Outgoing, Proposed, SnapshotMeta, Standing,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::raft::handle::{DriverInput, Handle};

pub use founding::{JoiningMember, identity, member_of};
pub use keeper::{keep, watch_store};
pub use network::Network;
pub use roster::{Comparison, Greeting, Leader, Report, Roster, Seen};
pub use snapshot::{cluster_of, receive};

/// Messages queued per member. More are dropped, and Raft resends them.
const WAITING_MAX: usize = 1_024;
/// The buffer of the gRPC request stream.
const ON_THE_WAY_MAX: usize = 16;
/// The delay before a broken stream is reopened.
const PAUSE: Duration = Duration::from_millis(100);

/// An event from or about another member.
pub enum PeerInput {
    Message(ReplicaId, Bytes),
    Snapshot(Box<ReceivedSnapshot>),
    Unreachable(ReplicaId),
    /// Whether the snapshot is durable at its receiver.
    SnapshotSent(ReplicaId, bool),
    /// A change of the membership, and where to answer.
    Change(MembershipChange, Sender<Result<Proposed, ChangeError>>),
    /// Transfers leadership to another member.
    Transfer(ReplicaId),
    /// This member's state differs from the majority's at or before this index.
    Differs(LogIndex),
}

/// A leader's snapshot that is durable here.
pub struct ReceivedSnapshot {
    pub from: ReplicaId,
    pub announcement: Bytes,
    pub meta: SnapshotMeta,
    pub state: State,
}

/// The driver's end of the connections to all other members.
pub struct Peers {
    pub roster: Arc<Roster>,
    pub network: Arc<Network>,
    pub driver: Handle,
    /// The directory of the log, with its snapshots.
    pub log: PathBuf,
    pub cluster: ClusterId,
    streams: BTreeMap<ReplicaId, mpsc::Sender<Bytes>>,
    noted: Option<(Standing, Membership)>,
    /// The last checksum passed to the roster.
    checked: Option<Check>,
}

impl Peers {
    pub fn new(
        (roster, network): (Arc<Roster>, Arc<Network>),
        driver: Handle,
        log: PathBuf,
        cluster: ClusterId,
    ) -> Peers {
        let streams = BTreeMap::new();
        Peers { roster, network, driver, log, cluster, streams, noted: None, checked: None }
    }

    /// Publishes the leader and the membership to the rest of the process.
    pub fn note(&mut self, standing: Standing, membership: &Membership) {
        let is_known =
            |(known, members): &(Standing, Membership)| *known == standing && members == membership;
        if !self.noted.as_ref().is_some_and(is_known) {
            self.roster.stands(standing.role, membership);
            self.noted = Some((standing, membership.clone()));
        }
    }

    /// Publishes this member's recent state checksums.
    pub fn compare(&mut self, checks: &VecDeque<Check>) {
        if self.checked != checks.back().copied() {
            self.checked = checks.back().copied();
            self.roster.made(checks.iter().copied().collect());
        }
    }

    /// Sends a message, best effort.
    pub fn send(&mut self, message: Outgoing) {
        let Outgoing { to, snapshot, bytes } = message;
        if let Some(meta) = snapshot {
            let sending = snapshot::Sending {
                network: self.network.clone(),
                roster: self.roster.clone(),
                log: self.log.clone(),
                head: self.head(to),
                meta,
                announcement: bytes,
            };
            let driver = self.driver.clone();
            self.network.runtime().spawn(async move {
                let sent = sending.send().await;
                if let Err(error) = &sent {
                    tracing::warn!(member = to.0, %error, "a snapshot was not sent");
                }
                // A driver that has stopped needs no report.
                let _ = driver.send(DriverInput::Peer(PeerInput::SnapshotSent(to, sent.is_ok())));
            });
            return;
        }
        if !self.streams.contains_key(&to) {
            let stream = self.open(to);
            self.streams.insert(to, stream);
        }
        // Raft resends lost messages.
        let _ = self.streams.get(&to).map(|stream| stream.try_send(bytes.into()));
    }

    fn head(&self, to: ReplicaId) -> v1::StreamHeader {
        let cluster_id = self.cluster.0.to_be_bytes().to_vec();
        v1::StreamHeader { cluster_id, from: self.roster.own().0, to: to.0 }
    }

    /// Starts the task that keeps a stream to this member open.
    fn open(&self, to: ReplicaId) -> mpsc::Sender<Bytes> {
        let (messages, waiting) = mpsc::channel(WAITING_MAX);
        let (roster, network) = (self.roster.clone(), self.network.clone());
        let stream = Stream { to, head: self.head(to), roster, network, waiting };
        self.network.runtime().spawn(stream.serve(self.driver.clone()));
        messages
    }
}

/// The message stream to one member, reopened whenever it breaks.
struct Stream {
    to: ReplicaId,
    head: v1::StreamHeader,
    roster: Arc<Roster>,
    network: Arc<Network>,
    waiting: mpsc::Receiver<Bytes>,
}

impl Stream {
    /// Ends with the driver.
    async fn serve(mut self, driver: Handle) {
        while let Some(first) = self.waiting.recv().await {
            self.exchange(first).await;
            if driver.send(DriverInput::Peer(PeerInput::Unreachable(self.to))).is_err() {
                return;
            }
            tokio::time::sleep(PAUSE).await;
            // These are stale, and Raft resends what the peer needs.
            while self.waiting.try_recv().is_ok() {}
        }
    }

    /// Sends messages until the stream breaks.
    async fn exchange(&mut self, first: Bytes) {
        let Some(address) = self.roster.address(self.to) else { return };
        let Ok(channel) = self.network.channel(&address) else { return };
        let (requests, stream) = mpsc::channel(ON_THE_WAY_MAX);
        let head =
            v1::SendRaftMessagesRequest { header: Some(self.head.clone()), ..<_>::default() };
        let message = |data| v1::SendRaftMessagesRequest { header: None, data };
        let mut service = PeerServiceClient::new(channel);
        let exchange = service.send_raft_messages(ReceiverStream::new(stream));
        let feed = async {
            let mut next = Some(message(first));
            let mut sent = requests.send(head).await;
            while let (Ok(()), Some(request)) = (&sent, next.take()) {
                sent = requests.send(request).await;
                next = self.waiting.recv().await.map(message);
            }
        };
        tokio::select! {
            ended = exchange => {
                let why = ended.err().map(|status| status.message().to_owned());
                tracing::debug!(member = self.to.0, ?why, "the stream to a member ended");
            }
            () = feed => {}
        }
    }
}
