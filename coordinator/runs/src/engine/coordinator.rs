//! A running coordinator: the driver of one log.
//!
//! One thread drives the Raft replica and the state machine. This file wires it to its disk, peers
//! and workers, and starts and stops it. The daemon and local runs both use it.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use crossbeam_channel::Receiver;
use dagmar_daemon::clock;
use dagmar_history::logs::LogReader;
use dagmar_raft::member::{Member, MemberConfig, SnapshotPolicy};
use dagmar_raft::replica::{ELECTION_TIMEOUT, ReplicaConfig};
use dagmar_raft_io::disk::DiskThread;
use dagmar_raft_io::driver::{Driver, DriverError, DriverParts, SnapshotWriter};
use dagmar_raft_io::handle::{DriverHandle, DriverInput};
use dagmar_raft_io::leader_queues::TaskQueue;
use dagmar_raft_io::open::OpenLog;
use dagmar_raft_io::peers::{JoiningMember, PeerNetwork, Peers, Roster};
use dagmar_raft_io::worker_transport::WorkerTransport;
use dagmar_scheduler::command::WorkerHello;
use dagmar_types::ids::ClusterId;
use dagmar_types::time::Span;

use crate::engine::background::run_sinks::{AlertDispatcher, RunSinks};
use crate::engine::live_runs::LiveRuns;

/// The source of a coordinator's log.
pub enum InitialLog {
    Open(Box<OpenLog>),
    /// A new member, which waits for a cluster before it opens a log.
    Joining(Box<JoiningMember>),
}

impl InitialLog {
    /// Waits for a cluster if necessary; `None` if the process is stopped first.
    fn open(self) -> Result<Option<OpenLog>, DriverError> {
        match self {
            InitialLog::Open(log) => Ok(Some(*log)),
            InitialLog::Joining(joining) => joining
                .wait_for_cluster()
                .map_err(|error| DriverError::Disk(error.to_string())),
        }
    }
}

pub struct CoordinatorConfig {
    pub initial_log: InitialLog,
    /// The other coordinators; None if this one is alone.
    pub peers: Option<PeerConfig>,
    /// The election timeout; `None` means the default.
    pub election_timeout: Option<Span>,
    /// The worker in this process, if any.
    pub local_worker: Option<WorkerHello>,
    /// How long a worker may be unreachable before its leases end; `None` means the default.
    pub lost_after: Option<Span>,
    /// The memory that the runs of one namespace may take, in bytes.
    pub state_limit: u64,
    /// How many bytes of log entries the disk has room for between snapshots; `None` means no limit.
    pub log_bytes_max: Option<u64>,
    pub tasks: Box<dyn TaskQueue>,
    /// Delivers alerts.
    pub run_sinks: RunSinks,
}

/// What the driver needs to replicate its log.
pub struct PeerConfig {
    pub roster: Arc<Roster>,
    pub network: Arc<PeerNetwork>,
    pub log_dir: PathBuf,
}

impl PeerConfig {
    fn connect(self, cluster: ClusterId, driver: DriverHandle) -> Peers {
        self.roster.set_cluster(cluster);
        Peers::new(self.roster, self.network, driver, self.log_dir, cluster)
    }
}

/// A running coordinator. Dropping it stops it; acknowledged data stays on disk.
pub struct Coordinator {
    handle: DriverHandle,
    thread: Option<JoinHandle<()>>,
    /// Ends the wait for a cluster, during which the driver does not listen to `handle`.
    stop_joining: Option<Arc<AtomicBool>>,
}

impl Coordinator {
    /// Starts the driver on a thread of its own. The caller creates `handle` and `inputs` with
    /// [`DriverHandle::new`], because `transport` already needs the handle to wake the driver.
    pub fn start<L: WorkerTransport + Send + 'static>(
        config: CoordinatorConfig,
        handle: DriverHandle,
        inputs: Receiver<DriverInput>,
        transport: L,
    ) -> io::Result<Coordinator> {
        let stop_joining = match &config.initial_log {
            InitialLog::Open(_) => None,
            InitialLog::Joining(joining) => Some(joining.is_stopping.clone()),
        };

        let own_handle = handle.clone();
        let work = move || {
            // Clients notice the end when the driver is dropped, and must find the reason by then.
            let mut driver = build_driver(config, own_handle.clone(), inputs.clone(), transport);
            let failure = match &mut driver {
                Ok(Some(driver)) => driver.run().err().map(|error| error.to_string()),
                Ok(None) => None,
                Err(error) => Some(error.to_string()),
            };
            if let Some(reason) = failure {
                own_handle.record_failure(reason);
            }
        };
        let thread = std::thread::Builder::new()
            .name("driver".to_owned())
            .spawn(work)?;
        Ok(Coordinator {
            handle,
            thread: Some(thread),
            stop_joining,
        })
    }

    pub fn handle(&self) -> &DriverHandle {
        &self.handle
    }

    /// The runs of the default namespace. `logs` reads their output.
    pub fn live_runs(&self, logs: Arc<dyn LogReader>) -> LiveRuns {
        LiveRuns::new(self.handle.clone(), logs)
    }

    /// Whether the driver has ended, by itself or because it was asked to.
    pub fn has_ended(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// The reason why the driver ended by itself, if it did.
    pub fn failure(&self) -> Option<String> {
        self.handle.failure()
    }

    /// Stops the driver and disk threads, and waits for both.
    pub fn stop(&mut self) {
        if let Some(stop_joining) = &self.stop_joining {
            stop_joining.store(true, Ordering::Relaxed);
        }
        self.handle.stop();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            self.handle
                .record_failure("the Raft driver panicked".to_owned());
        }
    }
}

impl Drop for Coordinator {
    fn drop(&mut self) {
        self.stop();
    }
}

fn snapshot_policy(log_bytes_max: Option<u64>) -> SnapshotPolicy {
    match log_bytes_max {
        Some(bytes_max) => SnapshotPolicy::default().limited_to(bytes_max),
        None => SnapshotPolicy::default(),
    }
}

/// Opens the log, and builds the driver. None if the process is stopped first.
fn build_driver<L: WorkerTransport>(
    config: CoordinatorConfig,
    handle: DriverHandle,
    inputs: Receiver<DriverInput>,
    transport: L,
) -> Result<Option<Driver<L>>, DriverError> {
    let Some(opened) = config.initial_log.open()? else {
        return Ok(None);
    };

    let OpenLog {
        log,
        snapshots,
        owner,
        recovered,
        state,
        starts_with_command,
    } = opened;
    let now = clock::now();

    // The seed randomizes election timeouts. It differs by host, so that hosts that start together
    // do not campaign at the same time.
    let seed = now.boot.0 ^ owner.replica.0;
    // A local run's log starts with its submission; a daemon does not wait for one.
    let is_local_run = config.local_worker.is_some();
    let waits_for_first_command = starts_with_command && is_local_run;
    let member_config = MemberConfig {
        replica: ReplicaConfig {
            id: owner.replica,
            seed,
            boot_nonce: seed,
        },
        election_timeout: config.election_timeout.unwrap_or(ELECTION_TIMEOUT),
        lost_after: config.lost_after,
        local_worker: config.local_worker,
        snapshots: snapshot_policy(config.log_bytes_max),
    };
    let mut member = Member::new(member_config, recovered, state, now)
        .map_err(|error| DriverError::Disk(error.to_string()))?;
    let has_notifier = config.run_sinks.destinations().default_notifier().is_some();
    member.set_alerts_operator(has_notifier);
    member.set_state_limit(config.state_limit);

    let disk = DiskThread::start(log, handle.clone()).map_err(DriverError::Thread)?;
    let alerts = Box::new(AlertDispatcher::new(handle.clone(), config.run_sinks));
    let peers = config
        .peers
        .map(|peers| peers.connect(owner.cluster, handle.clone()));
    let quarantine = handle.quarantine().clone();
    let access = handle.access().clone();
    let snapshots = SnapshotWriter::new(Box::new(snapshots), handle);

    let parts = DriverParts {
        member,
        access,
        disk,
        snapshots,
        tasks: config.tasks,
        alerts,
        quarantine,
        waits_for_first_command,
        transport,
        peers,
    };
    Ok(Some(Driver::new(parts, inputs)))
}
