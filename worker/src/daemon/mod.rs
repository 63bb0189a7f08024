//! The worker daemon: joins a coordinator, runs leased trials, and reports their outcomes.

mod cluster_store;
mod credentials;
mod health;
mod identity;
mod lease_stream;
mod logs;
mod members;
mod removals;
mod retirement;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, unbounded};
use dagmar_client::connection::{Places, install_crypto_provider};
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::LIFETIME;
use dagmar_common::ids::{Digest, StreamNo};
use dagmar_common::lease::{FromWorker, PROTOCOL, Sequenced, ToWorker, parse_lost_after};
use dagmar_common::limits::GRACE;
use dagmar_common::time::{BootTime, Now, Span, WallTime};
use dagmar_common::trace;
use dagmar_daemon::log::LogArguments;
use dagmar_daemon::systemd;
use dagmar_storage::ignore_if_empty;
use dagmar_storage::prerelease;
use dagmar_supervisor::clock;
use dagmar_worker_core::Identity;

use crate::driver::{DriverOutput, WorkerDriver};
use crate::eviction::Eviction;
use crate::executor::gpus::GpuOffer;
use crate::executor::process::Config;
use crate::records::{self, Leftovers};
use crate::resources;
use crate::run_as::RunAs;
use crate::stages::Stages;
use crate::supervisor::{OnDisconnect, Supervisor};
use crate::task::secrets;
use rustix::process::{DumpableBehavior, set_dumpable_behavior};

use health::HealthCheck;
use lease_stream::LeaseSender;
use retirement::{Retirement, RetirementAction};
use tokio::sync::{oneshot, watch};

/// How often output of running tasks is written to its segments, from where it is uploaded.
const FLUSH_INTERVAL: Span = Span::from_millis(200);

/// The socket of the supervisor, for the next daemon.
const SOCKET: &str = "supervisor";
/// How long tasks keep running without a daemon before they are killed.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);

/// How a worker daemon is started.
#[derive(Clone, Debug, clap::Args)]
pub struct WorkerArguments {
    /// TOML file with any of these flags as keys; the command line wins
    #[arg(id = dagmar_daemon::config::ARGUMENT, long = "config", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// The coordinator: HOST or HOST:PORT. Of several, one is enough, and HOST,HOST,… names more
    #[arg(long, value_name = "ADDRESS", required = true)]
    pub join: Option<String>,
    /// Directory of this worker: its identity, its tasks' files and their output
    #[arg(long, value_name = "DIR", default_value = "dagmar-worker")]
    pub data: PathBuf,
    /// Name for people; the host's name unless given
    #[arg(long)]
    pub name: Option<String>,
    /// Processors that tasks may use; all unless given
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub cpus: Option<u32>,
    /// A label that steps can require; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = resources::label)]
    pub label: Vec<(String, String)>,
    /// An amount that steps can ask for, such as `licences=3` or `memory=8GB`; may be repeated.
    /// Memory and gpus are found unless given
    #[arg(long, value_name = "NAME=AMOUNT", value_parser = resources::resource)]
    pub resource: Vec<(String, u64)>,
    /// File with a token: one from `dagmar token create worker`, which is needed once, or that of a
    /// coordinator on this machine; `-` reads it from standard input
    #[arg(long, global = true, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// The user as which steps run, by name or number. Only root can name another than itself; its
    /// steps run as `nobody` unless given
    #[arg(long, value_name = "USER", overrides_with = "task_user")]
    pub task_user: Option<String>,
    /// End when there was nothing to do for this time, such as 5m
    #[arg(long, value_name = "TIME", value_parser = resources::duration)]
    pub exit_when_idle: Option<Span>,
    /// Take no more steps after this time, such as 4h, and end when the last one has ended
    #[arg(long, value_name = "TIME", value_parser = resources::duration)]
    pub max_lifetime: Option<Span>,
    /// The time after which the scheduler of this host ends the worker. It gets only steps whose
    /// `timeout` fits into what is left, and those without one
    #[arg(long, value_name = "TIME", value_parser = resources::duration)]
    pub ends_in: Option<Span>,
    /// Time without contact after which the steps of this worker run elsewhere, such as 60s for a
    /// spot instance; at least 60s, and that of the coordinator unless given
    #[arg(long, value_name = "TIME", value_parser = parse_lost_after)]
    pub lost_after: Option<Span>,
    /// Take no steps while less is free on the disk of --data; 250MB unless given, or 5 % of a
    /// smaller disk. 0 turns the floor off
    #[arg(long, value_name = "SIZE", value_parser = health::parse_floor)]
    pub min_free_space: Option<u64>,
    /// A variable of this daemon that steps can name in `secrets`; may be repeated
    #[arg(long, value_name = "NAME")]
    pub secret: Vec<String>,
    #[command(flatten)]
    pub log: LogArguments,
}

/// An event that the daemon's loop handles.
enum Event {
    Opened(StreamNo, LeaseSender),
    Received(StreamNo, Sequenced<ToWorker>),
    Closed(StreamNo),
    /// Runs with these blobs were removed. The reply is true once this worker has no trace of them.
    Removed(Vec<Digest>, oneshot::Sender<bool>),
    /// Something happened in the executor.
    Wake,
    /// Stops this daemon and leaves its tasks running.
    Leave,
    /// Ends this daemon and its tasks.
    Stop,
}

/// Runs until SIGTERM, which leaves tasks to the next daemon, or SIGINT, which stops them too. An
/// ephemeral worker has no next daemon, so on SIGTERM it waits for its tasks.
pub fn run(arguments: WorkerArguments) -> Result<(), Error> {
    arguments.log.init();
    install_crypto_provider();
    let join = arguments.join.unwrap_or_default();
    let places = Places::parse(&join)?;
    prerelease::check_directory(&arguments.data, [arguments.data.join(identity::FILE)])?;
    let data = prepare(&arguments.data)?;
    let lock = lock(&data)?;
    let run_as = set_up_task_user(arguments.task_user.as_deref(), &data)?;
    let credentials = credentials::find(&places, arguments.token_file.as_deref(), &data)?;
    let members = members::KnownCoordinators::load(&data, &join, &places);
    let certified = credentials::worker(&credentials)?;
    let (worker, incarnation) = identity::next_incarnation(&data, &lock, certified)?;
    let stay = arguments.ends_in.map(|time| (LIFETIME.to_owned(), time.0));
    let (gpus, resources) =
        resources::with_overrides(arguments.resource.into_iter().chain(stay).collect());
    // Steps find the directory of secrets that systemd gives to this service.
    let names = arguments.secret.iter().map(String::as_str);
    let secrets = variables(names.chain([secrets::SYSTEMD_FOLDER]));
    for name in &arguments.secret {
        if !secrets.iter().any(|(known, _)| known == name.as_str()) {
            tracing::warn!("`--secret {name}`: this worker has no variable of this name");
        }
    }
    let labels = secrets::labels(&secrets).into_iter().chain(arguments.label);
    let identity = Identity {
        worker,
        incarnation,
        name: arguments.name.unwrap_or_else(host_name),
        cpu_millis: arguments.cpus.unwrap_or_else(cpus).saturating_mul(1_000),
        labels: labels.collect::<BTreeMap<_, _>>().into_iter().collect(),
        program: env!("CARGO_PKG_VERSION").to_owned(),
        protocol: PROTOCOL,
        resources,
        lost_after: arguments.lost_after,
    };
    let (events, inputs) = unbounded();
    let waker = events.clone();
    // Events sent after the end have no reader.
    let wake = move || waker.send(Event::Wake).unwrap_or_default();
    let store = Box::new(cluster_store::ClusterStore::of(&places, &credentials)?);
    let stages = Stages::isolated(&data, store, run_as.clone(), wake.clone())?;
    let config = Config { secrets, ..config(&data, gpus, run_as)? };
    let driver = WorkerDriver::start_with(identity.clone(), config, Some(stages), wake);
    let mut driver = driver.map_err(|error| {
        Error::new(Code::Internal, format!("cannot start the supervisor process: {error}"))
    })?;
    let segments = driver.processes().logs().clone();
    let (faults, fault) = watch::channel(String::new());
    let joined = lease_stream::JoinConfig {
        places,
        members,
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
    let runtime = lease_stream::start(joined, eviction, events)?;
    // The coordinator may be down for long, and systemd would restart a service that waits for it.
    systemd::ready(format_args!("looks for {join}"));
    let retirement = Retirement::new(now().boot, arguments.exit_when_idle, arguments.max_lifetime);
    let (health, checkpoint) = (HealthCheck::new(&data, arguments.min_free_space), BootTime(0));
    let daemon = Daemon { driver, link: None, checkpoint, fault: None, faults, retirement, health };
    let ended = daemon.serve(&inputs);
    runtime.shutdown_background();
    ended
}

/// The time that a stopping worker takes to return the trials that have not started.
const DRAIN_TIMEOUT: Span = Span::from_millis(500);

struct Daemon {
    driver: WorkerDriver,
    link: Option<(StreamNo, LeaseSender)>,
    checkpoint: BootTime,
    /// Why this host cannot start steps.
    fault: Option<String>,
    /// Reports to the coordinator why this host cannot start steps, or cannot store their files.
    faults: watch::Sender<String>,
    retirement: Retirement,
    health: HealthCheck,
}

impl Daemon {
    fn serve(mut self, events: &Receiver<Event>) -> Result<(), Error> {
        let mut outputs = Vec::new();
        loop {
            let now = now();
            self.health.run_if_due(now.boot, &mut self.driver);
            let wakes_at = self.driver.wakes_at().unwrap_or(self.checkpoint).min(self.checkpoint);
            let timeout = Duration::from_micros(wakes_at.0.saturating_sub(now.boot.0));
            let first = match events.recv_timeout(timeout) {
                Ok(event) => Some(event),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            };
            for event in first.into_iter().chain(events.try_iter()) {
                match event {
                    Event::Opened(stream, link) => {
                        self.driver.connected(stream, None);
                        self.link = Some((stream, link));
                    }
                    Event::Received(stream, message) => self.driver.received(stream, message),
                    Event::Closed(stream) => self.driver.disconnected(stream),
                    Event::Removed(blobs, answer) => self.forget(&blobs, answer),
                    Event::Wake => {}
                    Event::Leave if self.retirement.leave(now.boot) => {}
                    Event::Leave => {
                        systemd::stopping();
                        self.give_back(events, &mut outputs)?;
                        tracing::info!("stops; its tasks go on for the next worker in --data");
                        self.driver.leave();
                        return Ok(());
                    }
                    Event::Stop => {
                        systemd::stopping();
                        self.driver.processes().shut_down();
                        return Ok(());
                    }
                }
            }
            self.turn(&mut outputs)?;
            match self.retirement.next_action(now.boot, self.driver.is_idle()) {
                RetirementAction::Work => {}
                RetirementAction::Retire => {
                    tracing::info!("takes no more steps, and ends when the last one has ended");
                    self.driver.retire();
                }
                RetirementAction::End => {
                    systemd::stopping();
                    self.give_back(events, &mut outputs)?;
                    tracing::info!("stops, since it has nothing to do");
                    self.driver.processes().shut_down();
                    return Ok(());
                }
            }
        }
    }

    fn forget(&self, blobs: &[Digest], answer: oneshot::Sender<bool>) {
        let gone = self.driver.forget(blobs).unwrap_or_else(|error| {
            tracing::warn!("files of removed runs stay here: {error}; tries again");
            false
        });
        // Without a reader the connection has ended, and the next one asks again.
        let _ = answer.send(gone);
    }

    /// Returns the trials that have not started, so that they do not wait for the next daemon.
    fn give_back(
        &mut self,
        events: &Receiver<Event>,
        outputs: &mut Vec<DriverOutput>,
    ) -> Result<(), Error> {
        self.driver.give_back();
        let until = now().boot + DRAIN_TIMEOUT;
        loop {
            self.turn(outputs)?;
            let left = until.0.saturating_sub(now().boot.0);
            match events.recv_timeout(Duration::from_micros(left)) {
                Ok(Event::Received(stream, message)) => self.driver.received(stream, message),
                Ok(_) => {}
                Err(_) => return Ok(()),
            }
        }
    }

    fn turn(&mut self, outputs: &mut Vec<DriverOutput>) -> Result<(), Error> {
        let now = now();
        if now.boot >= self.checkpoint {
            self.checkpoint = now.boot + FLUSH_INTERVAL;
            self.driver.checkpoint();
            self.report_faults();
        }
        self.driver.turn(now, outputs).map_err(|error| {
            Error::new(Code::Internal, format!("no process can be started here: {error}"))
        })?;
        for outputs in outputs.drain(..) {
            match outputs {
                DriverOutput::Message { stream, message } => self.send(stream, message),
                DriverOutput::Closed { stream } => {
                    // Dropping the link closes the stream; the connection then opens another one.
                    self.link.take_if(|(current, _)| *current == stream);
                }
                DriverOutput::HostFault(Some(why)) => {
                    tracing::error!("no task can start here: {why}; trying again");
                    self.fault = Some(format!("cannot start steps: {why}"));
                }
                DriverOutput::HostFault(None) => {
                    tracing::info!("tasks can start again");
                    self.fault = None;
                }
                DriverOutput::Rejected => {
                    let message = "the coordinator takes this worker no more";
                    return Err(Error::new(Code::Forbidden, message)
                        .with_detail("it was removed, or a newer copy of its --data is in use")
                        .with_help("another, empty --data: the worker then joins as a new one"));
                }
                DriverOutput::SupervisorLost => {
                    tracing::error!("the supervisor process died; its tasks are given back");
                }
            }
        }
        Ok(())
    }

    fn report_faults(&self) {
        let fault = self.fault.clone().or_else(|| self.driver.stuck()).unwrap_or_default();
        self.faults.send_if_modified(|reported| {
            let is_new = *reported != fault;
            *reported = fault;
            is_new
        });
    }

    fn send(&mut self, stream: StreamNo, message: Sequenced<FromWorker>) {
        if let Some((current, link)) = &self.link
            && *current == stream
        {
            link.send(message);
        }
    }
}

fn now() -> Now {
    Now { boot: BootTime(clock::boot_us()), wall: WallTime(clock::wall_us()) }
}

/// Chooses the task user and grants it access to the directories that it needs.
fn set_up_task_user(requested: Option<&str>, data: &Path) -> Result<Option<RunAs>, Error> {
    // Otherwise every process of the same user reads the environment of this one.
    let hidden = set_dumpable_behavior(DumpableBehavior::NotDumpable);
    hidden.map_err(|errno| Error::new(Code::Internal, errno.to_string()))?;
    let Some(mut run_as) = RunAs::choose(requested, rustix::process::geteuid(), data)? else {
        tracing::warn!("steps run as the user of this worker, and can read its files");
        return Ok(None);
    };
    let home = data.join("work");
    make(&home)?;
    let granted = run_as.grant_access(data, &home, &["workspaces", "python", "tasks"]);
    granted.map_err(|error| Error::storage("open", data, &error))?;
    run_as.set_environment(inherited(), &home);
    run_as.clone().install().map_err(|error| {
        Error::new(Code::Usage, format!("cannot act as the user `{}`: {error}", run_as.name))
            .with_help("giving this worker the capabilities CAP_SETUID and CAP_SETGID")
    })?;
    Ok(Some(run_as))
}

/// Tasks get a clean environment, with only those variables of the daemon that programs expect.
fn inherited() -> Vec<(OsString, OsString)> {
    const INHERITED: [&str; 25] = [
        "PATH",
        "HOME",
        "USER",
        "LANG",
        "LC_ALL",
        "TZ",
        "TMPDIR",
        "DOCKER_HOST",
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
        trace::ENDPOINT,
        trace::TRACES_ENDPOINT,
        "OTEL_EXPORTER_OTLP_PROTOCOL",
        "OTEL_SERVICE_NAME",
        "OTEL_RESOURCE_ATTRIBUTES",
        "OTEL_TRACES_EXPORTER",
        "OTEL_SDK_DISABLED",
    ];
    variables(INHERITED)
}

/// The values of those of `names` that are set in this process.
fn variables<'a>(names: impl IntoIterator<Item = &'a str>) -> Vec<(OsString, OsString)> {
    let found = names.into_iter().map(|name| (OsString::from(name), std::env::var_os(name)));
    found.filter_map(|(name, value)| Some((name, value?))).collect()
}

fn config(data: &Path, gpus: Vec<String>, run_as: Option<RunAs>) -> Result<Config, Error> {
    let tasks = data.join("work");
    make(&tasks)?;
    let environment = match &run_as {
        Some(run_as) => run_as.environment.clone(),
        None => inherited(),
    };
    let on_disconnect = OnDisconnect::Keep { socket: data.join(SOCKET), wait: ADOPTION_TIMEOUT };
    // A step that asks for no GPU sees none, so that nobody's GPU is shared by accident.
    let for_others = (!gpus.is_empty()).then(String::new);
    let gpus = GpuOffer { names: gpus, for_others };
    Ok(Config { environment, on_disconnect, gpus, ..Config::in_place(data.to_owned(), tasks) })
}

/// Ends the tasks that a daemon which no longer runs left in its data directory.
pub fn end_tasks(data: &Path) -> Result<(), Error> {
    prerelease::check_directory(data, [data.join(identity::FILE)])?;
    let _lock = lock(data)?;
    let records = data.join(records::FILE);
    let left = Leftovers::read(&records).map_err(|e| Error::storage("read", &records, &e))?;
    let keep = OnDisconnect::Keep { socket: data.join(SOCKET), wait: ADOPTION_TIMEOUT };
    let Some(mark) = left.mark().cloned() else { return Ok(()) };
    let found = Supervisor::find(mark, 0, &keep).and_then(|found| found.listen(|_| ()));
    match found {
        Ok(supervisor) => supervisor.shut_down(GRACE.as_std()),
        Err(_) => {
            left.sweep();
        }
    }
    Ok(())
}

/// Creates the data directory, private to this user, and returns its canonical path.
fn prepare(data: &Path) -> Result<PathBuf, Error> {
    make(data)?;
    ignore_if_empty(data).map_err(|error| Error::storage("write into", data, &error))?;
    data.canonicalize().map_err(|error| Error::storage("find", data, &error))
}

fn make(directory: &Path) -> Result<(), Error> {
    let made = DirBuilder::new().recursive(true).mode(0o700).create(directory);
    made.map_err(|error| Error::storage("make", directory, &error))
}

/// Held until the process exits: two daemons must not share one identity.
fn lock(data: &Path) -> Result<File, Error> {
    let path = data.join("lock");
    let file = File::options().create(true).truncate(false).write(true).open(&path);
    let file = file.map_err(|error| Error::storage("open", &path, &error))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(std::fs::TryLockError::WouldBlock) => {
            let message = format!("another worker uses {}", data.display());
            Err(Error::new(Code::Busy, message).with_help("--data with a directory of its own"))
        }
        Err(std::fs::TryLockError::Error(error)) => Err(Error::storage("lock", &path, &error)),
    }
}

fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

fn cpus() -> u32 {
    std::thread::available_parallelism().map_or(1, |cpus| u32::try_from(cpus.get()).unwrap_or(1))
}

/// Fails only if the daemon's loop has ended.
fn send_event(events: &Sender<Event>, event: Event) -> io::Result<()> {
    events.send(event).map_err(|_| io::ErrorKind::BrokenPipe.into())
}
