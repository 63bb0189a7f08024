//! The health checks and the metrics of a worker daemon, and the server for `--metrics-listen`.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use dagmar_daemon::monitoring::{Check, DaemonKind, Gauges, Health, Recorder};
use dagmar_daemon::{clock, spawn_thread, tasks};
use dagmar_environment::task::secret_cache::SECRET_FAILURES;
use dagmar_storage::SharedStore;
use dagmar_types::error::{Code, Error, describe_io_error};
use dagmar_types::lease::{HeldFence, LeaseState};
use metrics::{counter, describe_counter, describe_gauge, gauge};

use crate::executor::disk_use::measure;

const COORDINATOR: Check = Check::required("coordinator", "the worker is not connected");
const DISK: Check = Check::required("disk", "the disk is full or read-only");
const COMMAND: Check = Check::required("command", "the health command fails");
const PROCESSES: Check = Check::required("processes", "the worker cannot start steps");
const UPLOADS: Check = Check::advisory("uploads", "steps wait for the store");

pub const STAGING_FAILURES: &str = "dagmar_worker_staging_failures_total";
pub const SUPERVISOR_CRASHES: &str = "dagmar_worker_supervisor_crashes_total";
const STEPS: &str = "dagmar_worker_steps";

/// What the daemon's loop has found. Each fault is given by its reason.
pub struct Observation {
    pub(crate) is_connected: bool,
    pub(crate) disk_fault: Option<String>,
    pub(crate) command_fault: Option<String>,
    pub(crate) host_fault: Option<String>,
    pub(crate) upload_fault: Option<String>,
    pub(crate) leases: Vec<HeldFence>,
}

pub struct Monitor {
    health: Arc<Health>,
}

impl Monitor {
    /// Without an address, health is only logged.
    pub fn start(address: Option<SocketAddr>, data_dir: &Path) -> Result<Monitor, Error> {
        let health = Arc::new(Health::new(DaemonKind::Worker, clock::boot()));
        if let Some(address) = address {
            serve(address, health.clone(), data_dir)?;
        }
        Ok(Monitor { health })
    }

    pub fn update(&self, observation: Observation) {
        let error = |code, reason: Option<String>| reason.map(|reason| Error::new(code, reason));
        let disconnection = (!observation.is_connected).then(|| COORDINATOR.problem.to_owned());
        let results = vec![
            COORDINATOR.with_error(error(Code::Unreachable, disconnection)),
            DISK.with_error(error(Code::Storage, observation.disk_fault)),
            COMMAND.with_error(error(Code::Busy, observation.command_fault)),
            PROCESSES.with_error(error(Code::Busy, observation.host_fault)),
            UPLOADS.with_error(error(Code::Unreachable, observation.upload_fault)),
        ];
        self.health.update(clock::boot(), results);
        for (state, label) in [
            (LeaseState::Queued, "queued"),
            (LeaseState::Running, "running"),
            (LeaseState::Finished, "finished"),
        ] {
            let leases = observation.leases.iter();
            let count = leases.filter(|lease| lease.state == state).count();
            gauge!(STEPS, "state" => label).set(count as f64);
        }
    }
}

/// Serves on a thread of its own, which responds even while the worker waits to join.
fn serve(address: SocketAddr, health: Arc<Health>, data_dir: &Path) -> Result<(), Error> {
    let listen_error = |error| {
        Error::new(
            Code::Unreachable,
            format!("cannot serve metrics on {address}"),
        )
        .with_detail(describe_io_error(&error))
        .with_help("choose another address with --metrics-listen")
    };

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(listen_error)?;
    let listener =
        tasks::block_on(&runtime, tokio::net::TcpListener::bind(address)).map_err(listen_error)?;
    let address = listener.local_addr().map_err(listen_error)?;
    let recorder = Recorder::install()?;
    register_metrics();
    let data_dir = data_dir.to_owned();
    let routes = dagmar_daemon::monitoring::routes(health, recorder, move |out: &mut Gauges| {
        if let Some(disk) = measure(&data_dir) {
            out.disk(DaemonKind::Worker, disk.total_bytes, disk.free_bytes);
        }
    });
    tracing::info!(%address, "serving metrics and health checks");
    spawn_thread("monitoring", move || {
        tasks::block_on(&runtime, dagmar_daemon::monitoring::serve(listener, routes))
    })
}

/// Counters start at zero, so that `increase` sees the first event.
fn register_metrics() {
    SharedStore::register_metrics();
    describe_gauge!(STEPS, "Number of steps on this worker, by state");
    for (name, help) in [
        (
            STAGING_FAILURES,
            "Number of steps that were returned because they could not be staged",
        ),
        (
            SUPERVISOR_CRASHES,
            "Number of times that the supervisor process has died",
        ),
        (
            SECRET_FAILURES,
            "Number of required secrets that a provider has not returned",
        ),
    ] {
        describe_counter!(name, help);
        counter!(name).increment(0);
    }
}
