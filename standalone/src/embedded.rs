//! The in-process cluster of one live run: one replica and one worker, connected by a channel.
//!
//! A local run uses the same coordinator and worker as a real cluster. This module wires them
//! together, with `InProcessWorker` in place of the network.

use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, unbounded};
use dagmar_agent::driver::{DriverOutput, WorkerDriver};
use dagmar_agent::executor::gpus::GpuRegistry;
use dagmar_agent::executor::inspector::Inspector;
use dagmar_agent::executor::process::{ExecutorConfig, SyncRequest};
use dagmar_daemon::clock;
use dagmar_environment::host::resources;
use dagmar_environment::local::path_locks::{Blockers, PathLocks};
use dagmar_environment::local::pool_locks;
use dagmar_environment::task::python::shared_library_dir;
use dagmar_environment::task::variables::PINNED_MODULES;
use dagmar_files::logs::segments::LogStore;
use dagmar_files::{Stages, StorageSettings};
use dagmar_history::logs::{InspectionQueries, Inspections, LiveOutput, LogReader};
use dagmar_integrations::destinations::{Destinations, notifier_variable};
use dagmar_leases::WorkerIdentity;
use dagmar_raft::member::{FIRST_REMOTE_STREAM, StreamEvent};
use dagmar_raft_io::handle::DriverHandle;
use dagmar_raft_io::open::OpenLog;
use dagmar_raft_io::worker_transport::WorkerTransport;
use dagmar_runs::engine::background::leader_tasks::TaskThreads;
use dagmar_runs::engine::background::run_sinks::{AlertMode, LocalAlerts, RunSinks};
use dagmar_runs::engine::live_runs::LiveRuns;
use dagmar_runs::engine::{Coordinator, CoordinatorConfig, InitialLog};
use dagmar_scheduler::command::WorkerHello;
use dagmar_state_machine::command::Command;
use dagmar_types::collections::SortedSet;
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{GPUS, LocalCapacity, PLACEMENT_WILDCARD, SecretSource};
use dagmar_types::ids::{Incarnation, Session, StreamNo, WorkerId};
use dagmar_types::lease::{
    HeldFence, LogRange, PROTOCOL_VERSION, Sequenced, StartTrial, ToWorker, TrialName,
};
use dagmar_types::log_text::LogText;
use dagmar_types::namespace::{Namespace, NamespaceSet};
use dagmar_types::pool::{PoolId, PoolOccupancy};
use dagmar_types::time::BootTime;
use dagmar_types::usage::Enforcement;
use parking_lot::Mutex;

use super::corruption;
use super::live_directory::{self, LOG};
use crate::exported::ExportStore;
use crate::project::{CATALOG, MUTEXES, lock_directories};
use crate::races::CoordinatorSteps;
use crate::{interrupted, pinned_modules, python_path};

/// How long the end of a run waits for a notifier that does not respond.
const ALERT_FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// The subdirectory of a live directory for steps that run in a copy of the project.
const WORKSPACES: &str = "workspaces";

const SUPERVISOR_LOST: &str =
    "the supervisor process died and its steps were killed; idempotent steps will run again";

/// Directories of a local run.
struct EmbeddedConfig {
    /// The run's live directory.
    directory: PathBuf,
    /// The directory in which steps run in place.
    project: PathBuf,
    /// The user's working tree, if `project` is a fresh directory that replaces it.
    working_tree: Option<PathBuf>,
    /// None if this process executes the whole run.
    share: Option<ProcessShare>,
}

impl EmbeddedConfig {
    /// `.dagmar`, which all runs share. It is two levels above `.dagmar/live/RUN`.
    fn state_dir(&self) -> &Path {
        self.directory.ancestors().nth(2).unwrap_or(&self.directory)
    }
}

/// This process's share of an exported run. Another engine, such as Argo Workflows, starts a
/// process for each step of such a run.
#[derive(Clone)]
pub struct ProcessShare {
    /// The store that all of these processes use.
    pub(crate) store: ExportStore,
    pub(crate) owns: Arc<dyn Fn(&TrialName) -> bool + Send + Sync>,
    /// Receives the paths of ready steps that belong to other processes.
    pub(crate) foreign_steps: Sender<Arc<str>>,
    /// Variables that steps get in place of those of this process.
    pub(crate) variables: Vec<(OsString, OsString)>,
    pub(crate) secrets: SecretVariables,
}

/// The environment variables of this process that hold secrets.
#[derive(Clone)]
pub struct SecretVariables {
    /// All such variables. Their values are masked in everything that steps write.
    pub(crate) masked: Vec<String>,
    /// Variables that are passed only to steps that declare them.
    pub(crate) hidden: Vec<String>,
}

impl ProcessShare {
    /// Returns the trials that this process runs, and reports the others to `foreign_steps`. The
    /// leases of the others stay open until the cluster shuts down.
    fn select_own(&self, starts: Vec<StartTrial>) -> Vec<StartTrial> {
        let mut own = Vec::new();
        for start in starts {
            if (self.owns)(&start.name) {
                own.push(self.adapt_to_container(start));
            } else {
                // Sending fails only if the receiver has stopped waiting.
                let _ = self.foreign_steps.send(start.name.path.clone());
            }
        }
        own
    }

    /// Adapts a trial to the container that the other engine has started for this process.
    fn adapt_to_container(&self, mut start: StartTrial) -> StartTrial {
        // An earlier container may have saved a checkpoint, and died without recording its attempt.
        start.may_have_checkpoint = true;
        let task = Arc::make_mut(&mut start.task);
        // The secrets in `other_sources` are masked in the output of the task.
        task.secrets
            .other_sources
            .push((SecretSource::default(), self.secrets.masked.clone()));
        // This process already runs in the task's container, so the worker must not start another.
        task.environment.container = None;
        start
    }
}

/// A running cluster. Dropping it stops all threads; acknowledged data stays on disk.
pub struct EmbeddedCluster {
    coordinator: Coordinator,
    worker: Arc<WorkerLogs>,
    /// Messages about the engine itself, such as that steps cannot start.
    pub(crate) notices: Receiver<String>,
    pub(crate) notice_sender: Sender<String>,
    alerts: LocalAlerts,
    /// Steps with `idempotent: false` wait until these requests are answered.
    pub(crate) sync_requests: Receiver<SyncRequest>,
}

/// Why an engine is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// For a new run in an empty directory.
    New,
    /// To continue an interrupted run.
    Resume,
    /// To cancel an interrupted run, or to discard some of its results. Nothing is scheduled before
    /// that command.
    Amend,
}

impl EmbeddedCluster {
    /// Opens the engine of a live run, or of the part of it that belongs to this process.
    pub fn for_live_run(
        live: &live_directory::LiveRun,
        mode: OpenMode,
        share: Option<ProcessShare>,
    ) -> Result<EmbeddedCluster, Error> {
        let directory = live.dir().to_owned();
        let project = crate::fresh_directory::steps_directory(live);
        let working_tree = (project != live.project()).then(|| live.project().to_owned());
        let settings = EmbeddedConfig {
            directory,
            project,
            working_tree,
            share,
        };
        EmbeddedCluster::open(&settings, mode)
    }

    /// Opens the engine of new runs that belong to no project, for benchmarks.
    pub fn in_directory(directory: PathBuf, project: PathBuf) -> Result<EmbeddedCluster, Error> {
        let settings = EmbeddedConfig {
            directory,
            project,
            working_tree: None,
            share: None,
        };
        EmbeddedCluster::open(&settings, OpenMode::New)
    }

    fn open(settings: &EmbeddedConfig, mode: OpenMode) -> Result<EmbeddedCluster, Error> {
        let (handle, inputs) = DriverHandle::new();
        let log = open_log(&settings.directory, mode)?;
        let identity = identity(&log, live_directory::jobs(&settings.directory));
        let cpus = identity.cpu_millis / 1_000;
        let incarnation = identity.incarnation.number;
        tracing::debug!(?mode, cpus, incarnation, "starting the embedded cluster");

        // Start the worker first: the coordinator needs to know which leases it still holds.
        let mutexes = settings.state_dir().join(MUTEXES);
        let blockers = Blockers::default();
        let (notice_sender, notices) = unbounded();
        let gpus = GpuRegistry::new(notice_sender.clone())
            .map(Arc::new)
            .map_err(|error| cannot_start("get a random number", &error))?;
        let mut executor = executor_config(settings, &mutexes);
        let inspector = executor.inspector.clone();
        let (sync_sender, sync_requests) = unbounded();
        // The container of an exported step has its GPUs to itself, and is never resumed.
        if settings.share.is_none() {
            executor.gpus.registry = Some(gpus.clone());
            executor.sync_requests = Some(sync_sender);
        }
        let stages = stages(settings, blockers.clone())?;
        stages.detect_races(Box::new(CoordinatorSteps {
            coordinator: handle.clone(),
            is_resumed: mode != OpenMode::New,
        }));
        let blobs = stages.blob_source();
        let driver = start_worker(settings, identity.clone(), executor, stages, handle.clone())?;
        let segments = driver.logs().clone();
        let held = driver.held_fences();

        let alerts = LocalAlerts::new(notice_sender.clone());
        let alert_mode = match settings.share {
            None => AlertMode::Local(alerts.clone()),
            Some(_) => AlertMode::Disabled,
        };
        let fault = HostFault::default();
        let transport = InProcessWorker {
            driver,
            share: settings.share.clone(),
            notices: notice_sender.clone(),
            fault: fault.clone(),
            opened: Vec::new(),
            stream: StreamNo(FIRST_REMOTE_STREAM),
            last_stream_number: FIRST_REMOTE_STREAM,
        };

        // This coordinator does not archive the run. `archiving` does, with the output of its
        // steps.
        let tasks = TaskThreads::new(handle.within(&Namespace::DEFAULT), blobs, None);
        let run_sinks = RunSinks::new(Destinations::unrestricted(), Default::default());
        let config = CoordinatorConfig {
            initial_log: InitialLog::Open(Box::new(log)),
            peers: None,
            local_worker: Some(worker_hello(identity, held)),
            election_timeout: None,
            lost_after: None,
            state_limit: dagmar_types::limits::LOCAL_STATE_BYTES_MAX,
            log_bytes_max: None,
            tasks: Box::new(tasks),
            run_sinks: run_sinks.with_alerts(alert_mode),
        };
        let coordinator = Coordinator::start(config, handle, inputs, transport)
            .map_err(|error| cannot_start("start a thread", &error))?;
        if mode != OpenMode::Amend {
            crate::pool_observer::start(coordinator.handle().clone(), mutexes.clone(), gpus)
                .map_err(|error| cannot_start("start a thread", &error))?;
        }
        Ok(EmbeddedCluster {
            coordinator,
            worker: Arc::new(WorkerLogs {
                segments,
                inspector,
                mutexes,
                blockers,
                fault,
            }),
            notices,
            notice_sender,
            alerts,
            sync_requests,
        })
    }

    pub fn handle(&self) -> &DriverHandle {
        self.coordinator.handle()
    }

    /// Stops driver, disk thread and supervisor, in this order, and waits for each.
    pub fn stop(&mut self) {
        self.coordinator.stop();
    }

    pub fn failure(&self) -> Option<String> {
        self.coordinator.failure()
    }

    /// A warning for each notifier that the rules of the run name and that cannot be used here.
    pub fn notifier_warnings(&self) -> Vec<String> {
        let names = self.handle().read(|state| {
            let rules = state.runs().flat_map(|run| &run.graph().settings.notify);
            rules
                .map(|rule| rule.notifier.clone())
                .collect::<SortedSet<_>>()
        });
        let mut warnings = Vec::new();
        for name in names.unwrap_or_default() {
            if let Err(refusal) = Destinations::unrestricted().named_notifier(&name) {
                let variable = notifier_variable(&name);
                warnings.push(format!(
                    "{refusal}; set {variable} to its URL to send alerts"
                ));
            }
        }
        warnings
    }

    /// Waits briefly for the alerts of the ended run. Returns the reason if one was not delivered.
    pub fn flush_alerts(&self) -> Option<String> {
        self.alerts.flush(self.handle(), ALERT_FLUSH_TIMEOUT)
    }

    /// The reason if any step output was lost.
    pub fn lost_output(&self) -> Option<String> {
        self.worker.segments.flush_and_check()
    }

    pub fn runs(&self) -> LiveRuns {
        self.coordinator.live_runs(self.worker.clone())
    }

    /// The directory of the mutexes that this run shares with others.
    pub(crate) fn mutexes(&self) -> &Path {
        &self.worker.mutexes
    }
}

fn open_log(live_dir: &Path, mode: OpenMode) -> Result<OpenLog, Error> {
    let directory = live_dir.join(LOG);
    let log = match mode {
        OpenMode::New => OpenLog::create(&directory),
        OpenMode::Resume | OpenMode::Amend => {
            interrupted::ensure_records(live_dir)?;
            OpenLog::open(&directory)
        }
    };

    let mut log = log.map_err(|error| corruption::open_log_error(live_dir, &error))?;
    // Otherwise the replayed run could start steps before the command arrives.
    log.starts_with_command |= mode == OpenMode::Amend;
    Ok(log)
}

fn executor_config(settings: &EmbeddedConfig, mutexes: &Path) -> ExecutorConfig {
    let mut config = ExecutorConfig::in_place(settings.directory.clone(), settings.project.clone());
    config.mutexes = Some(mutexes.to_owned());
    config.terminal = live_directory::terminal(&settings.directory);

    if let Some(working_tree) = &settings.working_tree {
        python_path::redirect(&mut config, working_tree);
        crate::python_environments::activate(&mut config, &settings.directory);
    }

    // A run that a step has started must not inherit the modules of that step's run.
    config
        .environment
        .retain(|(name, _)| name != PINNED_MODULES);
    // The step of an exported run has no shell around it, and keeps the variables of its container.
    if settings.share.is_none() {
        config.pass_env.withhold_shell(&config.environment);
    }
    let copies = settings.directory.join(pinned_modules::DIRECTORY);
    if copies.is_dir() {
        let variable = (PINNED_MODULES.into(), copies.into());
        config.environment.push(variable);
    }
    if settings.working_tree.is_some() {
        crate::fresh_directory::hide_outer_repository(&mut config, &settings.directory);
    }
    if config.terminal.is_some() {
        config.pass_env.withheld.retain(|name| name != "TERM");
    }

    match &settings.share {
        None => config.shared_python = shared_library_dir(&config.environment),
        Some(share) => {
            config.hide(&share.secrets.hidden);
            for (name, value) in &share.variables {
                set_variable(&mut config, name, value.clone());
            }
        }
    }
    config
}

/// Gives all steps a variable, in place of the one that this process has.
pub(crate) fn set_variable(config: &mut ExecutorConfig, name: impl AsRef<OsStr>, value: OsString) {
    let name = name.as_ref();
    config.environment.retain(|(other, _)| other != name);
    config.environment.push((name.to_owned(), value));
}

fn start_worker(
    settings: &EmbeddedConfig,
    identity: WorkerIdentity,
    config: ExecutorConfig,
    stages: Stages,
    coordinator: DriverHandle,
) -> Result<WorkerDriver, Error> {
    let proposer = coordinator.clone();
    stages.on_checkpoint(move |fence| {
        // Proposing fails only if the coordinator has stopped.
        let _ = proposer.propose(Command::Checkpointed { fence });
    });
    let wake = move || {
        // Waking fails only if the coordinator has stopped.
        let _ = coordinator.wake();
    };
    WorkerDriver::start_local(identity, config, stages, wake).map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData => corruption::records_error(&settings.directory, &error),
        _ => cannot_start("start the supervisor process", &error),
    })
}

fn stages(settings: &EmbeddedConfig, blockers: Blockers) -> Result<Stages, Error> {
    let Some(share) = &settings.share else {
        return Ok(stages_in_place(settings, blockers));
    };
    let remote = Box::new(share.store.clone());
    Stages::isolated(&settings.directory, remote, StorageSettings::single_user())
}

/// The stages of a run that shares its project and its state directory with other runs.
fn stages_in_place(settings: &EmbeddedConfig, blockers: Blockers) -> Stages {
    let state = settings.state_dir();
    let workspaces = settings.directory.join(WORKSPACES);
    let blobs = state.join(CATALOG);
    let mut stages = Stages::in_place(&settings.project, &workspaces, &blobs);
    let directories = lock_directories(&settings.project, state);
    stages.locks = Some(PathLocks::new(
        directories,
        settings.directory.clone(),
        blockers,
    ));
    stages
}

/// The worker takes its id from the Raft log, so the id stays the same when the run is resumed.
/// Each start begins a new Raft term, whose number also serves as that of the worker's incarnation.
fn identity(log: &OpenLog, jobs: Option<u32>) -> WorkerIdentity {
    let capacity = local_capacity(jobs);
    WorkerIdentity {
        worker: WorkerId(log.owner.storage.0),
        incarnation: Incarnation {
            number: log.recovered.hard_state.term.0 + 1,
            nonce: u64::from(std::process::id()),
        },
        name: "local".to_owned(),
        cpu_millis: capacity.cpu_millis,
        // Match every label, since there is no other machine that a step could run on.
        labels: vec![(PLACEMENT_WILDCARD.to_owned(), PLACEMENT_WILDCARD.to_owned())],
        binary_version: env!("CARGO_PKG_VERSION").to_owned(),
        enforcement: Enforcement::None,
        namespaces: NamespaceSet::All,
        protocol_version: PROTOCOL_VERSION,
        resources: capacity.amounts,
        ..WorkerIdentity::default()
    }
}

/// Capacity of the local worker: that of this host, unless the user overrides it.
pub fn local_capacity(jobs: Option<u32>) -> LocalCapacity {
    let host_cpus = || std::thread::available_parallelism().map_or(1, usize::from) as u32;
    let cpu_millis = jobs.unwrap_or_else(host_cpus).saturating_mul(1_000);
    let mut amounts = resources::detect_amounts(&resources::detect_gpus());
    if !amounts.iter().any(|(name, _)| name == GPUS) {
        // Otherwise the wildcard for custom resources would also satisfy requests for GPUs.
        amounts.insert(0, (GPUS.to_owned(), 0));
    }
    amounts.insert(0, (PLACEMENT_WILDCARD.to_owned(), u64::MAX));
    LocalCapacity {
        cpu_millis,
        amounts,
    }
}

/// The reason why this host cannot start steps at the moment.
type HostFault = Arc<Mutex<Option<String>>>;

/// The stream between the leader and the worker in this process.
struct InProcessWorker {
    driver: WorkerDriver,
    share: Option<ProcessShare>,
    notices: Sender<String>,
    fault: HostFault,
    /// New streams, which the next `exchange` reports to the leader.
    opened: Vec<StreamNo>,
    /// The current stream.
    stream: StreamNo,
    /// The last number that `reopen` has used. It starts above those that the leader assigns.
    last_stream_number: u64,
}

impl InProcessWorker {
    fn notify(&self, notice: String) {
        // Sending fails if nobody follows the run.
        let _ = self.notices.send(notice);
    }

    /// Opens a new stream after the worker or the leader closed the current one. If both closed it,
    /// the second call is ignored; otherwise each new stream would replace the previous one
    /// forever.
    fn reopen(&mut self, stream: StreamNo) {
        if stream != self.stream {
            return;
        }
        self.last_stream_number += 1;
        self.stream = StreamNo(self.last_stream_number);
        self.opened.push(self.stream);
        self.driver.connected(self.stream, None);
    }
}

/// The worker's hello for the first entry of each leadership. `held` lists the leases of an earlier
/// process.
fn worker_hello(identity: WorkerIdentity, held: Vec<HeldFence>) -> WorkerHello {
    WorkerHello {
        worker: identity.worker,
        incarnation: identity.incarnation,
        name: identity.name,
        cpu_millis: identity.cpu_millis,
        labels: identity.labels,
        binary_version: identity.binary_version,
        enforcement: identity.enforcement,
        namespaces: identity.namespaces,
        protocol_version: identity.protocol_version,
        resources: identity.resources,
        held,
        enforces_pools: true,
        ..WorkerHello::default()
    }
}

impl WorkerTransport for InProcessWorker {
    fn on_local_worker_ready(&mut self, stream: StreamNo, session: Session) {
        self.stream = stream;
        self.driver.connected(stream, Some(session));
    }

    fn send(&mut self, stream: StreamNo, mut message: Sequenced<ToWorker>) {
        if let (Some(share), ToWorker::Start(starts)) = (&self.share, &mut message.message) {
            *starts = share.select_own(std::mem::take(starts));
        }
        self.driver.received(stream, message);
    }

    fn close(&mut self, stream: StreamNo) {
        self.driver.disconnected(stream);
        self.reopen(stream);
    }

    fn exchange(&mut self, arrived: &mut Vec<(StreamNo, StreamEvent)>) -> io::Result<()> {
        let now = clock::now();
        let mut outputs = Vec::new();
        self.driver.tick(now, &mut outputs)?;
        arrived.extend(
            self.opened
                .drain(..)
                .map(|stream| (stream, StreamEvent::Opened)),
        );

        let mut closed = Vec::new();
        for output in outputs {
            match output {
                DriverOutput::Message { stream, message } => {
                    arrived.push((stream, StreamEvent::Message(message)));
                }
                DriverOutput::Closed { stream } => closed.push(stream),
                // This worker has the same lifetime as its only coordinator.
                DriverOutput::Rejected => {}
                DriverOutput::HostFault(fault) => {
                    let notice = match &fault {
                        Some(reason) => format!("cannot start steps: {reason}; retrying"),
                        None => "steps can start again".to_owned(),
                    };
                    self.notify(notice);
                    *self.fault.lock() = fault;
                }
                DriverOutput::StagingFailed(reason) => {
                    self.notify(format!("cannot start a step: {reason}"));
                }
                DriverOutput::SupervisorLost => {
                    self.notify(SUPERVISOR_LOST.to_owned());
                }
            }
        }

        for stream in closed {
            arrived.push((stream, StreamEvent::Closed));
            self.reopen(stream);
        }
        Ok(())
    }

    fn next_wakeup(&self) -> Option<BootTime> {
        Some(self.driver.wakes_at())
    }
}

/// What only the worker in this process knows: the output of attempts, and why steps are waiting.
struct WorkerLogs {
    segments: Arc<LogStore>,
    inspector: Arc<Inspector>,
    mutexes: PathBuf,
    blockers: Blockers,
    fault: HostFault,
}

impl LogReader for WorkerLogs {
    fn host_faults(&self) -> Vec<(Option<WorkerId>, String)> {
        let fault = self.fault.lock();
        fault.iter().map(|reason| (None, reason.clone())).collect()
    }

    fn read(
        &self,
        location: &LogRange,
        visit: &mut dyn FnMut(LogText<&[u8]>) -> bool,
    ) -> Result<(), Error> {
        crate::logs::read(&self.segments.directory(), location, visit)
    }

    fn read_running(
        &self,
        location: &LogRange,
        visit: &mut dyn FnMut(LogText<&[u8]>),
    ) -> Result<(), Error> {
        let Some(location) = self.segments.locate_metrics(location.fence) else {
            return Ok(());
        };
        self.read(&location, &mut |text| {
            visit(text);
            true
        })
    }

    fn live(&self, location: &LogRange, from: u64) -> Result<Option<LiveOutput>, Error> {
        let live = self
            .segments
            .read_live(location.fence, from, crate::logs::READ_CHUNK_BYTES)
            .map_err(|error| crate::logs::read_error(&self.segments.directory(), &error))?;
        Ok(live.map(|live| LiveOutput {
            records: live.texts,
            next: live.next,
        }))
    }

    fn inspect(&self, queries: InspectionQueries) -> Inspections {
        let answer = |(worker, query)| (worker, self.inspector.inspect(&query, &self.segments));
        queries.into_iter().map(answer).collect()
    }

    fn pool_occupancy(&self, pool: &PoolId) -> Option<PoolOccupancy> {
        Some(pool_locks::occupancy(&self.mutexes, pool))
    }

    fn path_holder(&self, step: &str) -> Option<(String, String)> {
        self.blockers
            .get(step)
            .map(|blocker| (blocker.step, blocker.pattern))
    }
}

const PROCESS_LIMIT_HINT: &str = "stop some of this user's processes, or raise `ulimit -u`";

fn cannot_start(action: &str, cause: &io::Error) -> Error {
    let error =
        Error::new(Code::Storage, format!("cannot {action}")).with_detail(cause.to_string());
    match cause.kind() {
        io::ErrorKind::WouldBlock => error.with_help(PROCESS_LIMIT_HINT),
        // The process exited before its first message.
        io::ErrorKind::BrokenPipe | io::ErrorKind::UnexpectedEof => error
            .with_detail("the process exited immediately")
            .with_help(PROCESS_LIMIT_HINT),
        _ => error,
    }
}
