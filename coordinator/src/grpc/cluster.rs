//! `dagmar.v1.ClusterService`: cluster status, membership and backups.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dagmar_client::connection::{Address, now};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::ReplicaId;
use dagmar_common::record::RunStatus;
use dagmar_common::time::WallTime;
use dagmar_coordinator_core::State;
use dagmar_proto::convert::{timestamp, to_status};
use dagmar_proto::v1;
use dagmar_proto::v1::cluster_service_server::{ClusterService, ClusterServiceServer};
use dagmar_replica::MembershipChange;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::streams::{FILE_PIECE_BYTES, Messages, on_demand};
use crate::raft::backup;
use crate::raft::handle::{DriverInput, Handle};
use crate::raft::peers::{PeerInput, Peers, Roster, Seen};

/// The longest wait for the next leader.
const TRANSFERRED_WITHIN: Duration = Duration::from_secs(3);
const BETWEEN_LOOKS: Duration = Duration::from_millis(10);

pub struct ClusterStatus {
    handle: Handle,
    cluster: String,
    started: WallTime,
    /// The coordinators of the cluster; None if this one is alone.
    roster: Option<Arc<Roster>>,
    /// The data directory, where backups are staged for download.
    data: PathBuf,
    /// Counts requested backups.
    backups: AtomicU64,
}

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
            let error = Error::new(Code::NotFound, "there is no such coordinator");
            to_status(&error.with_help("dagmar cluster members"))
        })
    }

    /// Refuses a removal that would leave the reachable coordinators without a majority.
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
            &Error::new(Code::Busy, message)
                .with_detail("that is no majority, and nothing would go on")
                .with_help("start the others first: dagmar cluster members"),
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
            let error = Error::new(Code::Interrupted, "the coordinator has stopped");
            return Err(to_status(&error));
        };
        Ok(Response::new(v1::GetStatusResponse {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster_id: self.cluster.clone(),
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
            store_error: seen.report.store_fault.unwrap_or_default(),
        });
        Ok(Response::new(v1::ListMembersResponse { members: members.collect() }))
    }

    async fn transfer_leadership(
        &self,
        request: Request<v1::TransferLeadershipRequest>,
    ) -> Result<Response<v1::TransferLeadershipResponse>, Status> {
        let member = self.member(request.into_inner().replica_id)?;
        let refused = |message: &str| {
            Err(to_status(&Error::new(Code::Busy, message).with_help("dagmar cluster members")))
        };
        if !member.is_voter || !member.is_reachable {
            return refused("this coordinator has no vote yet, or cannot be reached");
        }
        if !member.is_leader {
            // A stopped driver has no leadership to transfer.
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

    type GetBackupStream = Messages<v1::GetBackupResponse>;

    async fn get_backup(
        &self,
        request: Request<v1::GetBackupRequest>,
    ) -> Result<Response<Self::GetBackupStream>, Status> {
        let number = self.backups.fetch_add(1, Ordering::Relaxed);
        let (handle, aside) = (self.handle.clone(), self.data.join(format!("backup-{number}")));
        let (_, extensions, _) = request.into_parts();
        Ok(Response::new(on_demand(extensions, backup_pieces(handle, aside))))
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
                let error = Error::new(Code::Busy, refused.to_string());
                Err(to_status(&error.with_help("dagmar cluster transfer ADDRESS")))
            }
            None => Err(to_status(&Error::new(Code::Interrupted, "the coordinator has stopped"))),
        }
    }
}

/// Takes a backup when its first piece is asked for, and reads it piece by piece.
fn backup_pieces(
    handle: Handle,
    aside: PathBuf,
) -> impl Iterator<Item = Result<v1::GetBackupResponse, Error>> {
    let mut open = None;
    let mut next = move || -> Result<_, Error> {
        let file = open.take().map_or_else(|| open_backup(&handle, &aside), Ok)?;
        let mut data = Vec::new();
        let read = (&file).take(FILE_PIECE_BYTES).read_to_end(&mut data);
        read.map_err(|error| Error::storage("read", &aside, &error))?;
        open = Some(file);
        Ok((!data.is_empty()).then_some(v1::GetBackupResponse { data }))
    };
    std::iter::from_fn(move || next().transpose())
}

/// Writes a backup to an unlinked file, which disappears however its stream ends.
fn open_backup(handle: &Handle, aside: &Path) -> Result<File, Error> {
    let opened = backup::take(handle, aside).and_then(|(_, path)| {
        File::open(&path).map_err(|error| Error::storage("read", &path, &error))
    });
    // A leftover file only wastes space.
    let _ = fs::remove_dir_all(aside);
    opened
}

fn status(state: &State) -> v1::GetStatusResponse {
    let runs = state.runs().filter(|run| run.status() == RunStatus::Running);
    let mut status = v1::GetStatusResponse {
        log_index: state.last_applied().0,
        live_run_count: runs.count() as u64,
        ..v1::GetStatusResponse::default()
    };
    for worker in state.workers() {
        status.ready_worker_count += u32::from(worker.ready.is_some());
        status.disconnected_worker_count += u32::from(worker.suspended_since.is_some());
        status.lease_count += u64::from(worker.leases);
    }
    status
}
