//! A running coordinator: the driver of one log, and the archiver of its ended runs.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::Receiver;
use dagmar_common::large;
use dagmar_common::time::Span;
use dagmar_coordinator_core::command::WorkerHello;
use dagmar_member::{Member, MemberConfig, SnapshotPolicy};
use dagmar_replica::{ELECTION_TIMEOUT, ReplicaConfig};

use crate::ClusterBackend;
use crate::background::archiver::Archiver;
use crate::background::evaluator::Evaluator;
use crate::background::mirror::Mirror;
use crate::background::run_sinks::RunSinks;
use crate::live_runs::LiveRuns;
use crate::raft::disk::Disk;
use crate::raft::driver::{Driver, DriverError, Parts, SnapshotWriter};
use crate::raft::handle::{DriverInput, Handle};
use crate::raft::opening::OpenLog;
use crate::raft::peers::{JoiningMember, Network, Peers, Roster};
use crate::raft::worker_links::Links;
use dagmar_daemon::clock;
use dagmar_runs::History;
use dagmar_runs::logs::Logs;

/// The longest wait for a driver that has closed its channel to report the reason.
const REASON_WITHIN: Duration = Duration::from_secs(1);
const BETWEEN_LOOKS: Duration = Duration::from_millis(5);

/// The source of a coordinator's log.
pub enum Begin {
    Log(Box<OpenLog>),
    /// A new member, which waits for a cluster before it opens a log.
    Settle(JoiningMember),
}

pub struct CoordinatorConfig {
    pub begin: Begin,
    /// The other coordinators, with the directory of the log; None if this one is alone.
    pub peers: Option<(Arc<Roster>, Arc<Network>, PathBuf)>,
    /// The election timeout; `None` means the default.
    pub elect_after: Option<Span>,
    /// The worker in this process, if any.
    pub local_worker: Option<WorkerHello>,
    /// How long a worker may be unreachable before its leases end; `None` means the default.
    pub lost_after: Option<Span>,
    /// Where ended runs are archived; None if the owner of the coordinator does that.
    pub history: Option<History>,
    /// Shares the archives with other coordinators.
    pub mirror: Option<Arc<Mirror>>,
    /// Delivers notifications and ended runs.
    pub run_sinks: RunSinks,
    /// Reads the texts of large values.
    pub texts: large::Read,
}

/// Set when the driver has ended, to the failure if there was one.
type Ended = OnceLock<Option<String>>;

/// A running coordinator. Dropping it stops it; acknowledged data stays on disk.
pub struct Coordinator {
    handle: Handle,
    ended: Arc<Ended>,
    driver: Option<JoinHandle<()>>,
}

impl Coordinator {
    /// Starts the driver on a thread of its own. `handle` and `inputs` are [`Handle::new`]'s, made
    /// by the caller so that `links` can wake the driver.
    pub fn start<L: Links + Send + 'static>(
        config: CoordinatorConfig,
        (handle, inputs): (Handle, Receiver<DriverInput>),
        links: L,
    ) -> io::Result<Coordinator> {
        let ended: Arc<Ended> = Arc::default();
        let (noted, driver) = (ended.clone(), handle.clone());
        let work = move || {
            let failure = drive(config, driver, inputs, links).err();
            // This thread alone sets the reason, so it cannot be set already.
            let _ = noted.set(failure.map(|error| error.to_string()));
        };
        let driver = std::thread::Builder::new().name("driver".to_owned()).spawn(work)?;
        Ok(Coordinator { handle, ended, driver: Some(driver) })
    }

    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// The runs in the state. `logs` reads their output.
    pub fn live_runs(&self, logs: Arc<dyn Logs>) -> LiveRuns {
        let ended = self.ended.clone();
        // A client notices the closed channel a moment before the driver reports the reason.
        let failure = move || {
            let asked = Instant::now();
            while ended.get().is_none() && asked.elapsed() < REASON_WITHIN {
                std::thread::sleep(BETWEEN_LOOKS);
            }
            ended.get().cloned().flatten()
        };
        LiveRuns::new(self.handle.clone(), logs, failure)
    }

    /// The runs in the state, and those in the archives of `history`.
    pub fn backend(
        &self,
        history: History,
        mirror: Option<Arc<Mirror>>,
        logs: Arc<dyn Logs>,
    ) -> ClusterBackend {
        ClusterBackend::new(self.live_runs(logs.clone()), (history, mirror), logs)
    }

    /// Whether the driver has ended, by itself or because it was asked to.
    pub fn has_ended(&self) -> bool {
        self.ended.get().is_some()
    }

    /// The reason why the driver ended by itself, if it did.
    pub fn failure(&self) -> Option<String> {
        self.ended.get().cloned().flatten()
    }

    /// Stops the driver and disk threads, and waits for both.
    pub fn stop(&mut self) {
        self.handle.stop();
        if let Some(driver) = self.driver.take()
            && driver.join().is_err()
        {
            self.ended.get_or_init(|| Some("its driver panicked".to_owned()));
        }
    }
}

impl Drop for Coordinator {
    fn drop(&mut self) {
        self.stop();
    }
}

fn drive<L: Links>(
    config: CoordinatorConfig,
    handle: Handle,
    inputs: Receiver<DriverInput>,
    links: L,
) -> Result<(), DriverError> {
    let CoordinatorConfig {
        begin,
        peers,
        elect_after,
        local_worker,
        lost_after,
        history,
        mirror,
        run_sinks,
        texts,
    } = config;
    let log = match begin {
        Begin::Log(log) => *log,
        Begin::Settle(newcomer) => match newcomer.settle() {
            Ok(Some(log)) => log,
            Ok(None) => return Ok(()),
            Err(error) => return Err(DriverError::Disk(error.to_string())),
        },
    };
    let OpenLog { log, snapshots, owner, recovered, state, begins_with_command } = log;
    let now = clock::now();
    // Hosts that start together must not stand for election together.
    let seed = now.boot.0 ^ owner.replica.0;
    // A local run's log starts with its submission; a daemon does not wait for one.
    let waits_for_first = begins_with_command && local_worker.is_some();
    let config = MemberConfig {
        replica: ReplicaConfig { id: owner.replica, seed, boot_nonce: seed },
        elect_after: elect_after.unwrap_or(ELECTION_TIMEOUT),
        lost_after,
        local_worker,
        snapshots: SnapshotPolicy::default(),
    };
    let member = Member::new(config, recovered, state, now)
        .map_err(|error| DriverError::Disk(error.to_string()))?;
    let disk = Disk::start(log, handle.clone()).map_err(DriverError::Thread)?;
    let decider = Evaluator::new(handle.clone(), texts, run_sinks.clone());
    let archiver =
        history.map(|history| Archiver::start((history, mirror), run_sinks, handle.clone()));
    let archiver = archiver.transpose().map_err(DriverError::Thread)?;
    let peers = peers.map(|(roster, network, log)| {
        roster.belongs_to(owner.cluster);
        Peers::new((roster, network), handle.clone(), log, owner.cluster)
    });
    let quarantine = handle.quarantine().clone();
    let snapshots = SnapshotWriter::new(Box::new(snapshots), handle);
    let parts = Parts {
        member,
        disk,
        snapshots,
        archiver,
        decider,
        quarantine,
        waits_for_first,
        links,
        peers,
    };
    Driver::new(parts, inputs).run()
}

#[cfg(test)]
mod tests;
