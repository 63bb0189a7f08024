//! Startup and shutdown of a coordinator that has peers.

use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use dagmar_client::connection::Address;
use dagmar_common::error::{Code, Error};
use dagmar_storage::SharedStore;
use tokio::runtime::{self, Runtime};
use tokio::time::Instant;
use tonic::service::Routes;

use super::{CoordinatorAction, CoordinatorArguments, actions, no_thread, open_log};
use crate::Begin;
use crate::auth::authority::Authority;
use crate::background::mirror::Mirror;
use crate::grpc::forward::Forward;
use crate::grpc::peers::PeerGrpc;
use crate::raft::backup::Backups;
use crate::raft::handle::{DriverInput, Handle};
use crate::raft::opening::random;
use crate::raft::peers::{
    JoiningMember, Leader, Network, PeerInput, Roster, identity, keep, member_of, watch_store,
};
use crate::raft::store::LocalStore;
use crate::worker_logs::WorkerLogs;
use dagmar_runs::History;

/// How long a stopping leader waits for its successor.
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
const BETWEEN_LOOKS: Duration = Duration::from_millis(10);

/// The parts of a daemon that deal with its peers.
pub struct Members {
    pub roster: Arc<Roster>,
    network: Arc<Network>,
    log: PathBuf,
    stops: Arc<AtomicBool>,
}

impl Members {
    /// Opens the log, and finds the other coordinators if there are any.
    pub fn begin(
        data: &Path,
        (arguments, store): (&CoordinatorArguments, Option<SharedStore>),
        authority: &Arc<Authority>,
        around: (&Handle, &Runtime),
    ) -> Result<(Option<Members>, Begin), Error> {
        actions::compare(store.as_ref(), data, around.1)?;
        if !arguments.members.is_empty() {
            let (members, begin) = Members::open(data, (arguments, store), authority, around)?;
            return Ok((Some(members), begin));
        }
        actions::protect_backups(store.as_ref(), data, around.1)?;
        let log = open_log(data)?;
        let members = log.recovered.base.membership.voters.len();
        if members > 1 {
            let message = format!("this log belongs to a cluster of {members} coordinators");
            return Err(Error::new(Code::Usage, message)
                .at(data.display().to_string())
                .with_help("--members HOST:PORT,HOST:PORT,…    with all of them"));
        }
        Ok((None, Begin::Log(Box::new(log))))
    }

    /// Opens a member's log, or prepares to find a cluster for it.
    fn open(
        data: &Path,
        (arguments, store): (&CoordinatorArguments, Option<SharedStore>),
        authority: &Arc<Authority>,
        (driver, runtime): (&Handle, &Runtime),
    ) -> Result<(Members, Begin), Error> {
        let log = data.join("log");
        let unknown = |error: String| Error::new(Code::Internal, error);
        let process = random().map_err(|error| unknown(error.to_string()))?;
        let network = Arc::new(Network::new(authority.clone(), runtime.handle().clone()));
        let stops = Arc::new(AtomicBool::new(false));
        let CoordinatorArguments { members: places, level, .. } = arguments;
        let roster = |own| Arc::new(Roster::new(process, own, *level, places.clone()));
        let (roster, begin) = if LocalStore::never_began(&log) {
            let storage = identity(&log)?;
            let roster = roster(member_of(storage));
            let newcomer = JoiningMember {
                log: log.clone(),
                storage,
                places: places.clone(),
                roster: roster.clone(),
                network: network.clone(),
                store,
                stops: stops.clone(),
            };
            (roster, Begin::Settle(newcomer))
        } else {
            let log = open_log(data)?;
            let roster = roster(log.owner.replica);
            roster.belongs_to(log.owner.cluster);
            (roster, Begin::Log(Box::new(log)))
        };
        runtime.spawn(network.clone().greet_all(roster.clone()));
        runtime.spawn(keep(roster.clone(), driver.clone(), log.clone()));
        Ok((Members { roster, network, log, stops }, begin))
    }

    /// The parts that the driver needs.
    pub fn parts(&self) -> (Arc<Roster>, Arc<Network>, PathBuf) {
        (self.roster.clone(), self.network.clone(), self.log.clone())
    }

    /// Adds the methods for other members, and forwards calls that are for the leader.
    pub fn join(&self, routes: Routes, driver: &Handle, public: Option<&Address>) -> Router {
        let (roster, log) = (self.roster.clone(), self.log.clone());
        let door = PeerGrpc::server(roster, driver.clone(), log, public.cloned());
        let routes = routes.add_service(door).into_axum_router();
        Forward { roster: self.roster.clone(), network: self.network.clone() }.before(routes)
    }

    /// Cancels an empty coordinator's search for its cluster.
    pub fn stop(&self) {
        self.stops.store(true, Ordering::Relaxed);
    }

    /// Transfers leadership to another member, so that the cluster need not wait for a timeout.
    pub async fn hand_over(&self, driver: &Handle) {
        let began = Instant::now();
        let others = || self.roster.members().into_iter().filter(|it| !it.is_leader);
        let next = others().find(|it| it.is_voter && it.is_reachable);
        let Some(next) = next.filter(|_| self.roster.leader() == Leader::Local) else { return };
        tracing::info!(to = next.address.map(tracing::field::display), "hands the leadership over");
        // A stopped driver has no leadership to transfer.
        let _ = driver.send(DriverInput::Peer(PeerInput::Transfer(next.replica)));
        while self.roster.leader() == Leader::Local && began.elapsed() < LEADERSHIP_TRANSFER_TIMEOUT
        {
            tokio::time::sleep(BETWEEN_LOOKS).await;
        }
    }
}

/// Copies the archives of ended runs to the store, and stores backups while this coordinator leads.
/// One without a roster is alone, and always leads.
pub fn share(
    store: &SharedStore,
    history: &History,
    output: &Arc<WorkerLogs>,
    driver: &Handle,
    (runtime, roster): (runtime::Handle, Option<Arc<Roster>>),
) -> Result<(Arc<Mirror>, Arc<Backups>), Error> {
    if let Some(roster) = &roster {
        runtime.spawn(watch_store(store.clone(), roster.clone()));
    }
    let (around, quarantine) = ((runtime.clone(), roster.clone()), driver.quarantine().clone());
    let backups = Arc::new(Backups {
        store: store.clone(),
        driver: driver.clone(),
        runtime,
        scratch: history.directory().join("backup").into(),
        leads: Box::new(move || roster.as_ref().is_none_or(|it| it.leader() == Leader::Local)),
    });
    let mirror = backups.clone().start().and_then(|()| {
        Mirror::start(store.clone(), history.clone(), output.clone(), around, quarantine)
    });
    Ok((mirror.map_err(|error| no_thread(&error))?, backups))
}

/// Builds the member list for `coordinator join`. The new member is last, so it never bootstraps a
/// cluster.
pub fn with_list(arguments: &CoordinatorArguments) -> Result<CoordinatorArguments, Error> {
    let mut listed = arguments.clone();
    if let Some(CoordinatorAction::Join { through, own }) = &arguments.action {
        let own = own.clone().map_or_else(|| seen_from(through, arguments.listen), Ok)?;
        if own == *through {
            return Err(Error::new(Code::Usage, format!("{own} is this coordinator itself"))
                .with_help("coordinator join ADDRESS    with that of another one"));
        }
        listed.members.extend([through.clone(), own]);
    }
    Ok(listed)
}

/// The address at which another coordinator reaches this one.
fn seen_from(other: &Address, listen: SocketAddr) -> Result<Address, Error> {
    // Connecting a UDP socket sends nothing; it only makes the kernel choose a source address.
    let socket = UdpSocket::bind((listen.ip(), 0));
    let own = socket.and_then(|it| it.connect(other.to_string()).and_then(|()| it.local_addr()));
    let own = own.map_err(|error| {
        Error::new(Code::Unreachable, format!("there is no way from {listen} to {other}"))
            .with_detail(error.to_string())
            .with_help(format!("--listen 0.0.0.0:{}    serves other machines, too", listen.port()))
    })?;
    Address::parse(&SocketAddr::new(own.ip().to_canonical(), listen.port()).to_string())
}

/// Checks that a member has what all coordinators of a cluster must share.
pub fn check(arguments: &CoordinatorArguments) -> Result<(), Error> {
    if arguments.members.is_empty() {
        return Ok(());
    }
    let data = arguments.data.display();
    if !Authority::is_in(&arguments.data) {
        return Err(Error::new(Code::Usage, format!("there is no authority in {data}"))
            .with_detail("the coordinators of one cluster have the same one")
            .with_help(format!("copy authority.pem and authority.key of another one into {data}"))
            .with_help("coordinator init --data DIR    only if the cluster is new, on one host"));
    }
    match arguments.store.as_deref() {
        None | Some("memory:") => {
            Err(Error::new(Code::Usage, "several coordinators need a store that all can reach")
                .with_detail("each of them may have to serve the files of projects and steps")
                .with_help("--store s3://BUCKET/PREFIX    or file:///DIRECTORY on a shared mount"))
        }
        Some(_) => Ok(()),
    }
}
