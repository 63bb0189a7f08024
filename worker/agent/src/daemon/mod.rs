//! The worker daemon: joins a coordinator, runs leased trials, and reports their outcomes.
//!
//! One synchronous loop receives network events and signals from `network`, passes them to the
//! `WorkerDriver`, and sends the driver's messages back. With `--exit-when-idle` or
//! `--max-lifetime`, as under the autoscaler, the worker is ephemeral.
//!
//! [`run_connections`], with what it takes and sends, is public for the simulated workers of the load
//! test in `tests/bench`.

mod arguments;
mod cluster_link;
mod cluster_store;
mod credentials;
mod eviction;
mod health;
mod identity;
mod known_coordinators;
mod lease_stream;
mod log_upload;
mod monitoring;
mod network;
mod probes;
mod removals;
mod retirement;
mod tenants;
mod transfer_connection;
mod users;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub use arguments::WorkerArguments;
pub use cluster_link::JoinConfig;
pub use credentials::certified_worker_id;
use crossbeam_channel::{Receiver, RecvTimeoutError, unbounded};
use dagmar_api::client::connection::{AddressList, install_crypto_provider};
use dagmar_daemon::{clock, host_name, systemd};
use dagmar_environment::host::gpu_monitor::{GpuMonitor, GpuReading, Submitters};
use dagmar_environment::host::resources;
use dagmar_environment::host::run_as::{self, StepRights};
use dagmar_leases::WorkerIdentity;
use dagmar_storage::files::create_private_dir;
use dagmar_storage::ignore_if_empty;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{GPU_MEMORY, GPU_MODEL, LIFETIME};
use dagmar_types::ids::{Digest, Fence, Incarnation, StreamNo, WorkerId};
use dagmar_types::lease::{FromWorker, Outcome, PROTOCOL_VERSION, Sequenced, TenantId, ToWorker};
use dagmar_types::namespace::{Namespace, NamespaceSet};
use dagmar_types::time::{BootTime, Span};
use eviction::{Eviction, EvictionAction};
use health::HealthCheck;
pub use known_coordinators::KnownCoordinators;
pub use lease_stream::LeaseSender;
pub use log_upload::LogBacklog;
use metrics::counter;
use monitoring::{Monitor, Observation};
pub use network::run_connections;
use retirement::{Retirement, RetirementAction};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use tenants::Tenants;
use tokio::sync::{oneshot, watch};
use users::TaskUsers;

use crate::driver::{DriverOutput, TenantParts, TenantSource, WorkerDriver};
use crate::executor::preemption::Preemption;

/// The longest sleep of the loop, which also checks the health of the host.
const POLL_INTERVAL: Span = Span::from_millis(200);
/// How long a worker that was told to stop waits for its logs to be stored, and how often it checks.
const LAST_LOGS_TIMEOUT: Span = Span::from_secs(5);
const LAST_LOGS_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An event that the daemon's loop handles.
pub enum DaemonEvent {
    Opened(StreamNo, LeaseSender),
    Received(StreamNo, Sequenced<ToWorker>),
    /// The failure of a trial that is missing from the next message.
    UndecodableStart(Outcome),
    Closed(StreamNo),
    /// Runs with these blobs were removed. The reply has a receiver for each tenant of the
    /// namespace, which tells whether that tenant has purged all of its copies.
    RunsRemoved(
        Namespace,
        Vec<Digest>,
        oneshot::Sender<Vec<oneshot::Receiver<bool>>>,
    ),
    /// Asks for the attempts whose outcomes the leader has not confirmed yet.
    ListHeld(oneshot::Sender<SortedSet<Fence>>),
    /// Asks whether the worker has steps that are stopped if it stays disconnected.
    HasExclusiveTrials(oneshot::Sender<bool>),
    /// Something happened in the executor.
    Wake,
    /// SIGTERM has arrived.
    Terminate,
    /// SIGINT has arrived.
    Interrupt,
}

/// Passes events from the async tasks to whatever drives the worker's core.
#[derive(Clone)]
pub struct EventSender(Arc<dyn Fn(DaemonEvent) -> bool + Send + Sync>);

impl EventSender {
    pub fn new(send: impl Fn(DaemonEvent) -> bool + Send + Sync + 'static) -> EventSender {
        EventSender(Arc::new(send))
    }

    /// Returns false if the receiver has ended.
    fn send(&self, event: DaemonEvent) -> bool {
        (self.0)(event)
    }
}

/// Runs until SIGTERM, which leaves tasks to the next daemon, or SIGINT, which stops them too. An
/// ephemeral worker has no next daemon, so on SIGTERM it waits for its tasks. So does a worker with
/// `--drain-timeout`, but only for that long.
pub fn run(arguments: WorkerArguments) -> Result<(), Error> {
    arguments.log.init();
    install_crypto_provider();
    let join = arguments.join.clone().unwrap_or_default();
    let endpoints = AddressList::parse(&join)?;

    identity::check_version(&arguments.data)?;
    let data_dir = prepare_data_dir(&arguments.data)?;
    let lock = lock_data_dir(&data_dir)?;
    let first_started_at = identity::is_unused(&data_dir).then(clock::boot);
    let monitor = Monitor::start(arguments.metrics_listen, &data_dir)?;
    set_up_process()?;

    // Find out who this worker is. On a first start, this waits until it has joined the cluster.
    let users = TaskUsers::new(&arguments, &data_dir)?;
    let namespaces = users.served_namespaces(&arguments.namespaces, arguments.mix_namespaces)?;
    let credentials =
        credentials::load_or_join(&endpoints, arguments.token_file.as_deref(), &data_dir)?;
    let coordinators = KnownCoordinators::load(&data_dir, &join, &endpoints);
    let certified = credentials::certified_worker_id(&credentials)?;
    let (worker, incarnation) = identity::next_incarnation(&data_dir, &lock, certified)?;

    // Start the tenants, which adopt the steps that an earlier daemon has left running.
    let offer = Offer::detect(&arguments, namespaces);
    let (events, inputs) = unbounded();
    let tenants = Tenants {
        arguments: arguments.clone(),
        data_dir: data_dir.clone(),
        users,
        gpus: offer.gpus.clone(),
        endpoints: endpoints.clone(),
        credentials: credentials.clone(),
        events: events.clone(),
        inspector: Arc::default(),
    };
    let inspector = tenants.inspector.clone();
    let gpus = tenants.gpus.clone();
    let unconfined = tenants.prepare(&TenantId::Unconfined)?;
    let identity = worker_identity(&arguments, worker, incarnation, offer, &unconfined);

    let preemption = Arc::new(Preemption::default());
    let is_ephemeral = arguments.exit_when_idle.is_some() || arguments.max_lifetime.is_some();
    let drains_on_sigterm = is_ephemeral || arguments.drain_timeout.is_some();
    let watched_preemption = drains_on_sigterm.then(|| preemption.clone());
    let mut driver = tenants.start_driver(identity.clone(), unconfined, watched_preemption)?;
    let health = HealthCheck::start(&data_dir, &arguments, gpus, &mut driver)?;

    // Connect only now, so that the first hello lists the adopted steps and the host's health.
    let (fault_sender, fault) = watch::channel(None);
    let logs = Arc::new(LogBacklog::new(driver.logs().clone()));
    let join_config = JoinConfig {
        endpoints,
        coordinators,
        credentials,
        worker,
        name: identity.name,
        first_started_at,
        logs: logs.clone(),
        inspector,
        fault,
    };
    let events = EventSender::new(move |event| events.send(event).is_ok());
    let runtime = network::start(join_config, preemption, events)?;

    // The coordinator may be down for long, and systemd would restart a service that waits for it.
    systemd::ready(format_args!("connecting to {join}"));
    let daemon = Daemon {
        driver,
        logs,
        lease_stream: None,
        host_fault: None,
        fault_sender,
        retirement: Retirement::new(
            clock::boot(),
            arguments.exit_when_idle,
            arguments.max_lifetime,
        ),
        eviction: Eviction::new(arguments.stop_timeout),
        drain_timeout: arguments.drain_timeout,
        health,
        monitor,
    };
    let result = daemon.serve(&inputs);
    runtime.shutdown_background();
    result
}

fn set_up_process() -> Result<(), Error> {
    // Otherwise every process of the same user reads the environment of this one.
    set_dumpable_behavior(DumpableBehavior::NotDumpable)
        .map_err(|errno| Error::from_cause(Code::Internal, errno))?;
    StepRights::require();
    run_as::raise_own_file_limit();
    Ok(())
}

/// What this worker offers to steps, besides its CPUs.
struct Offer {
    namespaces: NamespaceSet,
    gpus: Arc<GpuMonitor>,
    resources: Vec<(String, u64)>,
    labels: SortedMap<String, String>,
}

impl Offer {
    fn detect(arguments: &WorkerArguments, namespaces: NamespaceSet) -> Offer {
        let mut overrides = arguments.resource.clone();
        if let Some(time) = arguments.ends_in {
            overrides.push((LIFETIME.to_owned(), time.0));
        }
        let (gpus, resources) = resources::with_overrides(overrides);
        let gpus = GpuMonitor::new(gpus, Submitters::OfAnyClient);

        let mut labels = SortedMap::from_iter(arguments.secrets.labels());
        labels.extend(gpu_labels(&gpus.reading()));
        labels.extend(arguments.label.iter().cloned());
        Offer {
            namespaces,
            gpus,
            resources,
            labels,
        }
    }
}

/// The labels by which steps select a model. The coordinator only counts the GPUs of a worker, so
/// there are none if the devices differ.
fn gpu_labels(reading: &GpuReading) -> Vec<(String, String)> {
    let Some(first) = reading.devices.values().next() else {
        return Vec::new();
    };
    if reading.devices.values().any(|gpu| gpu.model != first.model) {
        tracing::warn!(
            "the GPUs have different models, so steps cannot select them by `{GPU_MODEL}`; start a \
             worker for each model, with CUDA_VISIBLE_DEVICES"
        );
        return Vec::new();
    }
    let gibibytes = first.total_memory.div_ceil(1 << 30);
    vec![
        (GPU_MODEL.to_owned(), first.model.clone()),
        (GPU_MEMORY.to_owned(), format!("{gibibytes}GiB")),
    ]
}

fn worker_identity(
    arguments: &WorkerArguments,
    worker: WorkerId,
    incarnation: Incarnation,
    offer: Offer,
    unconfined: &TenantParts,
) -> WorkerIdentity {
    let limits = unconfined.config.limits.clone().unwrap_or_default();
    let cpus = arguments.cpus.unwrap_or_else(cpu_count);
    WorkerIdentity {
        worker,
        incarnation,
        name: arguments.name.clone().unwrap_or_else(host_name),
        cpu_millis: cpus.saturating_mul(1_000),
        labels: offer.labels.into_iter().collect(),
        binary_version: env!("CARGO_PKG_VERSION").to_owned(),
        protocol_version: PROTOCOL_VERSION,
        resources: offer.resources,
        lost_after: arguments.lost_after,
        enforcement: limits.enforcement(),
        namespaces: offer.namespaces,
        ..WorkerIdentity::default()
    }
}

/// The time that a stopping worker takes to return the trials that have not started.
const RETURN_PERIOD: Span = Span::from_millis(500);

/// Why the daemon's loop ends.
#[derive(Clone, Copy)]
enum DaemonExit {
    /// Running steps are left to the next daemon.
    Detached,
    /// The running steps have been stopped.
    Stopped,
    /// An ephemeral worker has no steps left.
    Retired,
}

struct Daemon {
    driver: WorkerDriver,
    logs: Arc<LogBacklog>,
    lease_stream: Option<(StreamNo, LeaseSender)>,
    /// Why this host cannot start steps.
    host_fault: Option<String>,
    /// Reports to the coordinator why this host cannot start steps, or cannot store their files.
    fault_sender: watch::Sender<Option<String>>,
    retirement: Retirement,
    eviction: Eviction,
    drain_timeout: Option<Span>,
    health: HealthCheck,
    monitor: Monitor,
}

impl Daemon {
    fn serve(mut self, events: &Receiver<DaemonEvent>) -> Result<(), Error> {
        let mut outputs = Vec::new();
        loop {
            let now = clock::now();
            if self.health.run_if_due(now.boot, &mut self.driver) {
                self.monitor.update(self.observe());
            }
            let wakes_at = self.driver.wakes_at().min(now.boot + POLL_INTERVAL);
            let timeout = Duration::from_micros(wakes_at.0.saturating_sub(now.boot.0));
            let first = match events.recv_timeout(timeout) {
                Ok(event) => Some(event),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            };

            // Take everything that has arrived, so that one tick handles it as a batch.
            for event in first.into_iter().chain(events.try_iter()) {
                if let Some(reason) = self.handle(event, clock::boot()) {
                    return self.exit(reason, events, &mut outputs);
                }
            }

            if let Some(reason) = self.advance_eviction(clock::boot()) {
                return self.exit(reason, events, &mut outputs);
            }
            self.tick(&mut outputs)?;
            if let Some(reason) = self.advance_retirement(clock::boot()) {
                return self.exit(reason, events, &mut outputs);
            }
        }
    }

    fn handle(&mut self, event: DaemonEvent, now: BootTime) -> Option<DaemonExit> {
        match event {
            DaemonEvent::Opened(stream, sender) => {
                self.driver.connected(stream, None);
                self.lease_stream = Some((stream, sender));
            }
            DaemonEvent::Received(stream, message) => self.driver.received(stream, message),
            DaemonEvent::UndecodableStart(outcome) => self.driver.undecodable_start(outcome),
            DaemonEvent::Closed(stream) => {
                self.driver.disconnected(stream);
                self.lease_stream.take_if(|(current, _)| *current == stream);
            }
            DaemonEvent::RunsRemoved(namespace, blobs, reply) => {
                // This fails only if the connection has ended. The next one asks again.
                let _ = reply.send(self.driver.purge(&namespace, blobs.into()));
            }
            DaemonEvent::ListHeld(reply) => {
                let held = self.driver.held_fences();
                // This fails only if the daemon is exiting.
                let _ = reply.send(held.iter().map(|lease| lease.fence).collect());
            }
            DaemonEvent::HasExclusiveTrials(reply) => {
                // This fails only if the daemon is exiting.
                let _ = reply.send(self.driver.has_exclusive_trials());
            }
            DaemonEvent::Wake => {}
            DaemonEvent::Terminate => return self.on_terminate(now),
            DaemonEvent::Interrupt => return self.on_interrupt(now),
        }
        None
    }

    fn on_terminate(&mut self, now: BootTime) -> Option<DaemonExit> {
        if let Some(timeout) = self.drain_timeout {
            self.driver.return_unstarted();
            self.eviction.schedule(now + timeout);
        } else if std::process::id() == 1 {
            // No step outlives the first process of a container.
            self.eviction.schedule(now);
        } else if self.retirement.is_permanent() {
            return Some(DaemonExit::Detached);
        }
        self.retirement.expire_now(now);
        None
    }

    fn on_interrupt(&mut self, now: BootTime) -> Option<DaemonExit> {
        // There is nothing to report, and no new lease can be on its way.
        if self.driver.is_idle() && self.lease_stream.is_none() {
            return Some(DaemonExit::Stopped);
        }
        self.eviction.hurry(now);
        self.retirement.expire_now(now);
        None
    }

    fn advance_eviction(&mut self, now: BootTime) -> Option<DaemonExit> {
        let has_open_trials = self.driver.has_open_trials();
        match self.eviction.next_action(now, has_open_trials)? {
            EvictionAction::StopSteps(reason) => {
                if has_open_trials {
                    tracing::info!("stopping the steps that have not finished");
                }
                self.driver.stop_all(reason);
                None
            }
            EvictionAction::GiveUp => {
                tracing::warn!(
                    "cannot report all steps; they wait for the next worker with this --data, or for \
                     --lost-after"
                );
                Some(DaemonExit::Stopped)
            }
        }
    }

    fn advance_retirement(&mut self, now: BootTime) -> Option<DaemonExit> {
        let is_idle = self.driver.is_idle();
        let has_session = self.driver.has_session();
        match self.retirement.next_action(now, is_idle, has_session) {
            RetirementAction::Continue => None,
            RetirementAction::Retire => {
                tracing::info!(
                    "draining: accepting no new steps, and exiting when running steps finish"
                );
                self.driver.retire();
                None
            }
            RetirementAction::Exit if self.eviction.has_stopped_steps() => {
                Some(DaemonExit::Stopped)
            }
            // The disk of an ephemeral worker goes with it, so it stays until its logs are stored.
            RetirementAction::Exit => self.logs.prepare_exit().then_some(DaemonExit::Retired),
        }
    }

    fn exit(
        mut self,
        reason: DaemonExit,
        events: &Receiver<DaemonEvent>,
        outputs: &mut Vec<DriverOutput>,
    ) -> Result<(), Error> {
        systemd::stopping();
        match reason {
            DaemonExit::Detached => {
                self.return_unstarted(events, outputs)?;
                tracing::info!(
                    "stopping; the next worker with this --data will adopt running steps"
                );
                self.driver.detach();
            }
            DaemonExit::Stopped => {
                self.driver.shut_down();
                // Without a leader, nobody would store them.
                if self.lease_stream.is_some() {
                    await_last_logs(&self.logs);
                }
            }
            DaemonExit::Retired => {
                self.return_unstarted(events, outputs)?;
                tracing::info!("exiting: no steps left to run");
                self.driver.shut_down();
            }
        }
        Ok(())
    }

    /// Returns the trials that have not started, so that they do not wait for the next daemon.
    fn return_unstarted(
        &mut self,
        events: &Receiver<DaemonEvent>,
        outputs: &mut Vec<DriverOutput>,
    ) -> Result<(), Error> {
        self.driver.return_unstarted();
        let until = clock::boot() + RETURN_PERIOD;
        loop {
            self.tick(outputs)?;
            let remaining = until.0.saturating_sub(clock::boot().0);
            match events.recv_timeout(Duration::from_micros(remaining)) {
                Ok(DaemonEvent::Received(stream, message)) => self.driver.received(stream, message),
                Ok(_) => {}
                Err(_) => return Ok(()),
            }
        }
    }

    fn tick(&mut self, outputs: &mut Vec<DriverOutput>) -> Result<(), Error> {
        self.driver.tick(clock::now(), outputs).map_err(|error| {
            Error::wrap(Code::Internal, "cannot start processes on this host", error)
        })?;
        for output in outputs.drain(..) {
            match output {
                DriverOutput::Message { stream, message } => self.send(stream, message),
                DriverOutput::Closed { stream } => {
                    // Dropping the sender closes the stream; the connection then opens another one.
                    self.lease_stream.take_if(|(current, _)| *current == stream);
                }
                DriverOutput::HostFault(reason) => {
                    self.host_fault = reason.map(|reason| format!("cannot start steps: {reason}"));
                }
                DriverOutput::StagingFailed(_) => {
                    counter!(monitoring::STAGING_FAILURES).increment(1);
                }
                DriverOutput::Rejected => {
                    let message = "the coordinator rejected this worker";
                    return Err(Error::new(Code::Forbidden, message)
                        .with_detail(
                            "the worker was removed or revoked, or a newer copy of its --data \
                             directory is in use",
                        )
                        .with_help("an empty --data directory, to join as a new worker"));
                }
                DriverOutput::SupervisorLost => {
                    counter!(monitoring::SUPERVISOR_CRASHES).increment(1);
                    tracing::error!("the supervisor process died; its steps will be rescheduled");
                }
            }
        }
        self.report_faults();
        Ok(())
    }

    fn observe(&self) -> Observation {
        Observation {
            is_connected: self.lease_stream.is_some(),
            disk_fault: self.health.disk_fault(),
            command_fault: self.health.command_fault(),
            host_fault: self.host_fault.clone(),
            upload_fault: self.driver.transfer_stall_reason(),
            leases: self.driver.held_fences(),
        }
    }

    fn report_faults(&self) {
        let fault = self
            .host_fault
            .clone()
            .or_else(|| self.driver.transfer_stall_reason());
        self.fault_sender.send_if_modified(|reported| {
            let is_new = *reported != fault;
            *reported = fault;
            is_new
        });
    }

    fn send(&mut self, stream: StreamNo, message: Sequenced<FromWorker>) {
        if let Some((current, sender)) = &self.lease_stream
            && *current == stream
        {
            sender.send(message);
        }
    }
}

fn await_last_logs(logs: &LogBacklog) {
    let deadline = clock::boot() + LAST_LOGS_TIMEOUT;
    while !logs.prepare_exit() {
        if clock::boot() >= deadline {
            tracing::warn!(
                "some step logs are not stored; the next worker with this --data sends them"
            );
            return;
        }
        std::thread::sleep(LAST_LOGS_POLL_INTERVAL);
    }
}

/// Ends the tasks that a daemon which no longer runs left in its data directory.
pub fn stop_tasks(data_dir: &Path) -> Result<(), Error> {
    identity::check_version(data_dir)?;
    let _lock = lock_data_dir(data_dir)?;
    let confined = tenants::existing(data_dir)
        .into_iter()
        .map(TenantId::Confined);
    for id in confined.chain([TenantId::Unconfined]) {
        tenants::stop_tasks(&tenants::directory(data_dir, &id))?;
    }
    Ok(())
}

/// Creates the data directory, private to this user, and returns its canonical path.
fn prepare_data_dir(data_dir: &Path) -> Result<PathBuf, Error> {
    create_private_dir(data_dir)?;
    ignore_if_empty(data_dir).map_err(|error| Error::storage("write to", data_dir, &error))?;
    data_dir
        .canonicalize()
        .map_err(|error| Error::storage("find", data_dir, &error))
}

/// Held until the process exits: two daemons must not share one identity.
fn lock_data_dir(data_dir: &Path) -> Result<File, Error> {
    let path = data_dir.join("lock");
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .map_err(|error| Error::storage("open", &path, &error))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(std::fs::TryLockError::WouldBlock) => {
            let message = format!("{} is in use by another worker", data_dir.display());
            Err(Error::new(Code::Busy, message)
                .with_help("a separate --data directory for each worker"))
        }
        Err(std::fs::TryLockError::Error(error)) => Err(Error::storage("lock", &path, &error)),
    }
}

fn cpu_count() -> u32 {
    std::thread::available_parallelism().map_or(1, |cpus| u32::try_from(cpus.get()).unwrap_or(1))
}
