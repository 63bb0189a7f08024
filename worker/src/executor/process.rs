//! The process executor: starts leased trials through the supervisor and reports their ends.

mod adopt;
mod config;
mod refusal;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use dagmar_common::data::is_object;
use dagmar_common::graph::{Function, TaskCommand};
use dagmar_common::ids::Fence;
use dagmar_common::lease::{Outcome, Start};
use dagmar_common::limits::LOG_BYTES_MAX;
use dagmar_common::time::{BootTime, Span};
use dagmar_supervisor::limits::NEVER;
use dagmar_supervisor::packed::Packed;
use dagmar_supervisor::protocol::{Cause, Request, RequestBatch, Spawn};
use rustix::io::Errno;
use tracing::{debug, warn};

pub(super) use adopt::restored;
pub use config::Config;
use refusal::StartRefusal;

use super::command_line::{CommandLine, command_line};
use super::gpus::Gpus;
use super::journal::{self, Journal};
use super::listener::Listener;
use super::trials::{Report, Running, Shared, Trials};
use super::unread;
use crate::logs::segments::Segments;
use crate::mutexes;
use crate::records::{self, Leftovers, OpenTrial, RecordedTrial, Records, naming};
use crate::run_as;
use crate::stages::{Ended, Workspace, directory_of, objects_of};
use crate::supervisor::{Mark, Supervisor};
use crate::task::environment::Prepared;
use crate::task::python::Python;
use crate::task::secret_cache::SecretCaches;
use crate::task::warm::ColdSteps;
use crate::task::{exports, outputs, secrets};

/// A running executor. When it is dropped, [`OnDisconnect`] decides about its processes.
pub struct Processes {
    pub(crate) supervisor: Supervisor,
    shared: Arc<Shared>,
    directory: Packed,
    /// `directory` as a path.
    project: PathBuf,
    python: Python,
    /// The environment of the worker, for secrets.
    environment: Vec<(OsString, OsString)>,
    secret_caches: Arc<SecretCaches>,
    workspaces: PathBuf,
    mutexes: Option<PathBuf>,
    terminal: Option<PathBuf>,
    grace_us: u64,
    outlives: bool,
    left: BTreeMap<Fence, OpenTrial>,
    /// Trials adopted from an earlier daemon.
    adopted: BTreeMap<Fence, Cause>,
    follows_crash: bool,
    /// The supervisor was started by an earlier daemon.
    is_adopted: bool,
}

/// Kills the processes that an earlier daemon left in `root`, and returns their number. Call it
/// before new trials start there.
pub fn sweep(root: &Path) -> io::Result<usize> {
    Ok(Leftovers::read(&root.join(records::FILE))?.sweep())
}

impl Processes {
    /// Kills the processes of an earlier daemon and starts a supervisor, which never runs trials of
    /// more than `cpu_millis` at once. `report` is called with batches of reports, on a thread of
    /// its own.
    pub fn start(
        config: &Config,
        cpu_millis: u32,
        report: impl FnMut(Vec<Report>) + Send + 'static,
    ) -> io::Result<Self> {
        let logs = Arc::new(Segments::open(&config.root.join("logs"))?);
        Processes::with_logs(logs, config, cpu_millis, report)
    }

    /// Like [`start`](Self::start), but reuses the logs of a supervisor that died, so that readers
    /// of output are not interrupted.
    pub fn with_logs(
        logs: Arc<Segments>,
        config: &Config,
        cpu_millis: u32,
        mut report: impl FnMut(Vec<Report>) + Send + 'static,
    ) -> io::Result<Self> {
        let journal = config.root.join(journal::FILE);
        let begun = config.root.join(records::FILE);
        unread::wait_for_writer(&config.root);
        let starts = journal::read(&journal).map_err(naming(&journal))?;
        let mut left = Leftovers::read(&begun).map_err(naming(&begun))?;
        let killed = left.sweep();
        if killed > 0 {
            warn!("killed {killed} processes that an earlier worker had left");
        }
        let mark = Mark::random()?;
        let mut hello = RequestBatch::default();
        let python = config.python()?;
        let trials = Trials {
            running: HashMap::new(),
            environments: config.environments(&python, &mut hello),
            records: Records::create(&begun, &mark, left.open.clone()).map_err(naming(&begun))?,
            gpus: Gpus::new(config.gpus.clone()),
            journal: Journal::create(&journal, BTreeMap::new()).map_err(naming(&journal))?,
            unconfirmed: BTreeSet::new(),
            workspaces: HashMap::new(),
            cold: ColdSteps::default(),
            ended: HashMap::new(),
            waiting: RequestBatch::default(),
            lost: false,
        };
        let shared = Shared::new(trials, logs);
        let mut listener = Listener::new(shared.clone());
        unread::recover(config, &starts, &mut left.open, &shared, &mut listener);
        let (program, on_disconnect) = (&config.program, &config.on_disconnect);
        let supervisor =
            Supervisor::start(program, mark, cpu_millis, on_disconnect, move |notice| {
                let reports = listener.take(notice);
                if !reports.is_empty() {
                    report(reports);
                }
            })?;
        if !config.outlives() {
            hello.push(&Request::Deadline { at_us: NEVER });
        }
        supervisor.greet(&hello)?;
        let follows_crash = left.is_of_this_boot();
        let processes = Processes::of(config, supervisor, shared, left.open, BTreeMap::new())?;
        Ok(Processes { follows_crash, ..processes })
    }

    fn of(
        config: &Config,
        supervisor: Supervisor,
        shared: Arc<Shared>,
        left: BTreeMap<Fence, OpenTrial>,
        adopted: BTreeMap<Fence, Cause>,
    ) -> io::Result<Self> {
        let mut directory = Packed::new();
        if !directory.push(config.directory.as_os_str().as_bytes()) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "a directory with a NUL"));
        }
        let project = config.directory.clone();
        let python = config.python()?;
        Ok(Processes {
            supervisor,
            shared,
            directory,
            project,
            python,
            environment: config.for_secrets(),
            secret_caches: config.secret_caches.clone(),
            workspaces: config.workspaces.clone(),
            mutexes: config.mutexes.clone(),
            terminal: config.terminal.clone(),
            grace_us: config.grace.0,
            outlives: config.outlives(),
            left,
            adopted,
            is_adopted: false,
            follows_crash: false,
        })
    }

    /// Whether an earlier daemon died while its host stayed up, so that one of its trials may be to
    /// blame.
    pub fn follows_crash(&self) -> bool {
        self.follows_crash
    }

    /// Takes the trials that an earlier daemon requested and the leader has not acknowledged.
    pub fn take_leftovers(&mut self) -> BTreeMap<Fence, OpenTrial> {
        std::mem::take(&mut self.left)
    }

    /// Deletes the records of trials whose outcomes were acknowledged.
    pub fn forget(&self, fences: &[Fence]) {
        let mut trials = self.shared.trials();
        for fence in fences {
            trials.records.ended(*fence);
            trials.journal.end(*fence);
        }
        if self.outlives {
            let mut batch = RequestBatch::default();
            fences.iter().for_each(|fence| batch.push(&Request::Acknowledge { fence: fence.0 }));
            self.send(&batch);
        }
    }

    /// Compacts the trial files, dropping ended trials. `is_idle` means that the agent has none.
    pub fn clean(&self, is_idle: bool) -> io::Result<()> {
        self.shared.trials().clean(is_idle)
    }

    pub fn logs(&self) -> &Arc<Segments> {
        &self.shared.logs
    }

    /// Gives a trial its workspace, right before [`run`](Self::run) starts it there.
    pub fn assign_workspace(&self, fence: Fence, workspace: Workspace) {
        self.shared.trials().workspaces.insert(fence, workspace);
    }

    /// Takes the trial of [`Report::Ended`], to store its files.
    pub fn take_ended(&self, fence: Fence) -> Option<Ended> {
        self.shared.trials().ended.remove(&fence)
    }

    /// Records the outcome of a published trial before the agent sees it. Only then may the trial's
    /// files be deleted: a daemon killed earlier has to publish it again.
    pub fn record(&self, outcome: &Outcome, ended: Ended) {
        let records = &mut self.shared.trials().records;
        records.finished(outcome);
        if let Err(error) = records.write() {
            warn!("cannot record a finished step, which runs again after a crash: {error}");
        }
        outputs::remove(&ended.output, true);
    }

    /// Starts trials. Returns reports for those that could not start; the others are reported by
    /// the listener.
    pub fn run(&self, starts: &[Start]) -> Vec<Report> {
        let mut reports = Vec::new();
        let mut trials = self.shared.trials();
        let mut spawns = RequestBatch::default();
        let mut asked = Vec::with_capacity(starts.len());
        for start in starts {
            let fence = start.fence;
            match self.request_spawn(&mut trials, start, &mut spawns) {
                Ok(()) => asked.push(fence),
                Err(refusal) => {
                    trials.gpus.release(fence);
                    reports.push(refusal.report(fence));
                }
            }
        }
        let spawns_asked = asked.len();
        let needs_fsync = starts.iter().any(|start| !start.task.care.is_none());
        let segment = self.shared.logs.current();
        let journaled = trials.journal_starts(starts, segment);
        let recorded = trials.records.write().and_then(|()| trials.records.sync(needs_fsync));
        if let Err(error) = journaled.and(recorded) {
            // Lease rule L10: without a start record no start.
            let reason = format!("cannot record the start of steps: {error}");
            for fence in asked {
                if let Some(running) = trials.end(fence) {
                    outputs::remove(&running.output, running.given.is_some());
                }
                reports.push(Report::StagingFailed { fence, reason: reason.clone() });
            }
            spawns.clear();
        } else {
            asked.iter().for_each(|fence| self.shared.logs.begin(*fence));
        }
        debug!(trials = spawns_asked, "the supervisor is asked to start");
        // Sent under the lock, so that no spawn overtakes the environment that it names. This
        // does not block for long, because the supervisor never stops reading.
        let mut batch = std::mem::take(&mut trials.waiting);
        batch.append(&spawns);
        self.send(&batch);
        batch.clear();
        trials.waiting = batch;
        reports
    }

    fn request_spawn(
        &self,
        trials: &mut Trials,
        start: &Start,
        spawns: &mut RequestBatch,
    ) -> Result<(), StartRefusal> {
        let fence = start.fence;
        let workspace = trials.workspaces.remove(&fence);
        let Function::Process(command) = &start.task.function else {
            warn!("trial {fence} is no process; returned");
            return Err(StartRefusal::Returned(None));
        };
        if trials.lost || trials.running.contains_key(&fence) {
            return Err(StartRefusal::Returned(None));
        }
        let project = self.base(workspace.as_ref());
        let words = self.words(start, command, workspace.as_ref())?;
        let (roots, secret_cache) = ([project, &self.project], self.secret_caches.of(start));
        let secrets = secrets::look_up(&start.task, &self.environment, &secret_cache, roots)
            .map_err(|why| StartRefusal::never(fence, &why, Errno::NOKEY))?;
        if !trials.gpus.take(fence, &start.task) {
            return Err(StartRefusal::Returned(None));
        }
        let lock = self.lock_of(start)?;
        let own = &words.variables(&start.task, &self.environment, &secrets.variables);
        let waiting = &mut trials.waiting;
        let prepared = trials.environments.prepare(start, words.collects_exports, own, waiting);
        let prepared = prepared.map_err(|error| StartRefusal::without_parameters(fence, &error))?;
        let Prepared { key, number, mut additions, output } = prepared;
        trials.gpus.add_variable(start, &mut additions);
        let place = (project, workspace.is_some());
        let python = (&self.python, words.environment.as_ref());
        let may_fork = self.terminal.is_none() && !self.is_adopted;
        let fork = may_fork.then(|| trials.cold.ask(python, start, place, &mut additions, spawns));
        let directory = self.working_dir_of(start, workspace.as_ref());
        let publishes = self.publishes(start, workspace.as_ref(), &output)?;
        push_lock_and_secrets(fence, lock.as_ref(), &secrets.values, spawns);
        spawns.push(&Request::Spawn(Spawn {
            fence: fence.0,
            environment: number,
            additions: additions.view(),
            directory: directory.as_ref().unwrap_or(&self.directory).view(),
            words: words.words.view(),
            time_limit_us: start.task.time_limit.map(|limit| limit.0),
            grace_us: self.grace_us,
            output_max: LOG_BYTES_MAX,
            exclusive: start.task.care.exclusive,
            cpu_millis: start.task.resources.cpu_millis,
        }));
        trials.records.asked(fence, recorded(start));
        let running = Running {
            key,
            output,
            given: words.collects_exports.then(|| start.scope.clone()),
            returns: start.task.returns.clone(),
            masks: secrets.masks(),
            kinds: Arc::clone(&start.kinds),
            program: words.program,
            environment: words.environment,
            fork: fork.flatten(),
            began: None,
            place: (start.task.clone(), directory_of(&start.task, project)),
            publishes,
            workspace,
        };
        trials.running.insert(fence, running);
        Ok(())
    }

    fn words(
        &self,
        start: &Start,
        line: &TaskCommand,
        workspace: Option<&Workspace>,
    ) -> Result<CommandLine, StartRefusal> {
        let (task, project, terminal) = (&start.task, self.base(workspace), &self.terminal);
        let inspected = workspace.map(Workspace::python);
        let words = inspected.unwrap_or_else(|| self.python.environment(task)).and_then(|found| {
            let python = (&self.python, found);
            run_as::impersonate(|| command_line(line, task, python, project, terminal.as_deref()))
        });
        words.map_err(|why| StartRefusal::never(start.fence, &why, Errno::INVAL))
    }

    /// The working directory of a trial; None for the default one.
    fn working_dir_of(&self, start: &Start, workspace: Option<&Workspace>) -> Option<Packed> {
        if workspace.is_none() && start.task.surroundings.working_dir.is_none() {
            return None;
        }
        let base = self.base(workspace);
        let path = match start.task.surroundings.container {
            None => directory_of(&start.task, base),
            // The working directory exists only inside the container.
            Some(_) => base.to_owned(),
        };
        let mut directory = Packed::new();
        directory.push(path.as_os_str().as_bytes()).then_some(directory)
    }

    /// The directory to which the working directory of a task is relative.
    fn base<'a>(&'a self, workspace: Option<&'a Workspace>) -> &'a Path {
        workspace.map_or(&self.project, Workspace::path)
    }

    /// Whether the trial goes through the publishing stage when it ends.
    fn publishes(
        &self,
        start: &Start,
        workspace: Option<&Workspace>,
        output: &Path,
    ) -> Result<bool, StartRefusal> {
        if !start.task.catalog.put.is_empty() {
            // While this file exists, an unread exit is not an outcome: the artifacts are not
            // stored.
            exports::recreate(output)
                .map_err(|error| StartRefusal::unwritten("the outputs", &error))?;
            return Ok(true);
        }
        let gets_objects = start.task.catalog.get.iter().any(|pattern| is_object(pattern));
        let has_objects = || objects_of(&self.workspaces, start.fence).exists();
        Ok(start.task.cache || workspace.is_some() || (gets_objects && has_objects()))
    }

    /// The lock that the supervisor must hold for a trial with a mutex: its file and its holder.
    fn lock_of(&self, start: &Start) -> Result<Option<Packed>, StartRefusal> {
        let (Some(directory), Some(name)) = (&self.mutexes, &start.task.mutex) else {
            return Ok(None);
        };
        let unwritten = |error| StartRefusal::unwritten("the mutexes", &error);
        let file = mutexes::file(directory, name).map_err(unwritten)?;
        let holder = format!("{}/{}", start.name.run_id, start.name.path);
        let mut lock = Packed::new();
        let is_valid = lock.push(file.as_os_str().as_bytes()) && lock.push(holder.as_bytes());
        if is_valid { Ok(Some(lock)) } else { Err(unwritten(io::ErrorKind::InvalidInput.into())) }
    }

    /// Sends TERM, then KILL after the grace period. The trials are reported as cancelled, or as
    /// returned if they never started.
    pub fn cancel(&self, fences: &[Fence]) {
        let mut batch = RequestBatch::default();
        debug!(trials = fences.len(), "the supervisor is asked to stop");
        for fence in fences {
            batch.push(&Request::Stop { fence: fence.0, grace_us: self.grace_us });
        }
        self.send(&batch);
        self.supervisor.resume();
    }

    /// Sends KILL at once. The trials are reported as returned.
    pub fn kill(&self, fences: &[Fence]) {
        let mut batch = RequestBatch::default();
        debug!(trials = fences.len(), "the supervisor is asked to kill");
        for fence in fences {
            batch.push(&Request::Kill { fence: fence.0 });
        }
        self.send(&batch);
    }

    /// Recalls trials that have not started.
    pub fn recall(&self, fences: &[Fence]) {
        let mut batch = RequestBatch::default();
        fences.iter().for_each(|fence| batch.push(&Request::Recall { fence: fence.0 }));
        self.send(&batch);
    }

    /// Moves the time at which the supervisor ends exclusive tasks.
    pub fn set_deadline(&self, deadline: BootTime) {
        let mut batch = RequestBatch::default();
        batch.push(&Request::Deadline { at_us: deadline.0 });
        self.send(&batch);
    }

    /// Writes the tasks' output so far to disk; called by a timer.
    pub fn checkpoint(&self) {
        self.shared.logs.checkpoint();
        self.shared.kills.sample(Instant::now());
    }

    /// Stops all tasks and the supervisor, and waits for their end.
    pub fn shut_down(&self) {
        self.supervisor.shut_down(Span(self.grace_us).as_std());
    }

    fn send(&self, batch: &RequestBatch) {
        if let Err(error) = self.supervisor.send(batch) {
            // The listener notices the same and returns all trials.
            warn!("cannot reach the supervisor: {error}");
        }
    }
}

fn recorded(start: &Start) -> RecordedTrial {
    let cpu_millis = start.task.resources.cpu_millis;
    RecordedTrial { run: start.name.run, path: start.name.path.clone(), cpu_millis }
}

/// Sends what the supervisor must know before it starts a trial.
fn push_lock_and_secrets(
    fence: Fence,
    lock: Option<&Packed>,
    secrets: &Packed,
    spawns: &mut RequestBatch,
) {
    if let Some(lock) = lock {
        spawns.push(&Request::Lock { fence: fence.0, lock: lock.view() });
    }
    if !secrets.view().is_empty() {
        spawns.push(&Request::Secrets { fence: fence.0, values: secrets.view() });
    }
}
