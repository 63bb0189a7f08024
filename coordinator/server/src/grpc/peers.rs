//! `dagmar.v1.PeerService`: the calls that the coordinators of a cluster make to each other.
//!
//! Raft messages and snapshots are passed to the Raft thread. With periodic handshakes, each
//! coordinator keeps its [`Roster`] of the others up to date.

use std::path::PathBuf;
use std::sync::Arc;

use dagmar_api::client::connection::Address;
use dagmar_daemon::budgets::free_space;
use dagmar_daemon::clock;
use dagmar_proto::convert::to_status;
use dagmar_proto::transport::{ResponseStream, RpcServer, Streaming};
use dagmar_proto::v1;
use dagmar_proto::v1::peer_service_server::PeerService;
use dagmar_raft::member::StateHash;
use dagmar_raft::replica::{MembershipChange, MembershipChangeError};
use dagmar_raft_io::handle::{DriverHandle, DriverInput};
use dagmar_raft_io::peers::{
    FailureCause, PeerHandshake, PeerInput, Peers, Roster, cluster_of, receive,
};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::ReplicaId;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::grpc::memory::PEER_REQUEST_BYTES_MAX;

/// The sender of a snapshot gets two responses. The first lists the chunks that this coordinator
/// already has, and the second confirms that the snapshot is durable.
const RESPONSES_MAX: usize = 2;

pub struct PeerGrpc {
    roster: Arc<Roster>,
    driver: DriverHandle,
    /// The directory of the log.
    log_dir: PathBuf,
    /// Where clients and workers reach this coordinator, if its peers use another address.
    advertised: Option<Address>,
    /// Held while a snapshot is received, so that there is one at a time.
    snapshot_lock: Arc<Mutex<()>>,
}

impl PeerGrpc {
    pub fn server(
        roster: Arc<Roster>,
        driver: DriverHandle,
        log_dir: PathBuf,
        advertised: Option<Address>,
    ) -> RpcServer {
        let service = PeerGrpc {
            roster,
            driver,
            log_dir,
            advertised,
            snapshot_lock: Arc::default(),
        };
        PeerService::into_server(service).max_decoding_message_size(PEER_REQUEST_BYTES_MAX)
    }

    /// Returns the sender of a stream. Refuses a stream that is meant for another coordinator, such
    /// as the one that had this address before.
    fn accept_stream(&self, header: Option<&v1::StreamHeader>) -> Result<ReplicaId, Status> {
        let cluster = self.roster.cluster();
        match header {
            Some(header)
                if header.to == self.roster.local_id().0 && cluster == cluster_of(header) =>
            {
                Ok(ReplicaId(header.from))
            }
            _ => Err(to_status(&Error::new(
                Code::NotFound,
                "this address now belongs to another coordinator",
            ))),
        }
    }
}

impl PeerService for PeerGrpc {
    async fn handshake(
        &self,
        request: Request<v1::HandshakeRequest>,
    ) -> Result<v1::HandshakeResponse, Error> {
        let caller = request.into_inner().caller.unwrap_or_default();
        if let Ok(address) = Address::parse(&caller.address) {
            self.roster
                .set_address(ReplicaId(caller.replica_id), address);
        }

        let PeerHandshake {
            instance_id,
            replica,
            cluster,
            members,
            report,
        } = self.roster.local_handshake();
        let to_checksum = |StateHash { index, hash }| v1::StateChecksum {
            index: index.0,
            hash,
        };
        let text = |address: Option<&Address>| address.map_or_else(String::new, Address::to_string);
        let member = |(replica, address): (ReplicaId, Option<Address>)| v1::PeerAddress {
            replica_id: replica.0,
            address: text(address.as_ref()),
        };
        Ok(v1::HandshakeResponse {
            instance_id: instance_id.to_be_bytes().to_vec(),
            replica_id: replica.0,
            cluster_id: cluster.map_or_else(Vec::new, |cluster| cluster.0.to_be_bytes().to_vec()),
            members: members.into_iter().map(member).collect(),
            low_disk_space: free_space::is_low(&self.log_dir),
            public_address: text(self.advertised.as_ref()),
            rule_level: report.rule_level,
            store_error: report.store_error.unwrap_or_default(),
            clock_micros: clock::wall().0,
            state_checksums: report.checksums.into_iter().map(to_checksum).collect(),
        })
    }

    async fn add_learner(
        &self,
        request: Request<v1::AddLearnerRequest>,
    ) -> Result<v1::AddLearnerResponse, Error> {
        let change = MembershipChange::AddLearner(ReplicaId(request.into_inner().replica_id));
        match Peers::change_membership(&self.driver, change).await {
            // A joining coordinator repeats its request if the response was lost.
            Some(Ok(()) | Err(MembershipChangeError::AlreadyMember(_))) => {
                Ok(v1::AddLearnerResponse {})
            }
            Some(Err(refused)) => Err(Error::new(Code::Busy, refused.to_string())),
            None => Err(Error::new(
                Code::Interrupted,
                "the coordinator is shutting down",
            )),
        }
    }

    async fn report_failure(
        &self,
        request: Request<v1::ReportFailureRequest>,
    ) -> Result<v1::ReportFailureResponse, Error> {
        let request = request.into_inner();
        let replica = ReplicaId(request.replica_id);
        let cause = FailureCause::from_proto(request.cause());
        if let Some(cause) = cause
            && self.roster.record_failure(replica, cause)
        {
            let peer = self.roster.name_of(replica);
            tracing::error!(
                peer,
                cause = cause.label(),
                "a coordinator exits after a fatal error"
            );
        }
        Ok(v1::ReportFailureResponse {})
    }

    async fn send_raft_messages(
        &self,
        request: Request<Streaming<v1::SendRaftMessagesRequest>>,
    ) -> Result<Response<v1::SendRaftMessagesResponse>, Status> {
        let mut messages = request.into_inner();
        let first = messages.message().await?;
        let from = self.accept_stream(first.and_then(|first| first.header).as_ref())?;
        while let Some(message) = messages.message().await? {
            send_to_driver(&self.driver, PeerInput::Message(from, message.data))
                .map_err(|error| to_status(&error))?;
        }
        Ok(Response::new(v1::SendRaftMessagesResponse {}))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<v1::InstallSnapshotRequest>>,
    ) -> Result<Response<ResponseStream<v1::InstallSnapshotResponse>>, Status> {
        let mut chunks = request.into_inner();
        let first = chunks.message().await?.unwrap_or_default();
        self.accept_stream(first.header.as_ref())?;
        let Ok(guard) = self.snapshot_lock.clone().try_lock_owned() else {
            let error = Error::new(Code::Busy, "another snapshot transfer is in progress");
            return Err(to_status(&error));
        };

        let (sender, responses) = mpsc::channel(RESPONSES_MAX);
        let log_dir = self.log_dir.clone();
        let driver = self.driver.clone();
        let runtime = Handle::current();
        tokio::task::spawn_blocking(move || {
            let _guard = guard;
            let response =
                receive(&log_dir, first, chunks, &runtime, &sender).and_then(|received| {
                    send_to_driver(&driver, PeerInput::Snapshot(Box::new(received)))?;
                    Ok(v1::InstallSnapshotResponse::default())
                });
            // The peer may have gone away.
            let _ = sender.blocking_send(response.map_err(|error| to_status(&error)));
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(responses))))
    }
}

fn send_to_driver(driver: &DriverHandle, input: PeerInput) -> Result<(), Error> {
    Ok(driver.send(DriverInput::Peer(input))?)
}
