//! The worker daemon: joins a coordinator, runs leased trials, and reports their outcomes.

mod cluster_store;
mod credentials;
mod health;
mod identity;
mod known_coordinators;
mod lease_stream;
mod logs;
mod monitoring;
mod removals;
mod retirement;
mod tenants;
mod users;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, unbounded};
use dagmar_client::connection::{AddressList, install_crypto_provider};
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::LIFETIME;
use dagmar_common::ids::{Digest, Incarnation, StreamNo, WorkerId};
use dagmar_common::lease::{
    FromWorker, PROTOCOL_VERSION, Sequenced, TenantId, ToWorker, parse_lost_after,
};
use dagmar_common::limits::STEP_PROCESSES_DEFAULT;
use dagmar_common::namespace::{Granted, Namespace, NamespaceSet};
use dagmar_common::time::Span;
use dagmar_daemon::log::LogArguments;
use dagmar_daemon::{clock, config, host_name, systemd};
use dagmar_storage::bucket::ObjectUrl;
use dagmar_storage::files::create_private_dir;
use dagmar_storage::{ignore_if_empty, prerelease};
use dagmar_worker_core::WorkerIdentity;
use health::HealthCheck;
use lease_stream::LeaseSender;
use metrics::counter;
use monitoring::{Monitor, Observation};
use retirement::{Retirement, RetirementAction};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use tenants::Tenants;
use tokio::sync::{oneshot, watch};
use users::TaskUsers;

use crate::driver::{DriverOutput, TenantParts, TenantSource, WorkerDriver};
use crate::error_text::single_line;
use crate::eviction::Eviction;
use crate::resources;
use crate::run_as::{self, StepRights};
use crate::task::secret_grants::SecretGrants;

/// The longest sleep of the loop, which also checks the health of the host.
const POLL_INTERVAL: Span = Span::from_millis(200);

/// The flags of the worker daemon.
#[derive(Clone, Debug, clap::Args)]
pub struct WorkerArguments {
    /// Read flags from a TOML file; command-line flags take precedence
    #[arg(id = dagmar_daemon::config::ARGUMENT, long = "config", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Coordinator address, as HOST or HOST:PORT. One is enough; separate several with commas
    #[arg(long, value_name = "ADDRESS", required = true)]
    pub join: Option<String>,
    /// Data directory for the worker's identity, workspaces and step logs
    #[arg(long, value_name = "DIR", default_value = "dagmar-worker")]
    pub data: PathBuf,
    /// Display name of the worker [default: the hostname]
    #[arg(long)]
    pub name: Option<String>,
    /// Number of CPUs available to steps [default: all]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub cpus: Option<u32>,
    /// Label that steps can require (repeatable)
    #[arg(long, value_name = "KEY=VALUE", value_parser = resources::parse_label)]
    pub label: Vec<(String, String)>,
    /// Resource that steps can request, such as `licences=3` or `memory=8GB` (repeatable).
    /// Memory and GPUs are detected by default
    #[arg(long, value_name = "NAME=AMOUNT", value_parser = resources::parse_resource)]
    pub resource: Vec<(String, u64)>,
    /// Read the token from this file, or from stdin if `-`. Use a join token from
    /// `dagmar token create worker` (needed only once), or the token of a coordinator on this host
    #[arg(long, global = true, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Run only the steps of this namespace (repeatable) [default: all if the worker runs as root,
    /// else `default`]
    #[arg(
        id = "namespace",
        long = "namespace",
        global = true,
        value_name = "NAME"
    )]
    pub namespaces: Vec<Namespace>,
    /// Run steps as this user (name or UID). Switching users requires root. Write ml:USER to choose
    /// the user of the namespace ml (repeatable) [default: `nobody` if the worker runs as root]
    #[arg(long, value_name = "USER", value_parser = users::parse_task_user)]
    pub task_user: Vec<(Namespace, String)>,
    /// Serve several namespaces even though their steps share a user. For `dagmar dev`
    #[arg(long, hide = true)]
    pub mix_namespaces: bool,
    /// User and group IDs for namespaces that have no --task-user
    #[arg(long, value_name = "FIRST-LAST", default_value = users::UIDS_DEFAULT)]
    #[arg(value_parser = users::parse_uids)]
    pub namespace_uids: RangeInclusive<u32>,
    /// Let the steps of a namespace write below this path, if their user can (repeatable). Only for
    /// clusters with several namespaces
    #[arg(long, value_name = "NAMESPACE:PATH", value_parser = parse_writable)]
    pub allow_write: Vec<Granted<PathBuf>>,
    /// Exit after being idle for this long, such as 5m
    #[arg(long, value_name = "TIME", value_parser = resources::parse_duration)]
    pub exit_when_idle: Option<Span>,
    /// Stop accepting steps after this long, such as 4h, and exit when running steps finish
    #[arg(long, value_name = "TIME", value_parser = resources::parse_duration)]
    pub max_lifetime: Option<Span>,
    /// Time until the host's job scheduler terminates the worker. Steps whose `timeout` exceeds the
    /// remaining time are not assigned to it
    #[arg(long, value_name = "TIME", value_parser = resources::parse_duration)]
    pub ends_in: Option<Span>,
    /// Reschedule this worker's steps after this long without contact. The minimum is 60s, which
    /// suits spot instances [default: the coordinator's setting]
    #[arg(long, value_name = "TIME", value_parser = parse_lost_after)]
    pub lost_after: Option<Span>,
    /// Minimum free disk space in --data for accepting steps, or 0 for no minimum [default: 250MB,
    /// or 5% of a small disk]
    #[arg(long, value_name = "SIZE", value_parser = config::parse_size)]
    pub min_free_space: Option<u64>,
    /// Kill a step that has more processes and threads than this at once, or 0 for no limit
    #[arg(long, value_name = "N", default_value_t = STEP_PROCESSES_DEFAULT)]
    #[arg(value_parser = clap::value_parser!(u32).range(..=1 << 22))]
    pub max_processes: u32,
    /// Enforce the limits of steps only with the watchdog, even if cgroups are available
    #[arg(long)]
    pub no_cgroups: bool,
    /// Disk space for cached artifacts and inputs, such as 200GB. Files in use can exceed it
    /// [default: 20GB]
    #[arg(long, value_name = "SIZE", env = "DAGMAR_CACHE_SIZE", value_parser = config::parse_size)]
    pub cache_size: Option<u64>,
    /// Bucket prefix that steps can read as an input, with this worker's credentials, such as
    /// s3://BUCKET/PREFIX (repeatable). Write ml:URL to grant it to the namespace ml
    /// [default: none]
    #[arg(
        long,
        value_name = "URL",
        env = "DAGMAR_ALLOW_INPUT",
        value_delimiter = ','
    )]
    #[arg(value_parser = parse_allowed_input)]
    pub allow_input: Vec<Granted<ObjectUrl>>,
    /// Let all steps read every object that this worker's credentials can read as an input
    #[arg(long)]
    pub allow_any_input: bool,
    #[command(flatten)]
    pub secrets: SecretGrants,
    /// Serve /metrics, /healthz and /readyz on this address, such as 0.0.0.0:7430, over plain HTTP
    /// and without authentication [default: none]
    #[arg(long, value_name = "ADDRESS", env = "DAGMAR_METRICS_LISTEN")]
    pub metrics_listen: Option<SocketAddr>,
    #[command(flatten)]
    pub log: LogArguments,
}

/// Shows the details and the help of an error too, since clap prints nothing but its `Display`.
#[derive(Debug, thiserror::Error)]
#[error("{}", single_line(.0))]
struct InvalidInputPrefix(Error);

fn parse_allowed_input(text: &str) -> Result<Granted<ObjectUrl>, InvalidInputPrefix> {
    let parse = |url: &str| {
        if url.contains(['*', '?']) {
            return Err(Error::new(
                Code::Usage,
                "expected a prefix, without wildcards or a query",
            ));
        }
        ObjectUrl::parse(url)
    };
    Granted::parse(text, parse).map_err(InvalidInputPrefix)
}

fn parse_writable(text: &str) -> Result<Granted<PathBuf>, Error> {
    Granted::parse(text, |path| {
        let path = Some(PathBuf::from(path)).filter(|path| path.is_absolute());
        path.ok_or_else(|| Error::new(Code::Usage, "expected an absolute path"))
    })
}

/// An event that the daemon's loop handles.
enum DaemonEvent {
    Opened(StreamNo, LeaseSender),
    Received(StreamNo, Sequenced<ToWorker>),
    Closed(StreamNo),
    /// Runs with these blobs were removed. The reply has the answer of each tenant.
    RunsRemoved(
        Namespace,
        Vec<Digest>,
        oneshot::Sender<Vec<oneshot::Receiver<bool>>>,
    ),
    /// Something happened in the executor.
    Wake,
    /// Stops this daemon and leaves its tasks running.
    Detach,
    /// Ends this daemon and its tasks.
    Stop,
}

/// Runs until SIGTERM, which leaves tasks to the next daemon, or SIGINT, which stops them too. An
/// ephemeral worker has no next daemon, so on SIGTERM it waits for its tasks.
pub fn run(arguments: WorkerArguments) -> Result<(), Error> {
    arguments.log.init();
    install_crypto_provider();
    let join = arguments.join.clone().unwrap_or_default();
    let endpoints = AddressList::parse(&join)?;

    prerelease::check_directory(&arguments.data, [arguments.data.join(identity::FILE)])?;
    let data_dir = prepare_data_dir(&arguments.data)?;
    let lock = lock_data_dir(&data_dir)?;
    let monitor = Monitor::start(arguments.metrics_listen, &data_dir)?;
    set_up_process()?;

    let users = TaskUsers::new(&arguments, &data_dir)?;
    let namespaces = users.served_namespaces(&arguments.namespaces, arguments.mix_namespaces)?;
    let credentials =
        credentials::load_or_join(&endpoints, arguments.token_file.as_deref(), &data_dir)?;
    let coordinators = known_coordinators::KnownCoordinators::load(&data_dir, &join, &endpoints);
    let certified = credentials::certified_worker_id(&credentials)?;
    let (worker, incarnation) = identity::next_incarnation(&data_dir, &lock, certified)?;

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
    };
    let unconfined = tenants.prepare(&TenantId::Unconfined)?;
    let identity = worker_identity(&arguments, worker, incarnation, offer, &unconfined);

    let eviction = Arc::new(Eviction::default());
    let is_ephemeral = arguments.exit_when_idle.is_some() || arguments.max_lifetime.is_some();
    let watched_eviction = is_ephemeral.then(|| eviction.clone());
    let mut driver = tenants.start_driver(identity.clone(), unconfined, watched_eviction)?;
    let health = HealthCheck::start(&data_dir, arguments.min_free_space, &mut driver);

    let (fault_sender, fault) = watch::channel(String::new());
    let join_config = lease_stream::JoinConfig {
        endpoints,
        coordinators,
        credentials,
        worker,
        name: identity.name,
        segments: driver.logs().clone(),
        fault,
    };
    let runtime = lease_stream::start(join_config, eviction, events)?;

    // The coordinator may be down for long, and systemd would restart a service that waits for it.
    systemd::ready(format_args!("connecting to {join}"));
    let daemon = Daemon::new(&arguments, driver, fault_sender, health, monitor);
    let result = daemon.serve(&inputs);
    runtime.shutdown_background();
    result
}

fn set_up_process() -> Result<(), Error> {
    // Otherwise every process of the same user reads the environment of this one.
    set_dumpable_behavior(DumpableBehavior::NotDumpable)
        .map_err(|errno| Error::new(Code::Internal, errno.to_string()))?;
    StepRights::require();
    run_as::raise_own_file_limit();
    Ok(())
}

/// What this worker offers to steps, besides its CPUs.
struct Offer {
    namespaces: NamespaceSet,
    gpus: Vec<String>,
    resources: Vec<(String, u64)>,
    labels: BTreeMap<String, String>,
}

impl Offer {
    fn detect(arguments: &WorkerArguments, namespaces: NamespaceSet) -> Offer {
        let mut overrides = arguments.resource.clone();
        if let Some(time) = arguments.ends_in {
            overrides.push((LIFETIME.to_owned(), time.0));
        }
        let (gpus, resources) = resources::with_overrides(overrides);

        let mut labels = BTreeMap::from_iter(arguments.secrets.labels());
        labels.extend(arguments.label.iter().cloned());
        Offer {
            namespaces,
            gpus,
            resources,
            labels,
        }
    }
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
    }
}

/// The time that a stopping worker takes to return the trials that have not started.
const DRAIN_TIMEOUT: Span = Span::from_millis(500);

struct Daemon {
    driver: WorkerDriver,
    lease_stream: Option<(StreamNo, LeaseSender)>,
    /// Why this host cannot start steps.
    fault: Option<String>,
    /// Reports to the coordinator why this host cannot start steps, or cannot store their files.
    fault_sender: watch::Sender<String>,
    retirement: Retirement,
    health: HealthCheck,
    monitor: Monitor,
}

impl Daemon {
    fn new(
        arguments: &WorkerArguments,
        driver: WorkerDriver,
        fault_sender: watch::Sender<String>,
        health: HealthCheck,
        monitor: Monitor,
    ) -> Daemon {
        let retirement = Retirement::new(
            clock::boot(),
            arguments.exit_when_idle,
            arguments.max_lifetime,
        );
        Daemon {
            driver,
            lease_stream: None,
            fault: None,
            fault_sender,
            retirement,
            health,
            monitor,
        }
    }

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

            for event in first.into_iter().chain(events.try_iter()) {
                match event {
                    DaemonEvent::Opened(stream, sender) => {
                        self.driver.connected(stream, None);
                        self.lease_stream = Some((stream, sender));
                    }
                    DaemonEvent::Received(stream, message) => self.driver.received(stream, message),
                    DaemonEvent::Closed(stream) => {
                        self.driver.disconnected(stream);
                        self.lease_stream.take_if(|(current, _)| *current == stream);
                    }
                    DaemonEvent::RunsRemoved(namespace, blobs, reply) => {
                        // Without a reader the connection has ended, and the next one asks again.
                        let _ = reply.send(self.driver.purge(&namespace, blobs.into()));
                    }
                    DaemonEvent::Wake => {}
                    DaemonEvent::Detach if self.retirement.expire_now(now.boot) => {}
                    DaemonEvent::Detach => {
                        systemd::stopping();
                        self.return_unstarted(events, &mut outputs)?;
                        tracing::info!(
                            "stopping; the next worker with this --data will adopt running steps"
                        );
                        self.driver.detach();
                        return Ok(());
                    }
                    DaemonEvent::Stop => {
                        systemd::stopping();
                        self.driver.shut_down();
                        return Ok(());
                    }
                }
            }

            self.tick(&mut outputs)?;
            let is_idle = self.driver.is_idle();
            let has_session = self.driver.has_session();
            match self.retirement.next_action(now.boot, is_idle, has_session) {
                RetirementAction::Continue => {}
                RetirementAction::Retire => {
                    tracing::info!(
                        "draining: accepting no new steps, and exiting when running steps finish"
                    );
                    self.driver.retire();
                }
                RetirementAction::Exit => {
                    systemd::stopping();
                    self.return_unstarted(events, &mut outputs)?;
                    tracing::info!("exiting: no steps left to run");
                    self.driver.shut_down();
                    return Ok(());
                }
            }
        }
    }

    /// Returns the trials that have not started, so that they do not wait for the next daemon.
    fn return_unstarted(
        &mut self,
        events: &Receiver<DaemonEvent>,
        outputs: &mut Vec<DriverOutput>,
    ) -> Result<(), Error> {
        self.driver.return_unstarted();
        let until = clock::boot() + DRAIN_TIMEOUT;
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
            Error::new(
                Code::Internal,
                format!("cannot start processes on this host: {error}"),
            )
        })?;
        for output in outputs.drain(..) {
            match output {
                DriverOutput::Message { stream, message } => self.send(stream, message),
                DriverOutput::Closed { stream } => {
                    // Dropping the sender closes the stream; the connection then opens another one.
                    self.lease_stream.take_if(|(current, _)| *current == stream);
                }
                DriverOutput::HostFault(reason) => {
                    self.fault = reason.map(|reason| format!("cannot start steps: {reason}"));
                }
                DriverOutput::StagingFailed(reason) => {
                    counter!(monitoring::STAGING_FAILURES).increment(1);
                    tracing::warn!("returning a step: {reason}");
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
            disk_fault: self.health.fault(),
            host_fault: self.fault.clone(),
            upload_fault: self.driver.publish_stall_reason(),
            leases: self.driver.held_fences(),
        }
    }

    fn report_faults(&self) {
        let fault = self
            .fault
            .clone()
            .or_else(|| self.driver.publish_stall_reason())
            .unwrap_or_default();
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

/// Ends the tasks that a daemon which no longer runs left in its data directory.
pub fn stop_tasks(data_dir: &Path) -> Result<(), Error> {
    prerelease::check_directory(data_dir, [data_dir.join(identity::FILE)])?;
    let _lock = lock_data_dir(data_dir)?;
    let confined = tenants::existing(data_dir)
        .into_iter()
        .map(TenantId::Confined);
    let mut all = confined.chain([TenantId::Unconfined]);
    all.try_for_each(|id| tenants::stop_tasks(&tenants::directory(data_dir, &id)))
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
        .open(&path);
    let file = file.map_err(|error| Error::storage("open", &path, &error))?;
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

/// Fails only if the daemon's loop has ended.
fn send_event(events: &Sender<DaemonEvent>, event: DaemonEvent) -> io::Result<()> {
    events
        .send(event)
        .map_err(|_| io::ErrorKind::BrokenPipe.into())
}
