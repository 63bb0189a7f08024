//! `dagmar.v1.ClusterService`: cluster status, membership, maintenance and backups.
//!
//! The members here are those of the Raft group, as this coordinator's `Roster` lists them.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dagmar_access::auth::caller::Caller;
use dagmar_api::client::connection::Address;
use dagmar_daemon::{clock, tasks};
use dagmar_proto::convert::timestamp;
use dagmar_proto::transport::{ResponseStream, RpcServer};
use dagmar_proto::v1;
use dagmar_proto::v1::cluster_service_server::ClusterService;
use dagmar_raft::replica::MembershipChange;
use dagmar_raft_io::backup;
use dagmar_raft_io::backup_files::BackupFiles;
use dagmar_raft_io::handle::{DriverHandle, DriverInput};
use dagmar_raft_io::peers::{MemberStatus, PeerAccess, PeerInput, Peers};
use dagmar_run_log::display;
use dagmar_scheduler::query::WorkerCondition;
use dagmar_state_machine::State;
use dagmar_state_machine::command::Command;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::ReplicaId;
use dagmar_types::time::WallTime;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Request;

use crate::grpc::handlers::blocking;
use crate::grpc::streams::{FILE_CHUNK_BYTES, stream_blocking};
use crate::monitoring::Monitor;

/// The longest wait for the next leader.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The most open runs that `GetMaintenance` names.
const LISTED_RUNS_MAX: usize = 1_000;

pub struct ClusterGrpc {
    handle: DriverHandle,
    cluster: String,
    started_at: WallTime,
    /// The coordinators of the cluster; None if this one is alone.
    peers: Option<PeerAccess>,
    monitor: Arc<Monitor>,
    backup_files: BackupFiles,
    /// The data directory, where backups are staged for download.
    data_dir: PathBuf,
    /// Counts requested backups, so that each gets a staging directory of its own.
    backup_count: AtomicU64,
}

impl ClusterGrpc {
    pub(crate) fn server(
        handle: &DriverHandle,
        cluster: &str,
        data_dir: &Path,
        peers: Option<PeerAccess>,
        monitor: Arc<Monitor>,
        backup_files: BackupFiles,
    ) -> RpcServer {
        ClusterService::into_server(ClusterGrpc {
            handle: handle.clone(),
            cluster: cluster.to_owned(),
            started_at: clock::wall(),
            peers,
            monitor,
            backup_files,
            data_dir: data_dir.to_owned(),
            backup_count: AtomicU64::new(0),
        })
    }

    /// The results of the health checks of the other coordinators, as far as they respond.
    async fn health_of_peers(&self) -> Vec<v1::HealthCheck> {
        let Some(PeerAccess { roster, network }) = &self.peers else {
            return Vec::new();
        };
        let mut calls = JoinSet::new();
        for member in roster.members() {
            if member.replica != roster.local_id()
                && member.is_reachable
                && let Some(address) = member.address
            {
                let network = network.clone();
                calls.spawn(async move { network.health_of(&address).await });
            }
        }

        let mut checks = Vec::new();
        for response in calls.join_all().await {
            checks.extend(response.unwrap_or_default());
        }
        checks
    }

    fn member(&self, id: u64) -> Result<MemberStatus, Error> {
        let members = self.peers.iter().flat_map(|peers| peers.roster.members());
        members
            .into_iter()
            .find(|member| member.replica.0 == id)
            .ok_or_else(|| {
                Error::new(Code::NotFound, "coordinator not found")
                    .with_help("dagmar cluster members")
            })
    }

    /// Refuses a removal that would leave the reachable coordinators without a majority.
    fn check_quorum(&self, removed: ReplicaId) -> Result<(), Error> {
        let Some(PeerAccess { roster, .. }) = &self.peers else {
            return Ok(());
        };
        let local_id = roster.local_id();
        let members = roster.members().into_iter();
        let remaining: Vec<MemberStatus> = members
            .filter(|member| member.is_voter && member.replica != removed)
            .collect();
        let reachable = remaining
            .iter()
            .filter(|member| member.is_reachable || member.replica == local_id)
            .count();
        if reachable > remaining.len() / 2 {
            return Ok(());
        }

        let message = format!(
            "removing this coordinator would leave only {reachable} of {} reachable",
            remaining.len()
        );
        Err(Error::new(Code::Busy, message)
            .with_detail("without a majority, the cluster would be unavailable")
            .with_help("start the other coordinators first: dagmar cluster members"))
    }
}

impl ClusterService for ClusterGrpc {
    async fn get_status(
        &self,
        request: Request<v1::GetStatusRequest>,
    ) -> Result<v1::GetStatusResponse, Error> {
        let handle = self.handle.clone();
        let caller = Caller::of(request.extensions());
        let count = move |state: &State| visible_counts(state, &caller);
        let read = tasks::spawn_blocking(move || handle.read(count)).await;
        let Ok(Ok(counts)) = read else {
            return Err(Error::new(Code::Interrupted, "the coordinator has stopped"));
        };

        Ok(v1::GetStatusResponse {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster_id: self.cluster.clone(),
            start_time: Some(timestamp(self.started_at)),
            ..counts
        })
    }

    async fn get_health(
        &self,
        request: Request<v1::GetHealthRequest>,
    ) -> Result<v1::GetHealthResponse, Error> {
        let coordinator = self
            .peers
            .as_ref()
            .map(|PeerAccess { roster, .. }| roster.name_of(roster.local_id()));

        // An error may name the runs and the workers of any namespace. A caller who cannot see all
        // namespaces gets only the check's general description of the problem.
        let sees_details = Caller::of(request.extensions()).sees_every_namespace();
        let mut checks = Vec::new();
        for result in self.monitor.report().0 {
            let error = match result.error {
                Some(error) if !sees_details => Some(Error::new(error.code, result.check.problem)),
                error => error,
            };
            checks.push(v1::HealthCheck {
                name: result.check.name.to_owned(),
                coordinator: coordinator.clone().unwrap_or_default(),
                is_required: result.check.is_required,
                error: error.as_ref().map(v1::Error::from),
            });
        }

        if !request.get_ref().local_only && sees_details {
            checks.extend(self.health_of_peers().await);
        }
        checks.sort_by(|a, b| a.coordinator.cmp(&b.coordinator));
        Ok(v1::GetHealthResponse { checks })
    }

    async fn list_members(
        &self,
        _: Request<v1::ListMembersRequest>,
    ) -> Result<v1::ListMembersResponse, Error> {
        let members = self.peers.iter().flat_map(|peers| peers.roster.members());
        Ok(v1::ListMembersResponse {
            members: members.map(coordinator_summary).collect(),
        })
    }

    async fn set_maintenance(
        &self,
        request: Request<v1::SetMaintenanceRequest>,
    ) -> Result<v1::SetMaintenanceResponse, Error> {
        let command = Command::Maintenance {
            enabled: request.into_inner().enabled,
        };
        let handle = Arc::new(self.handle.clone());
        blocking(&handle, move |handle| handle.propose_durably(&command)).await?;
        Ok(v1::SetMaintenanceResponse {})
    }

    async fn get_maintenance(
        &self,
        _: Request<v1::GetMaintenanceRequest>,
    ) -> Result<v1::GetMaintenanceResponse, Error> {
        let handle = Arc::new(self.handle.clone());
        let status = blocking(&handle, |handle| Ok(handle.read(maintenance_status)?)).await?;
        Ok(status)
    }

    async fn transfer_leadership(
        &self,
        request: Request<v1::TransferLeadershipRequest>,
    ) -> Result<v1::TransferLeadershipResponse, Error> {
        let member = self.member(request.into_inner().replica_id)?;
        let refused = |message: &str| {
            Err(Error::new(Code::Busy, message).with_help("dagmar cluster members"))
        };

        if !member.is_voter || !member.is_reachable {
            return refused("the target coordinator is unreachable or not a voter yet");
        }
        if !member.is_leader {
            // A stopped driver has no leadership to transfer.
            let transfer = DriverInput::Peer(PeerInput::Transfer(member.replica));
            let _ = self.handle.send(transfer);
        }

        let started_at = Instant::now();
        while !self.member(member.replica.0)?.is_leader {
            if started_at.elapsed() > TRANSFER_TIMEOUT {
                return refused("the leadership transfer timed out; the leader is unchanged");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(v1::TransferLeadershipResponse {})
    }

    async fn get_backup(
        &self,
        request: Request<v1::GetBackupRequest>,
    ) -> Result<ResponseStream<v1::GetBackupResponse>, Error> {
        let number = self.backup_count.fetch_add(1, Ordering::Relaxed);
        let handle = self.handle.clone();
        let staging = self.data_dir.join(format!("backup-{number}"));
        let (_, extensions, _) = request.into_parts();
        Ok(stream_blocking(
            extensions,
            backup_chunks(handle, self.backup_files.clone(), staging),
        ))
    }

    async fn remove_coordinator(
        &self,
        request: Request<v1::RemoveCoordinatorRequest>,
    ) -> Result<v1::RemoveCoordinatorResponse, Error> {
        let member = self.member(request.into_inner().replica_id)?;
        self.check_quorum(member.replica)?;
        match Peers::change_membership(&self.handle, MembershipChange::Remove(member.replica)).await
        {
            Some(Ok(())) => Ok(v1::RemoveCoordinatorResponse {}),
            Some(Err(refused)) => {
                let error = Error::new(Code::Busy, refused.to_string());
                Err(error.with_help("dagmar cluster transfer ADDRESS"))
            }
            None => Err(Error::new(Code::Interrupted, "the coordinator has stopped")),
        }
    }
}

fn coordinator_summary(member: MemberStatus) -> v1::Coordinator {
    let text = |address: Option<&Address>| address.map_or_else(String::new, Address::to_string);
    v1::Coordinator {
        replica_id: member.replica.0,
        address: text(
            member
                .report
                .advertised
                .as_ref()
                .or(member.address.as_ref()),
        ),
        peer_address: text(member.address.as_ref()),
        is_leader: member.is_leader,
        is_voter: member.is_voter,
        is_reachable: member.is_reachable,
        store_error: member.report.store_error.unwrap_or_default(),
    }
}

/// Takes a backup when its first chunk is requested, and streams it.
fn backup_chunks(
    handle: DriverHandle,
    files: BackupFiles,
    staging: PathBuf,
) -> impl Iterator<Item = Result<v1::GetBackupResponse, Error>> {
    let mut open = None;
    let mut next = move || -> Result<_, Error> {
        let file = match open.take() {
            Some(file) => file,
            None => open_backup(&handle, &files, &staging)?,
        };
        let mut data = Vec::new();
        let read = (&file).take(FILE_CHUNK_BYTES).read_to_end(&mut data);
        read.map_err(|error| Error::storage("read", &staging, &error))?;
        open = Some(file);
        Ok((!data.is_empty()).then_some(v1::GetBackupResponse { data }))
    };
    std::iter::from_fn(move || next().transpose())
}

/// Writes a backup to an unlinked file, which disappears however its stream ends.
fn open_backup(handle: &DriverHandle, files: &BackupFiles, staging: &Path) -> Result<File, Error> {
    let frozen = handle.freeze()?;
    files.register(&frozen.templates());
    let opened = backup::write_backup(frozen, staging)
        .and_then(|path| File::open(&path).map_err(|error| Error::storage("read", &path, &error)));
    // A leftover file only wastes space.
    let _ = fs::remove_dir_all(staging);
    opened
}

/// A run that has ended stays open until it is archived, because only then does the store have it.
fn maintenance_status(state: &State) -> v1::GetMaintenanceResponse {
    let open_runs = state.runs().take(LISTED_RUNS_MAX).map(|run| v1::OpenRun {
        namespace: run.namespace().to_string(),
        run_id: run.run_id().to_string(),
        state: display::run_state(run.run_state()).to_owned(),
    });
    v1::GetMaintenanceResponse {
        enabled: state.is_in_maintenance(),
        open_run_count: state.unarchived_run_count(),
        open_runs: open_runs.collect(),
    }
}

/// Counts only the runs and the workers of the caller's namespaces.
fn visible_counts(state: &State, caller: &Caller) -> v1::GetStatusResponse {
    let visible: Vec<_> = state
        .namespaces()
        .names()
        .filter(|namespace| caller.reaches(namespace))
        .collect();
    let live_run_counts = visible
        .iter()
        .map(|namespace| state.within(namespace).live_run_count());
    let workers = state.worker_counts(|served| visible.iter().any(|name| served.contains(name)));
    let ready = workers.of(&[WorkerCondition::Connected, WorkerCondition::Unhealthy]);
    let disconnected = workers.of(&[WorkerCondition::Disconnected, WorkerCondition::Departed]);
    v1::GetStatusResponse {
        log_index: state.last_applied().0,
        live_run_count: live_run_counts.sum(),
        is_in_maintenance: state.is_in_maintenance(),
        ready_worker_count: ready.workers,
        disconnected_worker_count: disconnected.workers,
        lease_count: workers.all().leases,
        ..v1::GetStatusResponse::default()
    }
}
