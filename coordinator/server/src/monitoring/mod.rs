//! The health checks and the metrics of a coordinator daemon.
//!
//! A thread runs the checks periodically, and the health endpoints serve its last results. So a
//! probe never waits for the driver or the store. Gauges are computed at each scrape.

mod checks;
mod deployed_code;
mod gauges;
mod workers;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::Router;
use crossbeam_channel::{Receiver, bounded};
use dagmar_daemon::budgets::connection_limits::ConnectionLimiter;
use dagmar_daemon::budgets::free_space;
use dagmar_daemon::monitoring::{DaemonKind, Health, HealthReport, Recorder};
use dagmar_daemon::{clock, spawn_thread, tasks};
use dagmar_history::cluster::history::ClusterHistory;
use dagmar_raft_io::handle::{Consistency, DriverInput, StateRead};
use dagmar_raft_io::peers::LeaderLocation;
use dagmar_raft_io::quarantine::Quarantine;
use dagmar_scheduler::query::{ArchiveBacklog, ConditionChange, WorkerCondition};
use dagmar_state_machine::State;
use dagmar_storage::SharedStore;
use dagmar_types::error::Error;

use self::checks::Observation;
use self::deployed_code::DeployedCode;
use self::workers::{WorkerChanges, WorkerStatus};
use crate::namespaces::{ClusterResources, NamespaceRegistry};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// While the coordinator has no leader, so that it is ready as soon as it has one.
const LEADERLESS_CHECK_INTERVAL: Duration = Duration::from_millis(200);
const STORE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A driver that takes longer to serve a read is not ready.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Monitor {
    namespaces: Arc<NamespaceRegistry>,
    connections: ConnectionLimiter,
    health: Arc<Health>,
    deployed_code_error: Mutex<Option<Error>>,
    recorder: Recorder,
}

/// What the checks need from the replicated state.
#[derive(Clone, Debug, Default)]
struct ClusterFacts {
    backlog: ArchiveBacklog,
    /// The number of workers that are lost or unhealthy, and some of them.
    failed_worker_count: u32,
    failed_workers: Vec<WorkerStatus>,
    worker_changes: WorkerChanges,
}

impl ClusterFacts {
    fn read(state: &State, quarantine: &Quarantine, worker_changes: WorkerChanges) -> Self {
        let failed = [WorkerCondition::Unhealthy, WorkerCondition::Lost];
        ClusterFacts {
            backlog: state.archive_backlog(quarantine.runs(state)),
            failed_worker_count: state.worker_counts(|_| true).of(&failed).workers,
            failed_workers: WorkerStatus::sample(state, &failed, checks::LISTED_WORKERS_MAX),
            worker_changes,
        }
    }
}

impl Monitor {
    /// Checks the daemon's health for as long as the process lives.
    pub fn start(
        namespaces: Arc<NamespaceRegistry>,
        connections: ConnectionLimiter,
        recorder: Recorder,
    ) -> Result<Arc<Monitor>, Error> {
        SharedStore::register_metrics();
        let health = Arc::new(Health::new(DaemonKind::Coordinator, clock::boot()));
        let monitor = Arc::new(Monitor {
            namespaces,
            connections,
            health,
            recorder,
            deployed_code_error: Mutex::default(),
        });
        let resources = monitor.resources();
        if let Some(backups) = &resources.backups {
            tasks::spawn_on(
                &resources.runtime,
                monitor.clone().check_store(backups.store.clone()),
            );
        }

        let checker = monitor.clone();
        spawn_thread("health", move || checker.run_checks())?;
        let checker = monitor.clone();
        spawn_thread("deployed-code", move || checker.check_deployed_code())?;
        Ok(monitor)
    }

    pub fn routes(self: &Arc<Self>) -> Router {
        let monitor = self.clone();
        let health = self.health.clone();
        dagmar_daemon::monitoring::routes(health, self.recorder.clone(), move |out| {
            monitor.collect(out)
        })
    }

    pub fn report(&self) -> HealthReport {
        self.health.report(clock::boot())
    }

    fn resources(&self) -> &ClusterResources {
        &self.namespaces.resources
    }

    fn run_checks(&self) {
        let mut pending_read = None;
        let mut last_logged = None;
        loop {
            let cluster = self.read_cluster(&mut pending_read, last_logged);
            let observation = self.observe(cluster);
            self.health.update(clock::boot(), observation.check());
            if let Some(cluster) = &observation.cluster {
                cluster.worker_changes.log();
                last_logged = cluster.worker_changes.last;
            }

            self.recorder.run_upkeep();
            let has_leader = observation.cluster.is_some();
            std::thread::sleep(if has_leader {
                CHECK_INTERVAL
            } else {
                LEADERLESS_CHECK_INTERVAL
            });
        }
    }

    /// The read is linearizable, so a result proves that this coordinator has caught up with a
    /// leader that has a quorum.
    ///
    /// Without such a leader, the read waits in the driver. `pending` keeps its receiver for the next
    /// call, so that reads do not pile up there.
    fn read_cluster(
        &self,
        pending: &mut Option<Receiver<ClusterFacts>>,
        last_logged: Option<ConditionChange>,
    ) -> Option<ClusterFacts> {
        if self.leader() == LeaderLocation::Unknown {
            // Discard a response that arrived after its timeout. It proves nothing about the next
            // leader.
            let is_answered = pending
                .as_ref()
                .is_some_and(|response| !response.is_empty());
            if is_answered {
                *pending = None;
            }
            return None;
        }

        let driver = self.namespaces.driver();
        let response = pending.get_or_insert_with(|| {
            let (sender, response) = bounded(1);
            let quarantine = driver.quarantine().clone();
            let is_leader = self.leader() == LeaderLocation::Local;
            let read: StateRead = Box::new(move |state, _| {
                let changes = WorkerChanges::read(state, last_logged, is_leader);
                let _ = sender.send(ClusterFacts::read(state, &quarantine, changes));
            });
            // If the driver has stopped, the process is about to exit.
            let _ = driver.send(DriverInput::Read(read, Consistency::Linearizable));
            response
        });
        let facts = response.recv_timeout(READ_TIMEOUT).ok()?;
        *pending = None;
        Some(facts)
    }

    fn observe(&self, cluster: Option<ClusterFacts>) -> Observation {
        let ClusterResources {
            data_dir,
            roster,
            backups,
            ..
        } = self.resources();
        Observation {
            now: clock::wall(),
            is_leader: self.leader() == LeaderLocation::Local,
            cluster,
            connections_error: self.connections.health_error(),
            disk_error: free_space::check(data_dir).err(),
            store_probe: backups.as_ref().map(|_| self.store_probe().clone()),
            output_error: self.namespaces.output_tail().store_error(),
            history_error: self.history_error(ClusterHistory::health_error),
            deployed_code_error: self.deployed_code_error().clone(),
            backup_age: backups.as_ref().and_then(|backups| backups.age()),
            peers: roster.as_deref().map(checks::PeerFacts::of),
        }
    }

    /// The first error among the histories of all namespaces.
    fn history_error(&self, check: fn(&ClusterHistory) -> Option<Error>) -> Option<Error> {
        self.namespaces
            .opened()
            .into_iter()
            .find_map(|(namespace, services)| {
                let error = check(&services.history)?;
                Some(if namespace.is_default() {
                    error
                } else {
                    error.at(format!("namespace {namespace}"))
                })
            })
    }

    /// Runs on a thread of its own, because it waits for the store. Ends with the driver.
    fn check_deployed_code(&self) {
        let mut code = DeployedCode::default();
        loop {
            if self.leader() == LeaderLocation::Local {
                if code.update(&self.namespaces).is_err() {
                    return;
                }
                *self.deployed_code_error() = code.error();
            }
            std::thread::sleep(CHECK_INTERVAL);
        }
    }

    fn deployed_code_error(&self) -> MutexGuard<'_, Option<Error>> {
        self.deployed_code_error
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn leader(&self) -> LeaderLocation {
        self.resources()
            .roster
            .as_ref()
            .map_or(LeaderLocation::Local, |roster| roster.leader())
    }

    /// Probes the store periodically. The roster gets the result too, because a leader that cannot
    /// use the store hands the leadership to a peer.
    async fn check_store(self: Arc<Self>, store: SharedStore) {
        loop {
            // Try twice: one failed request is no reason to move the leadership.
            let probe = match store.check().await {
                Ok(()) => Ok(()),
                Err(_) => store.check().await,
            };
            if let Some(roster) = &self.resources().roster {
                // A coordinator that is rebuilding its index should not lead either.
                let obstacle = probe
                    .clone()
                    .err()
                    .or_else(|| self.history_error(ClusterHistory::rebuild_error));
                roster.set_store_error(obstacle.map(|error| error.message));
            }
            *self.store_probe() = probe;
            tokio::time::sleep(STORE_CHECK_INTERVAL).await;
        }
    }

    fn store_probe(&self) -> parking_lot::MutexGuard<'_, Result<(), Error>> {
        self.namespaces.live().store_probe.lock()
    }
}
