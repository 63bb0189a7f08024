//! Startup and shutdown of a coordinator that has peers.
//!
//! The peers are the other coordinators in `--members`. The [`Roster`] holds what this process
//! knows about them, such as who leads, and the [`PeerNetwork`] holds the connections to them.

use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use dagmar_access::auth::authority::CertificateAuthority;
use dagmar_api::client::connection::Address;
use dagmar_daemon::{clock, tasks};
use dagmar_proto::transport::add_servers;
use dagmar_raft_io::backup::Backups;
use dagmar_raft_io::handle::{DriverHandle, DriverInput};
use dagmar_raft_io::open::{OpenError, OpenLog, SINGLE_REPLICA, random_u128};
use dagmar_raft_io::peers::{
    FailureCause, JoiningMember, LeaderLocation, PeerAccess, PeerInput, PeerNetwork, Roster,
    is_leader, maintain_membership, read_storage_id, replica_id_of, storage_id,
};
use dagmar_raft_io::store::LocalLogStore;
use dagmar_runs::engine::background::spawn_error;
use dagmar_runs::engine::{InitialLog, PeerConfig};
use dagmar_storage::SharedStore;
use dagmar_storage::epochs::StoreLease;
use dagmar_types::error::{Code, Error};
use tokio::runtime::Runtime;
use tokio::time::Instant;
use tonic::service::Routes;

use super::{CoordinatorAction, CoordinatorArguments, log_error, open_log, recovery};
use crate::grpc::forward::forward_to_leader;
use crate::grpc::peers::PeerGrpc;

/// How long a stopping leader waits for its successor.
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a starting coordinator waits to learn whether its cluster still owns the store.
const OWNERSHIP_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The parts of a daemon that deal with its peers.
pub struct ClusterMember {
    pub(crate) peers: PeerAccess,
    log_dir: PathBuf,
}

impl ClusterMember {
    /// Opens the log, and starts to contact the other coordinators. A coordinator without
    /// `--members` gets only its log, and no `ClusterMember`.
    pub fn start(
        data_dir: &Path,
        arguments: &CoordinatorArguments,
        store: Option<SharedStore>,
        authority: &Arc<CertificateAuthority>,
        driver: &DriverHandle,
        runtime: &Runtime,
    ) -> Result<(Option<ClusterMember>, InitialLog), Error> {
        if !arguments.members.is_empty() {
            let (member, initial_log) =
                ClusterMember::open(data_dir, arguments, store, authority, driver, runtime)?;
            return Ok((Some(member), initial_log));
        }

        recovery::protect_backups(store.as_ref(), data_dir, runtime)?;
        let log = open_log(data_dir)?;
        let voters = log.recovered.base.membership.voters.len();
        // Without its peers, this coordinator could never win an election.
        if voters > 1 {
            let message = format!("this log belongs to a cluster of {voters} coordinators");
            return Err(Error::new(Code::Usage, message)
                .at(data_dir.display().to_string())
                .with_help(
                    "--members HOST:PORT,HOST:PORT,…    with the addresses of all coordinators",
                ));
        }
        Ok((None, InitialLog::Open(Box::new(log))))
    }

    /// Opens a member's log, or prepares to find a cluster for it.
    fn open(
        data_dir: &Path,
        arguments: &CoordinatorArguments,
        store: Option<SharedStore>,
        authority: &Arc<CertificateAuthority>,
        driver: &DriverHandle,
        runtime: &Runtime,
    ) -> Result<(ClusterMember, InitialLog), Error> {
        let log_dir = data_dir.join("log");
        let instance_id =
            random_u128().map_err(|error| Error::from_cause(Code::Internal, error))?;
        let authority = authority.clone();
        let network = Arc::new(PeerNetwork::new(
            move || authority.peer_certificate(clock::wall()),
            runtime.handle().clone(),
        ));
        let CoordinatorArguments {
            members: addresses,
            level,
            ..
        } = arguments;
        let new_roster =
            |own_id| Arc::new(Roster::new(instance_id, own_id, *level, addresses.clone()));
        // An empty directory may belong to a new cluster, or replace a lost disk in an existing
        // one. Only the peers can tell, so no log is created yet.
        let (roster, initial_log) = if LocalLogStore::is_uninitialized(&log_dir) {
            let storage = storage_id(&log_dir)?;
            let roster = new_roster(replica_id_of(storage));
            let joining = JoiningMember {
                log_dir: log_dir.clone(),
                storage,
                addresses: addresses.clone(),
                roster: roster.clone(),
                network: network.clone(),
                store,
                is_stopping: Arc::default(),
            };
            (roster, InitialLog::Joining(Box::new(joining)))
        } else {
            let log = match OpenLog::open(&log_dir) {
                Ok(log) => log,
                Err(error) => {
                    report_log_failure(&network, addresses, &log_dir, &error);
                    return Err(log_error(data_dir, &error));
                }
            };
            let roster = new_roster(log.owner.replica);
            roster.set_cluster(log.owner.cluster);
            (roster, InitialLog::Open(Box::new(log)))
        };

        tasks::spawn_on(runtime.handle(), network.clone().poll_peers(roster.clone()));
        tasks::spawn_on(
            runtime.handle(),
            maintain_membership(roster.clone(), driver.clone(), log_dir.clone()),
        );
        let peers = PeerAccess { roster, network };
        Ok((ClusterMember { peers, log_dir }, initial_log))
    }

    pub fn peer_config(&self) -> PeerConfig {
        PeerConfig {
            roster: self.peers.roster.clone(),
            network: self.peers.network.clone(),
            log_dir: self.log_dir.clone(),
        }
    }

    /// Adds the methods for other members, and forwards calls that are for the leader.
    pub fn add_routes(
        &self,
        routes: Routes,
        driver: &DriverHandle,
        advertised: Option<&Address>,
    ) -> Router {
        let roster = self.peers.roster.clone();
        let log_dir = self.log_dir.clone();
        let server = PeerGrpc::server(roster, driver.clone(), log_dir, advertised.cloned());
        let routes = add_servers(routes, vec![server]).into_axum_router();
        forward_to_leader(self.peers.clone(), routes)
    }

    /// Transfers leadership to another member, so that the cluster need not wait for a timeout.
    pub async fn transfer_leadership(&self, driver: &DriverHandle) {
        let started_at = Instant::now();
        let successor = self
            .peers
            .roster
            .members()
            .into_iter()
            .find(|member| !member.is_leader && member.is_voter && member.is_reachable);
        let Some(next) = successor else {
            return;
        };
        if self.peers.roster.leader() != LeaderLocation::Local {
            return;
        }

        tracing::info!(
            to = next.address.map(tracing::field::display),
            "transferring leadership"
        );

        // A stopped driver has no leadership to transfer.
        let _ = driver.send(DriverInput::Peer(PeerInput::Transfer(next.replica)));
        while self.peers.roster.leader() == LeaderLocation::Local
            && started_at.elapsed() < LEADERSHIP_TRANSFER_TIMEOUT
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Tells the peers that this coordinator exits because it cannot open its log.
fn report_log_failure(network: &PeerNetwork, peers: &[Address], log_dir: &Path, error: &OpenError) {
    let Some(cause) = FailureCause::of_log(error) else {
        return;
    };
    // The log cannot tell the replica id now, so derive it from the file with the storage id. A
    // coordinator that started alone has no such file.
    let storage = read_storage_id(log_dir).ok().flatten();
    let replica = storage.map_or(SINGLE_REPLICA, replica_id_of);
    network.report_failure(peers, replica, cause);
}

/// Ties the store to the cluster of this coordinator. Fails if another cluster owns it.
pub fn lease_store(
    store: SharedStore,
    initial_log: &InitialLog,
    runtime: &Runtime,
) -> Result<Arc<StoreLease>, Error> {
    let log = match initial_log {
        InitialLog::Open(log) => log,
        InitialLog::Joining(joining) => {
            let roster = joining.roster.clone();
            return Ok(StoreLease::new(store, move || {
                roster.cluster().map(recovery::claim_for)
            }));
        }
    };
    let cluster = log.owner.cluster;
    let lease = StoreLease::new(store, move || Some(recovery::claim_for(cluster)));
    // A new log is not on disk yet. If this start failed after claiming the store, the next start
    // would be another cluster.
    if log.starts_with_command {
        return Ok(lease);
    }

    // A superseded cluster must not hand out steps, but an outage must not prevent a start.
    let check = async { tokio::time::timeout(OWNERSHIP_TIMEOUT, lease.check_for_loss()).await };
    match runtime.block_on(check) {
        Ok(Some(loss)) => Err(loss),
        Ok(None) | Err(_) => Ok(lease),
    }
}

/// Stores backups while this coordinator leads.
/// Without a roster it is the only one, and always leads.
pub fn start_backups(
    lease: &Arc<StoreLease>,
    data_dir: &Path,
    driver: &DriverHandle,
    runtime: &Runtime,
    roster: Option<Arc<Roster>>,
) -> Result<Arc<Backups>, Error> {
    let backups = Arc::new(Backups {
        lease: lease.clone(),
        store: lease.store(),
        driver: driver.clone(),
        runtime: runtime.handle().clone(),
        staging_dir: data_dir.join("backup"),
        last_known: Default::default(),
        is_leader: is_leader(roster),
        covered_until: Default::default(),
    });
    backups
        .clone()
        .start()
        .map_err(|error| spawn_error(&error))?;
    Ok(backups)
}

/// Returns the arguments, with `members` filled in for `coordinator join`. Only the first address
/// of that list may create a new cluster, so the joining coordinator comes last.
pub fn resolve_member_list(
    arguments: &CoordinatorArguments,
) -> Result<CoordinatorArguments, Error> {
    let mut resolved = arguments.clone();
    if let Some(CoordinatorAction::Join {
        through: seed,
        own: local,
    }) = &arguments.action
    {
        let local = match local {
            Some(address) => address.clone(),
            None => local_address_towards(seed, arguments.listen)?,
        };
        if local == *seed {
            return Err(Error::new(
                Code::Usage,
                format!("{local} is this coordinator's own address"),
            )
            .with_help(
                "dagmar coordinator join ADDRESS    with the address of another coordinator",
            ));
        }
        resolved.members.extend([seed.clone(), local]);
    }
    Ok(resolved)
}

/// The address at which another coordinator reaches this one.
fn local_address_towards(peer: &Address, listen: SocketAddr) -> Result<Address, Error> {
    let local = source_address(peer, listen).map_err(|error| {
        Error::new(
            Code::Unreachable,
            format!("no route from {listen} to {peer}"),
        )
        .caused_by(error)
        .with_help(format!(
            "--listen 0.0.0.0:{}    accepts connections from other machines",
            listen.port()
        ))
    })?;
    Address::parse(&SocketAddr::new(local.ip().to_canonical(), listen.port()).to_string())
}

fn source_address(peer: &Address, listen: SocketAddr) -> std::io::Result<SocketAddr> {
    // Connecting a UDP socket sends nothing; it only makes the kernel choose a source address.
    let socket = UdpSocket::bind((listen.ip(), 0))?;
    socket.connect(peer.to_string())?;
    socket.local_addr()
}

/// Checks that a member has what all coordinators of a cluster must share.
pub fn check_arguments(arguments: &CoordinatorArguments) -> Result<(), Error> {
    if arguments.members.is_empty() {
        return Ok(());
    }
    let data_dir = arguments.data.display();
    if !CertificateAuthority::exists_in(&arguments.data) {
        return Err(Error::new(
            Code::Usage,
            format!("no certificate authority found in {data_dir}"),
        )
        .with_detail("all coordinators of a cluster share one certificate authority")
        .with_help(format!(
            "copy authority.pem and authority.key from another coordinator into {data_dir}"
        ))
        .with_help("dagmar coordinator init --data DIR    for a new cluster, on one host only"));
    }

    match arguments.store.as_deref() {
        None | Some("memory:") => Err(Error::new(
            Code::Usage,
            "a cluster with several coordinators needs a shared store",
        )
        .with_detail("every coordinator must be able to serve code snapshots and artifacts")
        .with_help("--store s3://BUCKET/PREFIX    or file:///DIRECTORY on a shared mount")),
        Some(_) => Ok(()),
    }
}
