//! `dagmar.v1.ClusterService`: what a cluster has to do, and who its coordinators are.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dagmar_common::ids::ReplicaId;
use dagmar_common::problem::{Code, Problem};
use dagmar_common::record::RunStatus;
use dagmar_common::time::WallTime;
use dagmar_coordinator_core::State;
use dagmar_proto::client::{Address, now};
use dagmar_proto::convert::{timestamp, to_status};
use dagmar_proto::v1;
use dagmar_proto::v1::cluster_service_server::{ClusterService, ClusterServiceServer};
use dagmar_replica::MembershipChange;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::backup;
use crate::handle::{DriverInput, Handle};
use crate::peers::{PeerInput, Peers, Roster, Seen};

/// The longest wait for the next leader.
const TRANSFERRED_WITHIN: Duration = Duration::from_secs(3);
const BETWEEN_LOOKS: Duration = Duration::from_millis(10);
/// Pieces of a backup, and those that wait for the client.
const PIECE_BYTES: u64 = 1 << 20;
const PIECES_AHEAD_MAX: usize = 4;

pub struct ClusterStatus {
    handle: Handle,
    cluster: String,
    started: WallTime,
    /// The coordinators of the cluster; None if this one is alone.
    roster: Option<Arc<Roster>>,
    /// The data directory, for backups on their way to clients.
    data: PathBuf,
    /// Backups that clients have asked for.
    backups: AtomicU64,
}

type Pieces = mpsc::Sender<Result<v1::GetBackupResponse, Status>>;

impl ClusterStatus {
    pub fn server(
        handle: &Handle,
        (cluster, data): (&str, &Path),
        roster: Option<Arc<Roster>>,
    ) -> ClusterServiceServer<ClusterStatus> {
        let (handle, cluster, started) = (handle.clone(), cluster.to_owned(), now());
        let (data, backups) = (data.to_owned(), AtomicU64::new(0));
        let status = ClusterStatus { handle, cluster, started, roster, data, backups };
        ClusterServiceServer::new(status)
    }
}

impl ClusterStatus {
    fn member(&self, id: u64) -> Result<Seen, Status> {
        let members = self.roster.iter().flat_map(|roster| roster.members());
        members.into_iter().find(|member| member.replica.0 == id).ok_or_else(|| {
            let problem = Problem::new(Code::NotFound, "there is no such coordinator");
            to_status(&problem.try_this("dagmar cluster members"))
        })
    }

    /// Refuses a removal after which the coordinators that answer are no majority.
    fn check_majority(&self, leaving: ReplicaId) -> Result<(), Status> {
        let Some(roster) = &self.roster else { return Ok(()) };
        let (own, members) = (roster.own(), roster.members().into_iter());
        let left: Vec<Seen> = members.filter(|it| it.is_voter && it.replica != leaving).collect();
        let there = left.iter().filter(|it| it.is_reachable || it.replica == own).count();
        if there > left.len() / 2 {
            return Ok(());
        }
        let message = format!("without it, {there} of {} coordinators would be left", left.len());
        Err(to_status(
            &Problem::new(Code::Busy, message)
                .because("that is no majority, and nothing would go on")
                .try_this("start the others first: dagmar cluster members"),
        ))
    }
}

#[tonic::async_trait]
impl ClusterService for ClusterStatus {
    async fn get_status(
        &self,
        _: Request<v1::GetStatusRequest>,
    ) -> Result<Response<v1::GetStatusResponse>, Status> {
        let handle = self.handle.clone();
        let look = tokio::task::spawn_blocking(move || handle.read(status)).await;
        let Ok(Ok(status)) = look else {
            let problem = Problem::new(Code::Interrupted, "the coordinator has stopped");
            return Err(to_status(&problem));
        };
        Ok(Response::new(v1::GetStatusResponse {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster: self.cluster.clone(),
            start_time: Some(timestamp(self.started)),
            ..status
        }))
    }

    async fn list_members(
        &self,
        _: Request<v1::ListMembersRequest>,
    ) -> Result<Response<v1::ListMembersResponse>, Status> {
        let members = self.roster.iter().flat_map(|roster| roster.members());
        let text = |address: Option<&Address>| address.map_or_else(String::new, Address::to_string);
        let members = members.map(|seen| v1::Coordinator {
            replica_id: seen.replica.0,
            address: text(seen.report.public.as_ref().or(seen.address.as_ref())),
            peer_address: text(seen.address.as_ref()),
            is_leader: seen.is_leader,
            is_voter: seen.is_voter,
            is_reachable: seen.is_reachable,
            store_fault: seen.report.store_fault.unwrap_or_default(),
        });
        Ok(Response::new(v1::ListMembersResponse { members: members.collect() }))
    }

    async fn transfer_leadership(
        &self,
        request: Request<v1::TransferLeadershipRequest>,
    ) -> Result<Response<v1::TransferLeadershipResponse>, Status> {
        let member = self.member(request.into_inner().replica_id)?;
        let refused = |message: &str| {
            Err(to_status(&Problem::new(Code::Busy, message).try_this("dagmar cluster members")))
        };
        if !member.is_voter || !member.is_reachable {
            return refused("this coordinator has no vote yet, or cannot be reached");
        }
        if !member.is_leader {
            // A driver that has stopped leads nobody.
            let transfer = DriverInput::Peer(PeerInput::Transfer(member.replica));
            let _ = self.handle.send(transfer);
        }
        let begun = Instant::now();
        while !self.member(member.replica.0)?.is_leader {
            if begun.elapsed() > TRANSFERRED_WITHIN {
                return refused("it did not take over; the leadership stays where it was");
            }
            tokio::time::sleep(BETWEEN_LOOKS).await;
        }
        Ok(Response::new(v1::TransferLeadershipResponse {}))
    }

    type GetBackupStream = ReceiverStream<Result<v1::GetBackupResponse, Status>>;

    async fn get_backup(
        &self,
        _: Request<v1::GetBackupRequest>,
    ) -> Result<Response<Self::GetBackupStream>, Status> {
        let (sender, pieces) = mpsc::channel(PIECES_AHEAD_MAX);
        let number = self.backups.fetch_add(1, Ordering::Relaxed);
        let (handle, aside) = (self.handle.clone(), self.data.join(format!("backup-{number}")));
        tokio::task::spawn_blocking(move || {
            let sent = send_backup(&handle, &aside, &sender);
            // A file that stays only takes room.
            let _ = fs::remove_dir_all(&aside);
            if let Err(problem) = sent {
                // The client may have gone away.
                let _ = sender.blocking_send(Err(to_status(&problem)));
            }
        });
        Ok(Response::new(ReceiverStream::new(pieces)))
    }

    async fn remove_coordinator(
        &self,
        request: Request<v1::RemoveCoordinatorRequest>,
    ) -> Result<Response<v1::RemoveCoordinatorResponse>, Status> {
        let member = self.member(request.into_inner().replica_id)?;
        self.check_majority(member.replica)?;
        match Peers::change(&self.handle, MembershipChange::Remove(member.replica)).await {
            Some(Ok(())) => Ok(Response::new(v1::RemoveCoordinatorResponse {})),
            Some(Err(refused)) => {
                let problem = Problem::new(Code::Busy, refused.to_string());
                Err(to_status(&problem.try_this("dagmar cluster transfer ADDRESS")))
            }
            None => Err(to_status(&Problem::new(Code::Interrupted, "the coordinator has stopped"))),
        }
    }
}

/// Sends the file of a backup in pieces, until all is sent or the client has gone.
fn send_backup(handle: &Handle, aside: &Path, pieces: &Pieces) -> Result<(), Problem> {
    let (_, path) = backup::take(handle, aside)?;
    let unread = |error| Problem::storage("read", &path, &error);
    let mut file = File::open(&path).map_err(unread)?;
    loop {
        let mut data = Vec::new();
        let read = file.by_ref().take(PIECE_BYTES).read_to_end(&mut data).map_err(unread)?;
        if read == 0 || pieces.blocking_send(Ok(v1::GetBackupResponse { data })).is_err() {
            return Ok(());
        }
    }
}

fn status(state: &State) -> v1::GetStatusResponse {
    let runs = state.runs().filter(|run| run.status() == RunStatus::Running);
    let mut status = v1::GetStatusResponse {
        log_index: state.last_applied().0,
        live_runs: runs.count() as u64,
        ..v1::GetStatusResponse::default()
    };
    for worker in state.workers() {
        status.ready_workers += u32::from(worker.ready.is_some());
        status.away_workers += u32::from(worker.suspended_since.is_some());
        status.leases += u64::from(worker.leases);
    }
    status
}
