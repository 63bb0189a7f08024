//! Calls to other coordinators, authenticated with this one's certificate.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use dagmar_client::connection::{self, Address, Certificate, Facts, now};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{ClusterId, LogIndex, ReplicaId};
use dagmar_common::time::WallTime;
use dagmar_member::Check;
use dagmar_proto::convert::from_status;
use dagmar_proto::v1;
use dagmar_proto::v1::peer_service_client::PeerServiceClient;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::roster::{Greeting, Report, Roster};
use crate::auth::authority::Authority;

/// The interval between greetings, before and after this member has a cluster.
const GREETS_EVERY: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(1)];
/// Connections to one coordinator for calls of clients.
const CLIENT_LANES: usize = 16;
/// The longest wait for an answer.
const ANSWERS_WITHIN: Duration = Duration::from_secs(3);

pub struct Network {
    authority: Arc<Authority>,
    runtime: Handle,
    /// Connections by address and lane: lane 0 for short peer calls, the rest for forwarded calls.
    channels: Mutex<BTreeMap<(Address, usize), Channel>>,
    /// Counts forwarded calls.
    forwarded: AtomicUsize,
}

impl Network {
    pub fn new(authority: Arc<Authority>, runtime: Handle) -> Network {
        Network { authority, runtime, channels: Mutex::default(), forwarded: AtomicUsize::new(0) }
    }

    pub fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// A connection for a forwarded call, probed first because a call cannot be resent. Connections
    /// are used round-robin: each carries a few hundred calls, and calls that follow a run are
    /// long-lived.
    pub async fn for_client(&self, address: &Address) -> Result<Channel, Error> {
        let lane = 1 + self.forwarded.fetch_add(1, Ordering::Relaxed) % CLIENT_LANES;
        let channel = self.shared(address, lane)?;
        let mut service = PeerServiceClient::new(channel.clone());
        let greeted = service.handshake(v1::HandshakeRequest::default());
        match tokio::time::timeout(ANSWERS_WITHIN, greeted).await {
            Ok(answer) => answer.map(|_| channel).map_err(|status| from_status(&status)),
            Err(_) => Err(Error::new(Code::Unreachable, "it does not answer")),
        }
    }

    fn shared(&self, address: &Address, lane: usize) -> Result<Channel, Error> {
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        let place = (address.clone(), lane);
        if let Some(channel) = channels.get(&place) {
            return Ok(channel.clone());
        }
        let channel = self.channel(address)?;
        channels.insert(place, channel.clone());
        Ok(channel)
    }

    /// A dedicated connection, which no other call can block.
    pub fn channel(&self, address: &Address) -> Result<Channel, Error> {
        // Connections are opened within the runtime.
        let _runtime = self.runtime.enter();
        let authority = self.authority.clone();
        connection::peer(address, move || {
            let identity = authority.server_identity(now())?;
            let facts = identity.chain.first().and_then(|own| Facts::of(own));
            let unreadable = || Error::new(Code::Internal, "our own certificate is not readable");
            let facts = facts.ok_or_else(unreadable)?;
            Ok(Certificate { places: None, chain: identity.chain, key: identity.key, facts })
        })
    }

    /// Asks the leader to add this coordinator as a member. Call it outside the async runtime.
    pub fn ask_for_admission(&self, through: &Address, own: ReplicaId) -> Result<(), Error> {
        let mut service = PeerServiceClient::new(self.shared(through, 0)?);
        let asked = service.add_learner(v1::AddLearnerRequest { replica_id: own.0 });
        let asked = async { tokio::time::timeout(ANSWERS_WITHIN, asked).await };
        match self.runtime.block_on(asked) {
            Ok(answer) => answer.map(|_| ()).map_err(|status| from_status(&status)),
            Err(_) => Err(Error::new(
                Code::Unreachable,
                "no leader answers there; start most of the old coordinators, or, if these are \
                 gone for good, type `coordinator recover` on one that is left",
            )),
        }
    }

    /// Greets all known addresses periodically, for as long as the process lives.
    pub async fn greet_all(self: Arc<Self>, roster: Arc<Roster>) {
        loop {
            let mut greetings = JoinSet::new();
            for (place, _) in roster.heard() {
                let (network, roster) = (self.clone(), roster.clone());
                let caller = roster.own_address().map(|address| v1::PeerAddress {
                    replica_id: roster.own().0,
                    address: address.to_string(),
                });
                greetings.spawn(async move {
                    let answer = network.greet(&place, v1::HandshakeRequest { caller }).await;
                    roster.hears(&place, answer.map_err(|error| why_silent(&error)));
                });
            }
            greetings.join_all().await;
            let is_settled = roster.cluster().is_some();
            tokio::time::sleep(GREETS_EVERY[usize::from(is_settled)]).await;
        }
    }

    async fn greet(
        &self,
        place: &Address,
        request: v1::HandshakeRequest,
    ) -> Result<Greeting, Error> {
        let mut service = PeerServiceClient::new(self.shared(place, 0)?);
        let answer = tokio::time::timeout(ANSWERS_WITHIN, service.handshake(request)).await;
        let silent = || Error::new(Code::Unreachable, format!("{place} does not answer"));
        let answer = answer.map_err(|_| silent())?.map_err(|status| from_status(&status))?;
        let answer = answer.into_inner();
        if answer.rule_level == 0 {
            return Err(Error::new(Code::Older, format!("{place} runs a pre-release build"))
                .with_help("start all coordinators with this build and empty data directories"));
        }
        read(answer)
            .ok_or_else(|| Error::new(Code::Newer, format!("the answer of {place} cannot be read")))
    }
}

fn check(check: v1::StateChecksum) -> Check {
    Check { index: LogIndex(check.index), hash: check.hash }
}

fn read(greeting: v1::HandshakeResponse) -> Option<Greeting> {
    let report = Report {
        public: Address::parse(&greeting.public_address).ok(),
        is_short_of_room: greeting.low_disk_space,
        store_fault: Some(greeting.store_error).filter(|why| !why.is_empty()),
        clock: (greeting.clock_micros != 0).then_some(WallTime(greeting.clock_micros)),
        level: greeting.rule_level,
        checks: greeting.state_checksums.into_iter().map(check).collect(),
    };
    let number = |bytes: &[u8]| <[u8; 16]>::try_from(bytes).ok().map(u128::from_be_bytes);
    let cluster = match greeting.cluster_id.is_empty() {
        true => None,
        false => Some(ClusterId(number(&greeting.cluster_id)?)),
    };
    let members = greeting.members.into_iter();
    let members =
        members.map(|it| (ReplicaId(it.replica_id), Address::parse(&it.address).ok())).collect();
    let (process, replica) = (number(&greeting.instance_id)?, ReplicaId(greeting.replica_id));
    Some(Greeting { process, replica, cluster, members, report })
}

fn why_silent(error: &Error) -> String {
    match error.code {
        Code::Forbidden => format!(
            "{}; all coordinators of a cluster have the same authority: copy authority.pem and \
             authority.key from there into --data, and start this one again",
            error.message
        ),
        _ => error.message.clone(),
    }
}
