//! The worker daemon: joins a coordinator, runs what it leases, and tells what became of it.

mod credentials;
mod files;
mod health;
mod identity;
mod link;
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
use dagmar_client::connection::{Places, choose_cryptography};
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::STAY;
use dagmar_common::ids::{Digest, StreamNo};
use dagmar_common::lease::{FromWorker, Numbered, PROTOCOL, ToWorker, parse_lost_after};
use dagmar_common::limits::GRACE;
use dagmar_common::time::{BootTime, Now, Span, WallTime};
use dagmar_common::trace;
use dagmar_daemon::log::LogArguments;
use dagmar_daemon::systemd;
use dagmar_storage::ignore_if_empty;
use dagmar_storage::prerelease;
use dagmar_supervisor::clock;
use dagmar_worker_core::Identity;

use crate::eviction::Eviction;
use crate::executor::gpus::Offered;
use crate::executor::process::Config;
use crate::offer;
use crate::records::{self, Leftovers};
use crate::shell::{Shell, ShellOutput};
use crate::stages::Stages;
use crate::supervisor::{OnDisconnect, Supervisor};
use crate::task::secrets;
use crate::tenant::RunAs;
use rustix::process::{DumpableBehavior, set_dumpable_behavior};

use health::HealthCheck;
use link::Link;
use retirement::{Duty, Retirement};
use tokio::sync::{oneshot, watch};

/// How often output of running tasks is written to its segments, from where it is uploaded.
const CHECKPOINT_EVERY: Span = Span::from_millis(200);

/// The socket of the supervisor, for the next daemon.
const SOCKET: &str = "supervisor";
/// How long tasks go on without a daemon; then they are killed.
const KEPT_FOR: Duration = Duration::from_secs(24 * 3_600);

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
    #[arg(long, value_name = "KEY=VALUE", value_parser = offer::label)]
    pub label: Vec<(String, String)>,
    /// An amount that steps can ask for, such as `licences=3` or `memory=8GB`; may be repeated.
    /// Memory and gpus are found unless given
    #[arg(long, value_name = "NAME=AMOUNT", value_parser = offer::resource)]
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
    #[arg(long, value_name = "TIME", value_parser = offer::duration)]
    pub exit_when_idle: Option<Span>,
    /// Take no more steps after this time, such as 4h, and end when the last one has ended
    #[arg(long, value_name = "TIME", value_parser = offer::duration)]
    pub max_lifetime: Option<Span>,
    /// The time after which the scheduler of this host ends the worker. It gets only steps whose
    /// `timeout` fits into what is left, and those without one
    #[arg(long, value_name = "TIME", value_parser = offer::duration)]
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
    Opened(StreamNo, Link),
    Received(StreamNo, Numbered<ToWorker>),
    Closed(StreamNo),
    /// Runs with these files were removed. Says whether nothing of them is left in this worker's
    /// files.
    Removed(Vec<Digest>, oneshot::Sender<bool>),
    /// Something happened in the executor.
    Wake,
    /// Ends this daemon; its tasks go on.
    Leave,
    /// Ends this daemon and its tasks.
    Stop,
}

/// Runs until SIGTERM, which leaves its tasks to the next daemon, or SIGINT, which ends them too. A
/// worker for a while has no next daemon, and waits for its tasks instead.
pub fn run(arguments: WorkerArguments) -> Result<(), Error> {
    arguments.log.init();
    choose_cryptography();
    let join = arguments.join.unwrap_or_default();
    let places = Places::parse(&join)?;
    prerelease::check_directory(&arguments.data, [arguments.data.join(identity::FILE)])?;
    let data = prepare(&arguments.data)?;
    let lock = lock(&data)?;
    let tenant = tenant(arguments.task_user.as_deref(), &data)?;
    let credentials = credentials::find(&places, arguments.token_file.as_deref(), &data)?;
    let members = members::Members::recall(&data, &join, &places);
    let certified = credentials::worker(&credentials)?;
    let (worker, incarnation) = identity::next_life(&data, &lock, certified)?;
    let stay = arguments.ends_in.map(|time| (STAY.to_owned(), time.0));
    let (gpus, resources) = offer::with(arguments.resource.into_iter().chain(stay).collect());
    // Steps find the folder of secrets that systemd gives to this service.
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
    let store = Box::new(files::Files::of(&places, &credentials)?);
    let stages = Stages::apart(&data, store, tenant.clone(), wake.clone())?;
    let config = Config { secrets, ..config(&data, gpus, tenant)? };
    let shell = Shell::start_with(identity.clone(), config, Some(stages), wake);
    let mut shell = shell.map_err(|error| {
        Error::new(Code::Internal, format!("cannot start the supervisor process: {error}"))
    })?;
    let segments = shell.processes().logs().clone();
    let (faults, fault) = watch::channel(String::new());
    let joined =
        link::Join { places, members, credentials, worker, name: identity.name, segments, fault };
    let eviction = Arc::new(Eviction::default());
    if arguments.exit_when_idle.or(arguments.max_lifetime).is_some() {
        shell.expect(eviction.clone());
    }
    let runtime = link::start(joined, eviction, events)?;
    // A coordinator may be away for long, and systemd would restart a service that waits for it.
    systemd::ready(format_args!("looks for {join}"));
    let retirement = Retirement::new(now().boot, arguments.exit_when_idle, arguments.max_lifetime);
    let (health, checkpoint) = (HealthCheck::new(&data, arguments.min_free_space), BootTime(0));
    let daemon = Daemon { shell, link: None, checkpoint, fault: None, faults, retirement, health };
    let ended = daemon.serve(&inputs);
    runtime.shutdown_background();
    ended
}

/// The time in which a worker that stops gives back what has not begun.
const FAREWELL: Span = Span::from_millis(500);

struct Daemon {
    shell: Shell,
    link: Option<(StreamNo, Link)>,
    checkpoint: BootTime,
    /// Why this host cannot start steps.
    fault: Option<String>,
    /// Tells the coordinator why this host cannot start steps, or cannot store their files.
    faults: watch::Sender<String>,
    retirement: Retirement,
    health: HealthCheck,
}

impl Daemon {
    fn serve(mut self, events: &Receiver<Event>) -> Result<(), Error> {
        let mut said = Vec::new();
        loop {
            let now = now();
            self.health.run_if_due(now.boot, &mut self.shell);
            let wakes_at = self.shell.wakes_at().unwrap_or(self.checkpoint).min(self.checkpoint);
            let patience = Duration::from_micros(wakes_at.0.saturating_sub(now.boot.0));
            let first = match events.recv_timeout(patience) {
                Ok(event) => Some(event),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            };
            for event in first.into_iter().chain(events.try_iter()) {
                match event {
                    Event::Opened(stream, link) => {
                        self.shell.connected(stream, None);
                        self.link = Some((stream, link));
                    }
                    Event::Received(stream, message) => self.shell.received(stream, message),
                    Event::Closed(stream) => self.shell.disconnected(stream),
                    Event::Removed(blobs, answer) => self.forget(&blobs, answer),
                    Event::Wake => {}
                    Event::Leave if self.retirement.leave(now.boot) => {}
                    Event::Leave => {
                        systemd::stopping();
                        self.give_back(events, &mut said)?;
                        tracing::info!("stops; its tasks go on for the next worker in --data");
                        self.shell.leave();
                        return Ok(());
                    }
                    Event::Stop => {
                        systemd::stopping();
                        self.shell.processes().shut_down();
                        return Ok(());
                    }
                }
            }
            self.turn(&mut said)?;
            match self.retirement.duty(now.boot, self.shell.is_idle()) {
                Duty::Work => {}
                Duty::Retire => {
                    tracing::info!("takes no more steps, and ends when the last one has ended");
                    self.shell.retire();
                }
                Duty::End => {
                    systemd::stopping();
                    self.give_back(events, &mut said)?;
                    tracing::info!("stops, since it has nothing to do");
                    self.shell.processes().shut_down();
                    return Ok(());
                }
            }
        }
    }

    fn forget(&self, blobs: &[Digest], answer: oneshot::Sender<bool>) {
        let gone = self.shell.forget(blobs).unwrap_or_else(|error| {
            tracing::warn!("files of removed runs stay here: {error}; tries again");
            false
        });
        // Without a reader the connection has ended, and the next one asks again.
        let _ = answer.send(gone);
    }

    /// Gives back what has not begun, so that it does not wait for the next daemon.
    fn give_back(
        &mut self,
        events: &Receiver<Event>,
        said: &mut Vec<ShellOutput>,
    ) -> Result<(), Error> {
        self.shell.give_back();
        let until = now().boot + FAREWELL;
        loop {
            self.turn(said)?;
            let left = until.0.saturating_sub(now().boot.0);
            match events.recv_timeout(Duration::from_micros(left)) {
                Ok(Event::Received(stream, message)) => self.shell.received(stream, message),
                Ok(_) => {}
                Err(_) => return Ok(()),
            }
        }
    }

    fn turn(&mut self, said: &mut Vec<ShellOutput>) -> Result<(), Error> {
        let now = now();
        if now.boot >= self.checkpoint {
            self.checkpoint = now.boot + CHECKPOINT_EVERY;
            self.shell.checkpoint();
            self.tell_faults();
        }
        self.shell.turn(now, said).map_err(|error| {
            Error::new(Code::Internal, format!("no process can be started here: {error}"))
        })?;
        for said in said.drain(..) {
            match said {
                ShellOutput::Message { stream, message } => self.send(stream, message),
                ShellOutput::Closed { stream } => {
                    // Dropping the link closes the stream; the connection then opens another one.
                    self.link.take_if(|(current, _)| *current == stream);
                }
                ShellOutput::HostFault(Some(why)) => {
                    tracing::error!("no task can start here: {why}; trying again");
                    self.fault = Some(format!("cannot start steps: {why}"));
                }
                ShellOutput::HostFault(None) => {
                    tracing::info!("tasks can start again");
                    self.fault = None;
                }
                ShellOutput::Unwelcome => {
                    let message = "the coordinator takes this worker no more";
                    return Err(Error::new(Code::Forbidden, message)
                        .with_detail("it was removed, or a newer copy of its --data is in use")
                        .with_help("another, empty --data: the worker then joins as a new one"));
                }
                ShellOutput::SupervisorLost => {
                    tracing::error!("the supervisor process died; its tasks are given back");
                }
            }
        }
        Ok(())
    }

    fn tell_faults(&self) {
        let fault = self.fault.clone().or_else(|| self.shell.stuck()).unwrap_or_default();
        self.faults.send_if_modified(|told| {
            let is_new = *told != fault;
            *told = fault;
            is_new
        });
    }

    fn send(&mut self, stream: StreamNo, message: Numbered<FromWorker>) {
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

/// Finds the user of steps, and lets it into the directories that it needs.
fn tenant(wanted: Option<&str>, data: &Path) -> Result<Option<RunAs>, Error> {
    // Else every process of the same user reads the environment of this one.
    let hidden = set_dumpable_behavior(DumpableBehavior::NotDumpable);
    hidden.map_err(|errno| Error::new(Code::Internal, errno.to_string()))?;
    let Some(mut tenant) = RunAs::choose(wanted, rustix::process::geteuid(), data)? else {
        tracing::warn!("steps run as the user of this worker, and can read its files");
        return Ok(None);
    };
    let home = data.join("work");
    make(&home)?;
    let admitted = tenant.admit(data, &home, &["workspaces", "python", "tasks"]);
    admitted.map_err(|error| Error::storage("open", data, &error))?;
    tenant.equip(inherited(), &home);
    tenant.clone().install().map_err(|error| {
        Error::new(Code::Usage, format!("cannot act as the user `{}`: {error}", tenant.name))
            .with_help("giving this worker the capabilities CAP_SETUID and CAP_SETGID")
    })?;
    Ok(Some(tenant))
}

/// Tasks get a clean environment: nothing of the daemon's but what each program expects.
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

/// Variables of this process, those that it has.
fn variables<'a>(names: impl IntoIterator<Item = &'a str>) -> Vec<(OsString, OsString)> {
    let found = names.into_iter().map(|name| (OsString::from(name), std::env::var_os(name)));
    found.filter_map(|(name, value)| Some((name, value?))).collect()
}

fn config(data: &Path, gpus: Vec<String>, tenant: Option<RunAs>) -> Result<Config, Error> {
    let tasks = data.join("work");
    make(&tasks)?;
    let environment = match &tenant {
        Some(tenant) => tenant.environment.clone(),
        None => inherited(),
    };
    let on_disconnect = OnDisconnect::Keep { socket: data.join(SOCKET), wait: KEPT_FOR };
    // A step that asks for no gpu sees none, so that nobody's gpu is shared by accident.
    let for_others = (!gpus.is_empty()).then(String::new);
    let gpus = Offered { names: gpus, for_others };
    Ok(Config { environment, on_disconnect, gpus, ..Config::in_place(data.to_owned(), tasks) })
}

/// Ends the tasks that a daemon which no longer runs left in its data directory.
pub fn end_tasks(data: &Path) -> Result<(), Error> {
    prerelease::check_directory(data, [data.join(identity::FILE)])?;
    let _lock = lock(data)?;
    let records = data.join(records::FILE);
    let left = Leftovers::read(&records).map_err(|e| Error::storage("read", &records, &e))?;
    let keep = OnDisconnect::Keep { socket: data.join(SOCKET), wait: KEPT_FOR };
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

/// The data directory by its full name, closed to others.
fn prepare(data: &Path) -> Result<PathBuf, Error> {
    make(data)?;
    ignore_if_empty(data).map_err(|error| Error::storage("write into", data, &error))?;
    data.canonicalize().map_err(|error| Error::storage("find", data, &error))
}

fn make(directory: &Path) -> Result<(), Error> {
    let made = DirBuilder::new().recursive(true).mode(0o700).create(directory);
    made.map_err(|error| Error::storage("make", directory, &error))
}

/// Held for life: two daemons must not share one identity.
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

/// A failure to hand an event to the daemon's loop means that it has ended.
fn tell(events: &Sender<Event>, event: Event) -> io::Result<()> {
    events.send(event).map_err(|_| io::ErrorKind::BrokenPipe.into())
}
