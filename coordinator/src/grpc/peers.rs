//! `dagmar.v1.PeerService`: passes messages from other coordinators to the driver.

use std::path::PathBuf;
use std::sync::Arc;

use dagmar_client::connection::Address;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::ReplicaId;
use dagmar_member::Check;
use dagmar_proto::convert::to_status;
use dagmar_proto::v1;
use dagmar_proto::v1::peer_service_server::{PeerService, PeerServiceServer};
use dagmar_replica::{ChangeError, MembershipChange};
use tokio::runtime::Handle as Runtime;
use tokio::sync::{Mutex, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::free_space;
use crate::raft::handle::{DriverInput, Handle};
use crate::raft::peers::{Greeting, PeerInput, Peers, Roster, cluster_of, receive};
use dagmar_daemon::clock;

/// Responses to the sender of a snapshot: which chunks exist, and that it is durable.
const ANSWERS_MAX: usize = 2;
/// Fits a Raft message or a snapshot chunk.
const REQUEST_BYTES_MAX: usize = 16 << 20;

pub struct PeerGrpc {
    roster: Arc<Roster>,
    driver: Handle,
    /// The directory of the log.
    log: PathBuf,
    /// Where clients and workers reach this coordinator, if others use another address.
    public: Option<Address>,
    /// Held while a snapshot is received, so that there is one at a time.
    receives: Arc<Mutex<()>>,
}

impl PeerGrpc {
    pub fn server(
        roster: Arc<Roster>,
        driver: Handle,
        log: PathBuf,
        public: Option<Address>,
    ) -> PeerServiceServer<PeerGrpc> {
        let door = PeerGrpc { roster, driver, log, public, receives: Arc::default() };
        PeerServiceServer::new(door).max_decoding_message_size(REQUEST_BYTES_MAX)
    }

    /// Refuses what is meant for another member, such as the one that had this address before.
    fn check(&self, head: Option<&v1::StreamHeader>) -> Result<ReplicaId, Status> {
        let cluster = self.roster.cluster();
        match head {
            Some(head) if head.to == self.roster.own().0 && cluster == cluster_of(head) => {
                Ok(ReplicaId(head.from))
            }
            _ => Err(to_status(&Error::new(Code::NotFound, "another member serves here now"))),
        }
    }
}

#[tonic::async_trait]
impl PeerService for PeerGrpc {
    async fn handshake(
        &self,
        request: Request<v1::HandshakeRequest>,
    ) -> Result<Response<v1::HandshakeResponse>, Status> {
        let caller = request.into_inner().caller.unwrap_or_default();
        if let Ok(address) = Address::parse(&caller.address) {
            self.roster.learn(ReplicaId(caller.replica_id), address);
        }
        let Greeting { process, replica, cluster, members, report } = self.roster.greeting();
        let check = |check: Check| v1::StateChecksum { index: check.index.0, hash: check.hash };
        let text = |address: Option<&Address>| address.map_or_else(String::new, Address::to_string);
        let member = |(replica, address): (ReplicaId, Option<Address>)| v1::PeerAddress {
            replica_id: replica.0,
            address: text(address.as_ref()),
        };
        Ok(Response::new(v1::HandshakeResponse {
            instance_id: process.to_be_bytes().to_vec(),
            replica_id: replica.0,
            cluster_id: cluster.map_or_else(Vec::new, |cluster| cluster.0.to_be_bytes().to_vec()),
            members: members.into_iter().map(member).collect(),
            low_disk_space: free_space::is_short(&self.log),
            public_address: text(self.public.as_ref()),
            rule_level: report.level,
            store_error: report.store_fault.unwrap_or_default(),
            clock_micros: clock::wall().0,
            state_checksums: report.checks.into_iter().map(check).collect(),
        }))
    }

    async fn add_learner(
        &self,
        request: Request<v1::AddLearnerRequest>,
    ) -> Result<Response<v1::AddLearnerResponse>, Status> {
        let change = MembershipChange::AddLearner(ReplicaId(request.into_inner().replica_id));
        match Peers::change(&self.driver, change).await {
            Some(Ok(()) | Err(ChangeError::AlreadyMember(_))) => {
                Ok(Response::new(v1::AddLearnerResponse {}))
            }
            Some(Err(refused)) => Err(to_status(&Error::new(Code::Busy, refused.to_string()))),
            None => Err(to_status(&Error::new(Code::Interrupted, "the coordinator stops"))),
        }
    }

    async fn send_raft_messages(
        &self,
        request: Request<Streaming<v1::SendRaftMessagesRequest>>,
    ) -> Result<Response<v1::SendRaftMessagesResponse>, Status> {
        let mut messages = request.into_inner();
        let first = messages.message().await?;
        let from = self.check(first.and_then(|first| first.header).as_ref())?;
        while let Some(message) = messages.message().await? {
            tell(&self.driver, PeerInput::Message(from, message.data))
                .map_err(|error| to_status(&error))?;
        }
        Ok(Response::new(v1::SendRaftMessagesResponse {}))
    }

    type InstallSnapshotStream = ReceiverStream<Result<v1::InstallSnapshotResponse, Status>>;

    async fn install_snapshot(
        &self,
        request: Request<Streaming<v1::InstallSnapshotRequest>>,
    ) -> Result<Response<Self::InstallSnapshotStream>, Status> {
        let mut pieces = request.into_inner();
        let first = pieces.message().await?.unwrap_or_default();
        self.check(first.header.as_ref())?;
        let Ok(only) = self.receives.clone().try_lock_owned() else {
            let error = Error::new(Code::Busy, "another snapshot is on its way");
            return Err(to_status(&error));
        };
        let (answers, responses) = mpsc::channel(ANSWERS_MAX);
        let (log, driver, runtime) = (self.log.clone(), self.driver.clone(), Runtime::current());
        tokio::task::spawn_blocking(move || {
            let _only = only;
            let received = receive(&log, first, pieces, (&runtime, &answers));
            let told = received
                .and_then(|received| tell(&driver, PeerInput::Snapshot(Box::new(received))));
            let answer = told.map(|()| v1::InstallSnapshotResponse::default());
            // The sender may have gone away.
            let _ = answers.blocking_send(answer.map_err(|error| to_status(&error)));
        });
        Ok(Response::new(ReceiverStream::new(responses)))
    }
}

fn tell(driver: &Handle, input: PeerInput) -> Result<(), Error> {
    let told = driver.send(DriverInput::Peer(input));
    told.map_err(|stopped| Error::new(Code::Interrupted, stopped.to_string()))
}
