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

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, unbounded};
use dagmar_client::connection::{AddressList, install_crypto_provider};
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::LIFETIME;
use dagmar_common::ids::{Digest, StreamNo};
use dagmar_common::lease::{FromWorker, PROTOCOL_VERSION, Sequenced, ToWorker, parse_lost_after};
use dagmar_common::limits::{
    CACHE_BYTES_DEFAULT, STEP_PROCESSES_DEFAULT, TERMINATION_GRACE_PERIOD,
};
use dagmar_common::namespace::NamespaceSet;
use dagmar_common::time::{BootTime, Span};
use dagmar_common::trace_ids;
use dagmar_daemon::log::LogArguments;
use dagmar_daemon::{clock, config, host_name, systemd};
use dagmar_storage::bucket::{AllowedInputs, ObjectUrl};
use dagmar_storage::files::create_private_dir;
use dagmar_storage::{ignore_if_empty, prerelease};
use dagmar_worker_core::WorkerIdentity;
use health::HealthCheck;
use lease_stream::LeaseSender;
use metrics::counter;
use monitoring::{Monitor, Observation};
use retirement::{Retirement, RetirementAction};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use tokio::sync::{oneshot, watch};

use crate::driver::{DriverOutput, WorkerDriver};
use crate::eviction::Eviction;
use crate::executor::StepLimits;
use crate::executor::gpus::GpuOffer;
use crate::executor::process::ExecutorConfig;
use crate::run_as::RunAs;
use crate::stages::{Stages, StorageSettings, single_line};
use crate::supervisor::{OnDisconnect, SupervisorClient};
use crate::task::secrets;
use crate::task::thread_counts;
use crate::trial_records::{self, Leftovers};
use crate::{container, resources};

/// How often output of running tasks is written to its segments, from where it is uploaded.
const FLUSH_INTERVAL: Span = Span::from_millis(200);

/// The socket of the supervisor, for the next daemon.
const SOCKET: &str = "supervisor";
/// How long tasks keep running without a daemon before they are killed.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);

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
    /// Run steps as this user (name or UID). Switching users requires root [default: `nobody` if
    /// the worker runs as root]
    #[arg(long, value_name = "USER", overrides_with = "task_user")]
    pub task_user: Option<String>,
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
    /// s3://BUCKET/PREFIX (repeatable) [default: none]
    #[arg(long, value_name = "URL", env = "DAGMAR_ALLOW_INPUT", value_delimiter = ',')]
    #[arg(value_parser = parse_allowed_input)]
    pub allow_input: Vec<ObjectUrl>,
    /// Let steps read every object that this worker's credentials can read as an input
    #[arg(long)]
    pub allow_any_input: bool,
    /// Environment variable of the worker that steps can list in `secrets` (repeatable)
    #[arg(long, value_name = "NAME")]
    pub secret: Vec<String>,
    /// Serve /metrics, /healthz and /readyz on this address, such as 0.0.0.0:7430, over plain HTTP
    /// and without authentication [default: none]
    #[arg(long, value_name = "ADDRESS", env = "DAGMAR_METRICS_LISTEN")]
    pub metrics_listen: Option<SocketAddr>,
    #[command(flatten)]
    pub log: LogArguments,
}

fn parse_allowed_input(text: &str) -> Result<ObjectUrl, String> {
    if text.contains(['*', '?']) {
        return Err("expected a prefix, without wildcards or a query".to_owned());
    }
    ObjectUrl::parse(text).map_err(|error| single_line(&error))
}

/// An event that the daemon's loop handles.
enum DaemonEvent {
    Opened(StreamNo, LeaseSender),
    Received(StreamNo, Sequenced<ToWorker>),
    Closed(StreamNo),
    /// Runs with these blobs were removed. The reply is true once this worker has no trace of them.
    RunsRemoved(Vec<Digest>, oneshot::Sender<bool>),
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
    let join = arguments.join.unwrap_or_default();
    let endpoints = AddressList::parse(&join)?;
    prerelease::check_directory(&arguments.data, [arguments.data.join(identity::FILE)])?;
    let data_dir = prepare_data_dir(&arguments.data)?;
    let lock = lock_data_dir(&data_dir)?;
    let monitor = Monitor::start(arguments.metrics_listen, &data_dir)?;
    let run_as = set_up_task_user(arguments.task_user.as_deref(), &data_dir)?;
    let credentials =
        credentials::load_or_join(&endpoints, arguments.token_file.as_deref(), &data_dir)?;
    let coordinators = known_coordinators::KnownCoordinators::load(&data_dir, &join, &endpoints);
    let certified = credentials::certified_worker_id(&credentials)?;
    let (worker, incarnation) = identity::next_incarnation(&data_dir, &lock, certified)?;
    let lifetime = arguments.ends_in.map(|time| (LIFETIME.to_owned(), time.0));
    let (gpus, resources) =
        resources::with_overrides(arguments.resource.into_iter().chain(lifetime).collect());
    // Steps find the directory of secrets that systemd gives to this service.
    let names = arguments.secret.iter().map(String::as_str);
    let secrets = variables(names.chain([secrets::SYSTEMD_CREDENTIALS_VARIABLE]));
    for name in &arguments.secret {
        if !secrets.iter().any(|(known, _)| known == name.as_str()) {
            tracing::warn!(
                "`--secret {name}`: the variable is not set in the worker's environment"
            );
        }
    }
    let labels = secrets::labels(&secrets).into_iter().chain(arguments.label);
    let limits = StepLimits::set_up(
        !arguments.no_cgroups,
        arguments.max_processes,
        arguments.min_free_space,
    );
    let identity = WorkerIdentity {
        worker,
        incarnation,
        name: arguments.name.unwrap_or_else(host_name),
        cpu_millis: arguments.cpus.unwrap_or_else(cpu_count).saturating_mul(1_000),
        labels: labels.collect::<BTreeMap<_, _>>().into_iter().collect(),
        binary_version: env!("CARGO_PKG_VERSION").to_owned(),
        protocol_version: PROTOCOL_VERSION,
        resources,
        lost_after: arguments.lost_after,
        enforcement: limits.enforcement(),
        namespaces: NamespaceSet::All,
    };
    let (events, inputs) = unbounded();
    let waker = events.clone();
    // Events sent after the end have no reader.
    let wake = move || waker.send(DaemonEvent::Wake).unwrap_or_default();
    let store = Box::new(cluster_store::ClusterStore::new(&endpoints, &credentials)?);
    let settings = StorageSettings {
        allowed_inputs: if arguments.allow_any_input {
            AllowedInputs::Any
        } else {
            AllowedInputs::Below(arguments.allow_input)
        },
        cache_bytes_max: arguments.cache_size.unwrap_or(CACHE_BYTES_DEFAULT),
        min_free_bytes: arguments.min_free_space,
    };
    let stages = Stages::isolated(&data_dir, store, run_as.clone(), settings, wake.clone())?;
    let config = ExecutorConfig {
        secrets,
        limits: Some(limits),
        ..executor_config(&data_dir, gpus, run_as)?
    };
    let driver = WorkerDriver::start(identity.clone(), config, stages, wake);
    let mut driver = driver.map_err(|error| {
        Error::new(Code::Internal, format!("cannot start the supervisor process: {error}"))
    })?;
    let segments = driver.runner().logs().clone();
    let (fault_sender, fault) = watch::channel(String::new());
    let join_config = lease_stream::JoinConfig {
        endpoints,
        coordinators,
        credentials,
        worker,
        name: identity.name,
        segments,
        fault,
    };
    let eviction = Arc::new(Eviction::default());
    if arguments.exit_when_idle.or(arguments.max_lifetime).is_some() {
        driver.watch_eviction(eviction.clone());
    }
    let runtime = lease_stream::start(join_config, eviction, events)?;
    // The coordinator may be down for long, and systemd would restart a service that waits for it.
    systemd::ready(format_args!("connecting to {join}"));
    let retirement =
        Retirement::new(clock::boot(), arguments.exit_when_idle, arguments.max_lifetime);
    let (health, next_flush) = (HealthCheck::new(&data_dir, arguments.min_free_space), BootTime(0));
    let daemon = Daemon {
        driver,
        lease_stream: None,
        next_flush,
        fault: None,
        fault_sender,
        retirement,
        health,
        monitor,
    };
    let result = daemon.serve(&inputs);
    runtime.shutdown_background();
    result
}

/// The time that a stopping worker takes to return the trials that have not started.
const DRAIN_TIMEOUT: Span = Span::from_millis(500);

struct Daemon {
    driver: WorkerDriver,
    lease_stream: Option<(StreamNo, LeaseSender)>,
    next_flush: BootTime,
    /// Why this host cannot start steps.
    fault: Option<String>,
    /// Reports to the coordinator why this host cannot start steps, or cannot store their files.
    fault_sender: watch::Sender<String>,
    retirement: Retirement,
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
            let wakes_at = self.driver.wakes_at().unwrap_or(self.next_flush).min(self.next_flush);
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
                    DaemonEvent::RunsRemoved(blobs, reply) => self.purge(&blobs, reply),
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
                        self.driver.runner().shut_down();
                        return Ok(());
                    }
                }
            }
            self.tick(&mut outputs)?;
            let (is_idle, has_session) = (self.driver.is_idle(), self.driver.has_session());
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
                    self.driver.runner().shut_down();
                    return Ok(());
                }
            }
        }
    }

    fn purge(&self, blobs: &[Digest], reply: oneshot::Sender<bool>) {
        let is_purged = self.driver.purge(blobs).unwrap_or_else(|error| {
            tracing::warn!("cannot delete the files of removed runs: {error}; retrying");
            false
        });
        // Without a reader the connection has ended, and the next one asks again.
        let _ = reply.send(is_purged);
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
        let now = clock::now();
        if now.boot >= self.next_flush {
            self.next_flush = now.boot + FLUSH_INTERVAL;
            self.driver.flush_logs();
            self.report_faults();
        }
        self.driver.tick(now, outputs).map_err(|error| {
            Error::new(Code::Internal, format!("cannot start processes on this host: {error}"))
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
                            "the worker was removed, or a newer copy of its --data directory \
                             is in use",
                        )
                        .with_help("an empty --data directory, to join as a new worker"));
                }
                DriverOutput::SupervisorLost => {
                    counter!(monitoring::SUPERVISOR_CRASHES).increment(1);
                    tracing::error!("the supervisor process died; its steps will be rescheduled");
                }
            }
        }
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
        let fault =
            self.fault.clone().or_else(|| self.driver.publish_stall_reason()).unwrap_or_default();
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

/// Chooses the task user and grants it access to the directories that it needs.
fn set_up_task_user(requested: Option<&str>, data_dir: &Path) -> Result<Option<RunAs>, Error> {
    // Otherwise every process of the same user reads the environment of this one.
    let result = set_dumpable_behavior(DumpableBehavior::NotDumpable);
    result.map_err(|errno| Error::new(Code::Internal, errno.to_string()))?;
    let Some(mut run_as) = RunAs::choose(requested, rustix::process::geteuid(), data_dir)? else {
        tracing::warn!("steps run as the same user as the worker and can read its files");
        return Ok(None);
    };
    let home = data_dir.join("work");
    create_private_dir(&home)?;
    let granted = run_as.grant_access(
        data_dir,
        &home,
        &["workspaces", "scratch", "inputs", "python", "tasks"],
    );
    granted.map_err(|error| Error::storage("open", data_dir, &error))?;
    run_as.set_environment(inherited_variables(), &home);
    run_as.clone().install().map_err(|error| {
        Error::new(Code::Usage, format!("cannot switch to user `{}`: {error}", run_as.name))
            .with_help("granting the worker the capabilities CAP_SETUID and CAP_SETGID")
    })?;
    Ok(Some(run_as))
}

/// Tasks get a clean environment, with only those variables of the daemon that programs expect.
fn inherited_variables() -> Vec<(OsString, OsString)> {
    const INHERITED: [&str; 28] = [
        "PATH",
        "HOME",
        "USER",
        "LANG",
        "LC_ALL",
        "TZ",
        "TMPDIR",
        "DOCKER_HOST",
        container::ENGINE_VARIABLE,
        "APPTAINER_CACHEDIR",
        "APPTAINER_TMPDIR",
        "http_proxy",
        "https_proxy",
        "no_proxy",
        "HTTP_PROXY",
        "HTTPS_PROXY",
        "NO_PROXY",
        "SSL_CERT_FILE",
        "SSL_CERT_DIR",
        "REQUESTS_CA_BUNDLE",
        "PIP_CERT",
        // The headers for the collector stay here, since they hold its password.
        trace_ids::ENDPOINT,
        trace_ids::TRACES_ENDPOINT,
        "OTEL_EXPORTER_OTLP_PROTOCOL",
        "OTEL_SERVICE_NAME",
        "OTEL_RESOURCE_ATTRIBUTES",
        "OTEL_TRACES_EXPORTER",
        "OTEL_SDK_DISABLED",
    ];
    let is_thread_count =
        |(name, _): &(OsString, OsString)| thread_counts::is_variable(name.as_encoded_bytes());
    let counts = thread_counts::own_environment().filter(is_thread_count);
    variables(INHERITED).into_iter().chain(counts).collect()
}

/// The values of those of `names` that are set in this process.
fn variables<'a>(names: impl IntoIterator<Item = &'a str>) -> Vec<(OsString, OsString)> {
    let values = names.into_iter().map(|name| (OsString::from(name), std::env::var_os(name)));
    values.filter_map(|(name, value)| Some((name, value?))).collect()
}

fn executor_config(
    data_dir: &Path,
    gpus: Vec<String>,
    run_as: Option<RunAs>,
) -> Result<ExecutorConfig, Error> {
    let tasks = data_dir.join("work");
    create_private_dir(&tasks)?;
    let environment = match &run_as {
        Some(run_as) => run_as.environment.clone(),
        None => inherited_variables(),
    };
    let on_disconnect =
        OnDisconnect::Keep { socket: data_dir.join(SOCKET), wait: ADOPTION_TIMEOUT };
    // A step that asks for no GPU sees none, so that no GPU is shared by accident.
    let default_visible = (!gpus.is_empty()).then(String::new);
    let gpus = GpuOffer { names: gpus, default_visible };
    Ok(ExecutorConfig {
        environment,
        on_disconnect,
        gpus,
        ..ExecutorConfig::in_place(data_dir.to_owned(), tasks)
    })
}

/// Ends the tasks that a daemon which no longer runs left in its data directory.
pub fn stop_tasks(data_dir: &Path) -> Result<(), Error> {
    prerelease::check_directory(data_dir, [data_dir.join(identity::FILE)])?;
    let _lock = lock_data_dir(data_dir)?;
    let records = data_dir.join(trial_records::FILE);
    let leftovers = Leftovers::read(&records).map_err(|e| Error::storage("read", &records, &e))?;
    let on_disconnect =
        OnDisconnect::Keep { socket: data_dir.join(SOCKET), wait: ADOPTION_TIMEOUT };
    let Some(mark) = leftovers.mark().cloned() else { return Ok(()) };
    let adopted = SupervisorClient::connect(mark, 0, &on_disconnect)
        .and_then(|adopted| adopted.adopt(|_| ()));
    match adopted {
        Ok(supervisor) => supervisor.shut_down(TERMINATION_GRACE_PERIOD.as_std()),
        Err(_) => {
            leftovers.sweep();
        }
    }
    Ok(())
}

/// Creates the data directory, private to this user, and returns its canonical path.
fn prepare_data_dir(data_dir: &Path) -> Result<PathBuf, Error> {
    create_private_dir(data_dir)?;
    ignore_if_empty(data_dir).map_err(|error| Error::storage("write to", data_dir, &error))?;
    data_dir.canonicalize().map_err(|error| Error::storage("find", data_dir, &error))
}

/// Held until the process exits: two daemons must not share one identity.
fn lock_data_dir(data_dir: &Path) -> Result<File, Error> {
    let path = data_dir.join("lock");
    let file = File::options().create(true).truncate(false).write(true).open(&path);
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
    events.send(event).map_err(|_| io::ErrorKind::BrokenPipe.into())
}
