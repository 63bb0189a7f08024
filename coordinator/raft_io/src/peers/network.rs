//! Calls to other coordinators, authenticated with this one's certificate.
//!
//! Periodic handshakes exchange the status that fills the [`Roster`]. There are several HTTP/2
//! connections to each peer (see `Lane`), so that forwarded client calls do not delay handshakes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use dagmar_api::client::connection::{self, Address, MemberCertificate};
use dagmar_proto::convert::from_status;
use dagmar_proto::v1;
use dagmar_proto::v1::cluster_service_client::ClusterServiceClient;
use dagmar_proto::v1::peer_service_client::PeerServiceClient;
use dagmar_raft::member::StateHash;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{ClusterId, LogIndex, ReplicaId};
use dagmar_types::rule_level::LEVEL_MIN;
use dagmar_types::time::WallTime;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::FailureCause;
use super::roster::{HandshakeError, MemberReport, PeerHandshake, Roster};

const HANDSHAKE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between handshakes while this member is looking for its cluster.
const JOINING_HANDSHAKE_INTERVAL: Duration = Duration::from_millis(100);
/// Connections to one coordinator for calls of clients.
const CLIENT_LANES: usize = 16;
/// The longest wait for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the report of a fatal error may delay the exit.
const FAILURE_REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Issues this coordinator's certificate for a new connection.
type IssueCertificate = dyn Fn() -> Result<MemberCertificate, Error> + Send + Sync;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    /// For this coordinator's own short calls, such as handshakes.
    Peer,
    /// For forwarded calls of clients.
    Client(usize),
}

pub struct PeerNetwork {
    issue_certificate: Arc<IssueCertificate>,
    runtime: Handle,
    channels: Mutex<SortedMap<(Address, Lane), Channel>>,
    /// Counts forwarded calls.
    forwarded: AtomicUsize,
}

impl PeerNetwork {
    pub fn new(
        issue_certificate: impl Fn() -> Result<MemberCertificate, Error> + Send + Sync + 'static,
        runtime: Handle,
    ) -> PeerNetwork {
        PeerNetwork {
            issue_certificate: Arc::new(issue_certificate),
            runtime,
            channels: Mutex::default(),
            forwarded: AtomicUsize::new(0),
        }
    }

    pub fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// A connection for a forwarded call, probed first because a call cannot be resent. Connections
    /// are used round-robin: each carries a few hundred calls, and calls that follow a run are
    /// long-lived.
    pub async fn forwarding_channel(&self, address: &Address) -> Result<Channel, Error> {
        let lane = Lane::Client(self.forwarded.fetch_add(1, Ordering::Relaxed) % CLIENT_LANES);
        let channel = self.shared_channel(address, lane)?;
        let mut service = PeerServiceClient::new(channel.clone());
        let call = service.handshake(v1::HandshakeRequest::default());
        match tokio::time::timeout(RESPONSE_TIMEOUT, call).await {
            Ok(response) => response
                .map(|_| channel)
                .map_err(|status| from_status(&status)),
            Err(_) => Err(Error::new(Code::Unreachable, "no response")),
        }
    }

    fn shared_channel(&self, address: &Address, lane: Lane) -> Result<Channel, Error> {
        let mut channels = self.channels.lock();
        let key = (address.clone(), lane);
        if let Some(channel) = channels.get(&key) {
            return Ok(channel.clone());
        }
        let channel = self.dedicated_channel(address)?;
        channels.insert(key, channel.clone());
        Ok(channel)
    }

    /// A dedicated connection, which no other call can block.
    pub fn dedicated_channel(&self, address: &Address) -> Result<Channel, Error> {
        // Connections are opened within the runtime.
        let _runtime = self.runtime.enter();
        connection::peer_channel(address, self.issue_certificate.clone())
    }

    /// Asks the leader to add this coordinator as a member. Call it outside the async runtime.
    pub fn request_admission(&self, peer: &Address, replica: ReplicaId) -> Result<(), Error> {
        let mut service = PeerServiceClient::new(self.shared_channel(peer, Lane::Peer)?);
        let call = service.add_learner(v1::AddLearnerRequest {
            replica_id: replica.0,
        });
        let call = async { tokio::time::timeout(RESPONSE_TIMEOUT, call).await };
        match self.runtime.block_on(call) {
            Ok(response) => response.map(|_| ()).map_err(|status| from_status(&status)),
            Err(_) => Err(Error::new(
                Code::Unreachable,
                "no leader is responding; start a majority of the existing coordinators or, if \
                 they are permanently lost, run `coordinator recover` on a surviving one",
            )),
        }
    }

    /// Tells the peers that listen why this member exits. Call it outside the async runtime.
    pub fn report_failure<'a>(
        &self,
        peers: impl IntoIterator<Item = &'a Address>,
        replica: ReplicaId,
        cause: FailureCause,
    ) {
        let request = v1::ReportFailureRequest {
            replica_id: replica.0,
            cause: cause.to_proto().into(),
        };
        let mut calls = JoinSet::new();
        for peer in peers {
            let Ok(channel) = self.shared_channel(peer, Lane::Peer) else {
                continue;
            };
            let call = async move {
                let mut service = PeerServiceClient::new(channel);
                // A peer that misses the report still sees that this member is unreachable.
                let _ =
                    tokio::time::timeout(FAILURE_REPORT_TIMEOUT, service.report_failure(request))
                        .await;
            };
            calls.spawn_on(call, &self.runtime);
        }
        self.runtime.block_on(calls.join_all());
    }

    /// The results of a peer's health checks; None if it does not respond.
    pub async fn health_of(&self, peer: &Address) -> Option<Vec<v1::HealthCheck>> {
        let mut service = ClusterServiceClient::new(self.shared_channel(peer, Lane::Peer).ok()?);
        let call = service.get_health(v1::GetHealthRequest { local_only: true });
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, call).await.ok()?;
        Some(response.ok()?.into_inner().checks)
    }

    /// Sends a handshake to all known addresses periodically, for as long as the process lives.
    pub async fn poll_peers(self: Arc<Self>, roster: Arc<Roster>) {
        loop {
            let mut handshakes = JoinSet::new();
            for (peer, _) in roster.handshakes() {
                let network = self.clone();
                let roster = roster.clone();
                let caller = roster.local_address().map(|address| v1::PeerAddress {
                    replica_id: roster.local_id().0,
                    address: address.to_string(),
                });
                handshakes.spawn(async move {
                    let response = network
                        .handshake(&peer, v1::HandshakeRequest { caller })
                        .await;
                    roster.record_handshake(&peer, response.map_err(HandshakeError::from));
                });
            }

            handshakes.join_all().await;
            let interval = if roster.cluster().is_some() {
                HANDSHAKE_INTERVAL
            } else {
                JOINING_HANDSHAKE_INTERVAL
            };
            tokio::time::sleep(interval).await;
        }
    }

    async fn handshake(
        &self,
        peer: &Address,
        request: v1::HandshakeRequest,
    ) -> Result<PeerHandshake, Error> {
        let mut service = PeerServiceClient::new(self.shared_channel(peer, Lane::Peer)?);
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, service.handshake(request))
            .await
            .map_err(|_| Error::new(Code::Unreachable, format!("{peer} is not responding")))?
            .map_err(|status| from_status(&status))?
            .into_inner();
        if response.rule_level < LEVEL_MIN {
            let message = format!("{peer} runs a version that is too old to share a cluster with");
            return Err(Error::new(Code::Older, message).with_help(
                "upgrade all coordinators, as `dagmar help high-availability` describes",
            ));
        }
        decode_handshake(response)
            .ok_or_else(|| Error::new(Code::Newer, format!("invalid response from {peer}")))
    }
}

fn decode_checksum(check: v1::StateChecksum) -> StateHash {
    StateHash {
        index: LogIndex(check.index),
        hash: check.hash,
    }
}

fn decode_handshake(handshake: v1::HandshakeResponse) -> Option<PeerHandshake> {
    let report = MemberReport {
        advertised: Address::parse(&handshake.public_address).ok(),
        is_disk_low: handshake.low_disk_space,
        store_error: Some(handshake.store_error).filter(|reason| !reason.is_empty()),
        clock: (handshake.clock_micros != 0).then_some(WallTime(handshake.clock_micros)),
        rule_level: handshake.rule_level,
        checksums: handshake
            .state_checksums
            .into_iter()
            .map(decode_checksum)
            .collect(),
    };
    let decode_id = |bytes: &[u8]| <[u8; 16]>::try_from(bytes).ok().map(u128::from_be_bytes);
    let cluster = if handshake.cluster_id.is_empty() {
        None
    } else {
        Some(ClusterId(decode_id(&handshake.cluster_id)?))
    };

    let members = handshake
        .members
        .into_iter()
        .map(|member| {
            (
                ReplicaId(member.replica_id),
                Address::parse(&member.address).ok(),
            )
        })
        .collect();
    let instance_id = decode_id(&handshake.instance_id)?;
    let replica = ReplicaId(handshake.replica_id);
    Some(PeerHandshake {
        instance_id,
        replica,
        cluster,
        members,
        report,
    })
}
