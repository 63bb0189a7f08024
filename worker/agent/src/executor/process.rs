//! The process executor: starts leased trials through the supervisor and reports their ends.
//!
//! Each tenant has one `TrialRunner`. For a trial, it builds the command line and the environment,
//! records the start on disk, and only then sends it to the supervisor, so that the next daemon
//! knows what may be running. Exits come back through `listener`. Trials are keyed by fence.

mod adopt;
mod config;
mod refusal;
mod resident_trials;

use std::ffi::OsString;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

pub(super) use adopt::restore_running;
pub use config::{ExecutorConfig, SyncRequest};
use dagmar_environment::container::{LOGIN_VARIABLE, ProgramInstaller, SelectedAccess};
use dagmar_environment::host::error_text::single_line;
use dagmar_environment::host::log_context::trial_span;
use dagmar_environment::host::run_as;
use dagmar_environment::host::supervisor::{
    RequestSender, SupervisorClient, SupervisorMark, wait_for_unread_file,
};
use dagmar_environment::host::trial_records::{
    self, Leftovers, OpenTrial, RecordedTrial, TrialRecords, with_path,
};
use dagmar_environment::local::pool_locks;
use dagmar_environment::task::environment::TrialEnvironment;
use dagmar_environment::task::homes::RunHome;
use dagmar_environment::task::location::task_directory;
use dagmar_environment::task::python::PythonSdk;
use dagmar_environment::task::resident_functions::{cpu_share, resident_kind};
use dagmar_environment::task::secrets::TaskSecrets;
use dagmar_environment::task::variables::{
    CONCURRENCY, EDITABLE_ROOT, SHORT_CALLS, TRACE_REPORT, TRACED,
};
use dagmar_environment::task::warm_start::{ForkContext, StepKey};
use dagmar_environment::task::{exported_variables, outputs, ranks, secrets};
use dagmar_files::logs::metrics::MetricFile;
use dagmar_files::logs::segments::LogStore;
use dagmar_files::{Attempt, EndedTrial, Workspace, returns_data};
use dagmar_supervisor::limits::NO_DEADLINE;
use dagmar_supervisor::masks::Masks;
use dagmar_supervisor::packed::PackedStrings;
use dagmar_supervisor::protocol::{ExitCause, Request, RequestBatch, ResidentKind, Spawn, Wait};
use dagmar_supervisor::variables::Variables;
use dagmar_types::collections::SortedMap;
use dagmar_types::graph::{Function, TaskCommand};
use dagmar_types::ids::Fence;
use dagmar_types::lease::{AddedWork, Outcome, StartTrial};
use dagmar_types::limits::{FINALIZER_TIMEOUT, LOG_BYTES_MAX};
use dagmar_types::pool::PoolId;
use dagmar_types::scope::Scope;
use dagmar_types::step_path::format_step_reference;
use dagmar_types::time::BootTime;
use refusal::StartRefusal;
use rustix::io::Errno;
use tracing::{debug, warn};

use super::backlog::BacklogGuard;
use super::command_line::{CommandLine, command_line};
use super::disk_use::{DiskCulprit, TrialFiles};
use super::journal::{self, Journal};
use super::listener::Listener;
use super::trials::{RunningTrial, Shared, TrialReport, Trials};
use super::{TaskLaunch, exit_recovery};

/// A running executor. When it is dropped, [`OnDisconnect`] decides about its processes.
pub struct TrialRunner {
    /// Declared first, so that the backlog is closed first. Dropping `supervisor` waits for the
    /// listener, which may itself be waiting for room in the backlog.
    _backlog: BacklogGuard,
    pub(crate) supervisor: SupervisorClient,
    shared: Arc<Shared>,
    config: ExecutorConfig,
    /// The directory of the project, in the form in which it is sent to the supervisor.
    packed_project: PackedStrings,
    python: PythonSdk,
    container_program: ProgramInstaller,
    /// The environment of the worker, for secrets.
    environment: Vec<(OsString, OsString)>,
    leftovers: SortedMap<Fence, OpenTrial>,
    /// Trials adopted from an earlier daemon.
    adopted: SortedMap<Fence, ExitCause>,
    follows_crash: bool,
    /// The latest deadline of exclusive tasks, or 0.
    deadline_us: AtomicU64,
}

/// What a trial runs, and where.
struct SpawnPlan<'a> {
    start: &'a StartTrial,
    workspace: Option<&'a Workspace>,
    /// The project, or the trial's copy of it.
    project: &'a Path,
    access: SelectedAccess,
    line: CommandLine,
    /// None if the trial does not run under the tracer.
    tracer_report: Option<PathBuf>,
}

/// What this host has set aside for a trial.
struct Reservation {
    pool_lock: Option<PackedStrings>,
    attempt: Option<Arc<Attempt>>,
    attempt_variables: Variables,
    home: Option<Arc<RunHome>>,
    home_variables: Vec<(String, Vec<u8>)>,
    /// The set of the resident process that serves it, and the kind of that process.
    resident: Option<(u64, ResidentKind)>,
}

impl TrialRunner {
    /// Kills the processes of an earlier daemon and starts a supervisor, which never runs trials of
    /// more than `cpu_millis` at once. `report` is called with batches of reports, on a thread of
    /// its own.
    pub fn start(
        config: &ExecutorConfig,
        cpu_millis: u32,
        report: impl FnMut(Vec<TrialReport>) + Send + 'static,
    ) -> io::Result<Self> {
        let logs = Arc::new(LogStore::open(&config.root.join("logs"))?);
        TrialRunner::with_logs(logs, config, cpu_millis, report)
    }

    /// Like [`start`](Self::start), but reuses the logs of a supervisor that died, so that readers
    /// of output are not interrupted.
    pub fn with_logs(
        logs: Arc<LogStore>,
        config: &ExecutorConfig,
        cpu_millis: u32,
        report: impl FnMut(Vec<TrialReport>) + Send + 'static,
    ) -> io::Result<Self> {
        let journal_path = config.root.join(journal::FILE);
        let records_path = config.root.join(trial_records::FILE);
        // Read what the previous supervisor and daemon left, and kill their processes.
        wait_for_unread_file(&config.root);
        let mut leftovers = Leftovers::read(&records_path).map_err(with_path(&records_path))?;
        if !leftovers.is_from_this_boot() {
            exit_recovery::discard(config)?;
        }
        let starts = journal::read(&journal_path).map_err(with_path(&journal_path))?;
        let killed = leftovers.sweep();
        if killed > 0 {
            warn!("killed {killed} processes left by a previous worker");
        }

        if let Some(limits) = &config.limits
            && let Some(cgroups) = &limits.cgroups
        {
            cgroups.parents().remove_abandoned();
        }

        // Start new records, carrying over the trials that are not acknowledged yet.
        let mark = SupervisorMark::random()?;
        let mut hello = RequestBatch::default();
        let python = config.install_python()?;
        let environments = config.environments(&python, &mut hello);
        let records = TrialRecords::create(&records_path, &mark, leftovers.open.clone())
            .map_err(with_path(&records_path))?;
        let gpus = config.gpu_allocator();
        let journal =
            Journal::create(&journal_path, SortedMap::new()).map_err(with_path(&journal_path))?;
        let trials = Trials::new(environments, records, journal, gpus);

        // The processes that held GPUs are gone.
        config.gpu_claims.clear();
        let shared = Shared::new(trials, logs, config);
        let mut listener = Listener::new(shared.clone());
        // This must precede the start of the supervisor, which replaces the file of unread events.
        exit_recovery::recover(config, &starts, &mut leftovers.open, &shared, &mut listener);
        let program = &config.supervisor_binary;
        let on_disconnect = &config.on_disconnect;
        let listen = listener.forward_to(report);
        let supervisor = SupervisorClient::start(program, mark, cpu_millis, on_disconnect, listen)?;
        if !config.outlives_daemon() {
            hello.push(&Request::Deadline { at_us: NO_DEADLINE });
        }

        supervisor.send_initial(&hello)?;
        let follows_crash = leftovers.is_from_this_boot();
        let runner =
            TrialRunner::new(config, supervisor, shared, leftovers.open, SortedMap::new())?;
        Ok(TrialRunner {
            follows_crash,
            ..runner
        })
    }

    fn new(
        config: &ExecutorConfig,
        supervisor: SupervisorClient,
        shared: Arc<Shared>,
        leftovers: SortedMap<Fence, OpenTrial>,
        adopted: SortedMap<Fence, ExitCause>,
    ) -> io::Result<Self> {
        let packed_project = PackedStrings::from_words([&config.directory]).ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::InvalidInput,
                "the directory name contains NUL",
            )
        })?;

        let python = config.install_python()?;
        if let Some(limits) = &shared.limits {
            limits.share_with(&supervisor);
        }
        let pid = *shared.supervisor_pid.get_or_init(|| supervisor.pid());
        let requests = RequestSender::new(&supervisor);
        shared.inspector.add_supervisor(pid, requests);

        Ok(TrialRunner {
            _backlog: BacklogGuard(shared.backlog.clone()),
            supervisor,
            shared,
            config: config.clone(),
            packed_project,
            python,
            container_program: ProgramInstaller::new(&config.root),
            environment: config.secret_variables(),
            leftovers,
            adopted,
            deadline_us: AtomicU64::new(0),
            follows_crash: false,
        })
    }

    /// Whether an earlier daemon died while its host stayed up, so that one of its trials may be to
    /// blame.
    pub fn follows_crash(&self) -> bool {
        self.follows_crash
    }

    /// Takes the trials that an earlier daemon requested and the leader has not acknowledged.
    pub fn take_leftovers(&mut self) -> SortedMap<Fence, OpenTrial> {
        std::mem::take(&mut self.leftovers)
    }

    /// Deletes the records of trials whose outcomes were acknowledged.
    pub fn acknowledge(&self, fences: &[Fence]) {
        let mut trials = self.shared.trials();
        for fence in fences {
            trials.records.acknowledged(*fence);
            trials.journal.remove(*fence);
        }
        if self.config.outlives_daemon() {
            self.send_all(
                fences
                    .iter()
                    .map(|fence| Request::Acknowledge { fence: fence.0 }),
            );
        }
    }

    /// Compacts the trial files, dropping ended trials. `is_idle` means that the agent has none.
    pub fn compact(&self, is_idle: bool) -> io::Result<()> {
        self.shared.trials().compact(is_idle)
    }

    pub fn logs(&self) -> &Arc<LogStore> {
        &self.shared.logs
    }

    /// Gives a trial its workspace, right before [`run`](Self::run) starts it there.
    pub fn assign_workspace(&self, fence: Fence, workspace: Workspace) {
        self.shared.trials().workspaces.insert(fence, workspace);
    }

    /// Gives up the workspace and the GPUs of a trial that will not be run after all.
    pub fn discard(&self, fence: Fence) {
        let mut trials = self.shared.trials();
        trials.workspaces.remove(&fence);
        trials.gpus.release(fence);
    }

    /// Gives up the GPUs of a trial that cannot start yet.
    pub fn release_gpus(&self, fence: Fence) {
        self.shared.trials().gpus.release(fence);
    }

    /// Takes the trial of [`TrialReport::NeedsPublishing`], to store its files.
    pub fn take_ended(&self, fence: Fence) -> Option<EndedTrial> {
        self.shared.trials().ended.remove(&fence)
    }

    /// Notes that the outputs of a trial no longer wait to be published.
    pub fn release_outputs(&self, fence: Fence) {
        self.shared.backlog.remove(fence);
    }

    /// Records the outcome of a published trial before the agent sees it. Only then may the trial's
    /// files be deleted: a daemon killed earlier has to publish it again.
    pub fn record_outcome(&self, outcome: &Outcome, ended: EndedTrial) {
        let records = &mut self.shared.trials().records;
        records.finished(outcome);
        if let Err(error) = records.write() {
            warn!("cannot record a finished step, so it would run again after a crash: {error}");
            // Keep the output files: after a crash, they would be the only copy.
            return;
        }
        let may_have_exports = true;
        outputs::remove(&ended.output, may_have_exports);
        if ended.task.is_traced() {
            outputs::remove_report(&ended.output);
        }
    }

    /// Starts trials. Returns reports for those that could not start; the others are reported by
    /// the listener.
    pub fn run(&self, starts: &[StartTrial]) -> Vec<TrialReport> {
        let mut reports = Vec::new();
        let mut trials = self.shared.trials();
        let mut spawns = RequestBatch::default();
        let mut requested = Vec::with_capacity(starts.len());
        for start in starts {
            let fence = start.fence;
            match self.request_spawn(&mut trials, start, &mut spawns) {
                Ok(()) => requested.push(fence),
                Err(refusal) => {
                    trials.gpus.release(fence);
                    reports.push(refusal.into_report(fence));
                }
            }
        }

        let requested_count = requested.len();
        if let Err(error) = self.record_starts(&mut trials, starts) {
            // Lease rule L10: a trial must not start unless its start is recorded.
            let reason = format!("cannot record step starts: {error}");
            for fence in requested {
                if let Some(running) = trials.remove(fence) {
                    running.remove_outputs();
                }
                reports.push(TrialReport::StagingFailed {
                    fence,
                    reason: reason.clone(),
                });
            }
            spawns.clear();
        } else {
            for fence in requested.iter() {
                self.shared.logs.start(&self.config.namespace, *fence);
            }
        }

        debug!(
            trials = requested_count,
            "sending start requests to the supervisor"
        );

        // Sent under the lock, so that no spawn overtakes the environment that it names. This
        // does not block for long, because the supervisor never stops reading.
        let mut batch = std::mem::take(&mut trials.pending_requests);
        batch.append(&spawns);
        self.send(&batch);
        batch.clear();
        trials.pending_requests = batch;
        reports
    }

    /// Writes the starts to the journal and the trial records. Both are tried even if one fails.
    fn record_starts(&self, trials: &mut Trials, starts: &[StartTrial]) -> io::Result<()> {
        // Only steps with guarantees need their start to survive a power failure.
        let is_durable = starts.iter().any(|start| !start.task.guarantees.is_none());
        let segment = self.shared.logs.current();
        let journaled = trials.journal_starts(starts, segment);
        let recorded = trials
            .records
            .write()
            .and_then(|()| trials.records.sync(is_durable));
        journaled.and(recorded)
    }

    /// Registers a trial as running, and adds the requests that start it to `spawns`.
    fn request_spawn(
        &self,
        trials: &mut Trials,
        start: &StartTrial,
        spawns: &mut RequestBatch,
    ) -> Result<(), StartRefusal> {
        let fence = start.fence;
        let span = trial_span(&start.name).entered();
        let workspace = trials.workspaces.remove(&fence);
        let Function::Process(command) = &start.task.function else {
            warn!("lease {fence} is not for a process; returning the step to the queue");
            return Err(StartRefusal::Returned);
        };
        if trials.is_disconnected || trials.running.contains_key(&fence) {
            return Err(StartRefusal::Returned);
        }

        // The command line of a container names its GPUs.
        self.allocate(trials, start)
            .map_err(|error| StartRefusal::no_gpus(&error))?;
        let plan = self.plan_spawn(trials, start, command, workspace.as_ref())?;
        let (secrets, masks) = self.resolve_secrets(&plan)?;
        let reservation = self.reserve(&plan)?;
        if let Some(attempt) = &reservation.attempt {
            attempt.prepare_channel(plan.project, masks.as_ref());
        }
        let environment = self.prepare_environment(trials, &plan, &reservation, &secrets)?;

        let fork_step = self.request_fork(trials, &plan, &reservation, &environment, spawns);
        mark_pending_artifacts(start, &environment.output)?;
        let may_store_files = may_store_files(start, plan.workspace);
        push_pace(start, spawns);
        let pool_lock = reservation.pool_lock.as_ref();
        push_lock_and_secrets(start, pool_lock, &secrets.values, spawns);
        resident_trials::push_requests(start, reservation.resident, spawns);
        self.push_spawn(&plan, &environment, spawns);

        let recorded = RecordedTrial {
            run: start.name.run,
            path: start.name.path.clone(),
            cpu_millis: cpu_share(&start.task),
        };
        trials.records.requested(fence, recorded);
        let running = RunningTrial {
            span: span.clone(),
            metrics: Arc::new(MetricFile::new(fence, &environment.output, masks.clone())),
            scope_key: environment.key,
            output: environment.output,
            parameters: plan
                .line
                .collects_exports
                .then(|| given_parameters(start, reservation.attempt.as_deref())),
            masks,
            kinds: Arc::clone(&start.kinds),
            program: plan.line.program,
            fork_step,
            started_at: None,
            files: None,
            disk_fault: None,
            task: start.task.clone(),
            directory: task_directory(&start.task, plan.project),
            may_store_files,
            workspace,
            attempt: reservation.attempt,
            home: reservation.home,
        };
        running.continue_metrics();
        trials.running.insert(fence, running);
        Ok(())
    }

    fn plan_spawn<'a>(
        &'a self,
        trials: &Trials,
        start: &'a StartTrial,
        command: &TaskCommand,
        workspace: Option<&'a Workspace>,
    ) -> Result<SpawnPlan<'a>, StartRefusal> {
        let access = self
            .config
            .containers
            .select(&start.task)
            .map_err(|error| StartRefusal::permanent(single_line(&error), Errno::INVAL))?;
        let tracer_report = self.prepare_tracer_report(trials, start);
        let line =
            self.command_line_for(start, command, workspace, &access, tracer_report.as_deref())?;
        Ok(SpawnPlan {
            start,
            workspace,
            project: self.base_dir(workspace),
            access,
            line,
            tracer_report,
        })
    }

    fn resolve_secrets(
        &self,
        plan: &SpawnPlan<'_>,
    ) -> Result<(TaskSecrets, Option<Masks>), StartRefusal> {
        let start = plan.start;
        let roots = [plan.project, &self.config.directory];
        let secret_cache = self.config.secret_caches.for_trial(start);
        let secrets = secrets::look_up(&start.task, &self.environment, &secret_cache, roots)
            .map_err(|error| StartRefusal::permanent(error, Errno::NOKEY))?;

        // The memory is freed when other trials end, so this is no failure of the step.
        if !self.config.secret_caches.has_room_for_masks(&secrets) {
            return Err(StartRefusal::Returned);
        }
        let masks = self
            .config
            .secret_caches
            .masks(&secrets)
            .map_err(|error| StartRefusal::permanent(error, Errno::TOOBIG))?;
        Ok((secrets, masks))
    }

    fn reserve(&self, plan: &SpawnPlan<'_>) -> Result<Reservation, StartRefusal> {
        let start = plan.start;
        let pool_lock = self.pool_lock(start)?;

        let mut attempt_variables = Variables::default();
        let attempt = self
            .config
            .attempts
            .as_ref()
            .map(|attempts| attempts.begin(start, &mut attempt_variables))
            .transpose()
            .map_err(|error| StartRefusal::write_failed("the scratch directories", &error))?;
        self.add_python_environment(attempt.as_deref(), plan, &mut attempt_variables);

        let homes = self.config.homes.as_ref();
        let home = homes.map(|homes| homes.acquire(start.name.run)).transpose();
        let home =
            home.map_err(|error| StartRefusal::write_failed("the home directories", &error))?;
        let home_variables = match &home {
            Some(home) => home.variables(&start.task),
            None => Vec::new(),
        };

        let process_set = self.residents().process_set_of(start.fence);
        Ok(Reservation {
            pool_lock,
            attempt,
            attempt_variables,
            home,
            home_variables,
            resident: process_set.zip(resident_kind(start)),
        })
    }

    fn prepare_environment(
        &self,
        trials: &mut Trials,
        plan: &SpawnPlan<'_>,
        reservation: &Reservation,
        secrets: &TaskSecrets,
    ) -> Result<TrialEnvironment, StartRefusal> {
        let start = plan.start;
        let is_resident = reservation.resident.is_some();
        let home_and_secrets = [&reservation.home_variables[..], &secrets.variables].concat();
        let mut variables = plan
            .line
            .variables(&start.task, &self.environment, &home_and_secrets);
        let is_inherited = |name: &str| self.environment.iter().any(|(own, _)| own == name);
        for (name, value) in trials.gpus.framework_variables(start, is_inherited) {
            variables.push((name.to_owned(), value.into_bytes()));
        }

        let pending = &mut trials.pending_requests;
        let mut environment = trials
            .environments
            .prepare(start, plan.line.collects_exports, &variables, pending)
            .map_err(|error| StartRefusal::parameters_failed(&error))?;

        let additions = &mut environment.additions;
        // Values from `pass_env`, such as `LD_PRELOAD`, must affect only the command, and not our
        // launchers in front of it.
        if plan.line.has_launcher {
            additions.extend(&environment.passed.deferred());
        } else {
            additions.extend(&environment.passed);
        }
        additions.extend(&reservation.attempt_variables);
        trials.gpus.add_variables(start, additions);
        ranks::add_variables(start, additions);
        if is_resident && let Some(limit) = start.task.concurrency() {
            additions.set(CONCURRENCY, limit.to_string().as_bytes());
        }
        if let Some((_, ResidentKind::ShortCalls)) = reservation.resident {
            additions.set(SHORT_CALLS, b"1");
        }
        if let Some(login) = &plan.access.login {
            additions.set(LOGIN_VARIABLE, login.to_variable().as_bytes());
        }
        if let Some(report) = &plan.tracer_report {
            additions.set(TRACED, b"1");
            if is_resident {
                additions.set(TRACE_REPORT, report.as_os_str().as_bytes());
            }
        }
        Ok(environment)
    }

    /// Asks the supervisor to fork the trial from a warm Python interpreter. Returns the key of the
    /// trial's step, or None if the trial has to start as a new process.
    fn request_fork(
        &self,
        trials: &mut Trials,
        plan: &SpawnPlan<'_>,
        reservation: &Reservation,
        environment: &TrialEnvironment,
        spawns: &mut RequestBatch,
    ) -> Option<StepKey> {
        if self.config.terminal.is_some() {
            return None;
        }

        let context = ForkContext {
            tracing: plan.tracer_report.as_ref().map(|_| &trials.environments),
            python: &self.python,
            environment: plan.line.virtual_env.as_ref(),
            project: plan.project,
            is_copy: plan.workspace.is_some(),
            home_variables: &reservation.home_variables,
            passed: &environment.passed,
        };
        trials
            .warm_starts
            .request_fork(plan.start, &context, &environment.additions, spawns)
    }

    fn push_spawn(
        &self,
        plan: &SpawnPlan<'_>,
        environment: &TrialEnvironment,
        spawns: &mut RequestBatch,
    ) {
        let task = &plan.start.task;
        if task.environment.container.is_some() {
            let output = environment.output.as_os_str().as_bytes();
            spawns.push(&Request::InContainer {
                fence: plan.start.fence.0,
                variable: &[b"DAGMAR_OUTPUT=", output].concat(),
            });
        }
        let directory = self.working_dir_of(plan.start, plan.workspace);
        spawns.push(&Request::Spawn(Spawn {
            fence: plan.start.fence.0,
            environment: environment.id,
            additions: environment.additions.pack().view(),
            directory: directory.as_ref().unwrap_or(&self.packed_project).view(),
            argv: plan.line.argv.view(),
            time_limit_us: task.time_limit.map(|limit| limit.0),
            grace_us: self.config.grace.0,
            output_max: LOG_BYTES_MAX,
            exclusive: task.guarantees.exclusive,
            cpu_millis: queued_cpu_millis(plan.start),
            limits: self.shared.limits_of(task),
        }));
    }

    /// Starts to record a trial's environment, and points editable packages to its project.
    fn add_python_environment(
        &self,
        attempt: Option<&Attempt>,
        plan: &SpawnPlan<'_>,
        variables: &mut Variables,
    ) {
        let project = plan.project;
        let managed = plan.line.virtual_env.as_ref();
        if managed.is_some_and(|managed| managed.links_project) {
            variables.set(EDITABLE_ROOT, project.as_os_str().as_bytes());
        }
        if let Some(attempts) = &self.config.attempts
            && let Some(attempt) = attempt
        {
            attempts.record_environment(attempt, &plan.line.program, managed, project, variables);
        }
    }

    /// Removes any stale report of the tracer, and returns the path for the new one. None if the
    /// trial does not run under the tracer.
    fn prepare_tracer_report(&self, trials: &Trials, start: &StartTrial) -> Option<PathBuf> {
        let task = &start.task;
        // A step on a terminal is not traced, because its debugger may need ptrace. Neither is
        // that of a plugin, which may run on a host whose files this worker cannot check.
        if !task.is_traced()
            || task.environment.executor.is_some()
            || self.config.terminal.is_some()
        {
            return None;
        }
        let output = trials.environments.output_path(start.name.run, start.fence);
        // An earlier process of this lease may have left a report.
        outputs::remove_report(&output);
        Some(outputs::report_path(&output))
    }

    fn command_line_for(
        &self,
        start: &StartTrial,
        command: &TaskCommand,
        workspace: Option<&Workspace>,
        access: &SelectedAccess,
        report: Option<&Path>,
    ) -> Result<CommandLine, StartRefusal> {
        let task = &start.task;
        let python = &self.python;
        let project = self.base_dir(workspace);
        let terminal = self.config.terminal.as_deref();
        let environment = workspace.map_or_else(|| python.environment(task), Workspace::python);
        let program = if task.environment.container.is_some() {
            self.container_program.get()
        } else {
            None
        };
        let gpus = self.config.gpu_claims.allocated_to(start.fence);
        let launch = TaskLaunch {
            gpus: &gpus,
            name: &start.name,
            task,
            project,
            python,
            limits: self.shared.limits_of(task),
            init: program,
            is_traced: report.is_some(),
            extra_mounts: &access.mounts,
        };
        let environment =
            environment.map_err(|error| StartRefusal::permanent(error, Errno::INVAL))?;
        run_as::impersonate(|| command_line(command, launch, environment, terminal, report))
            .map_err(|error| StartRefusal::permanent(error, Errno::INVAL))
    }

    /// The working directory of a trial; None for the default one.
    fn working_dir_of(
        &self,
        start: &StartTrial,
        workspace: Option<&Workspace>,
    ) -> Option<PackedStrings> {
        if workspace.is_none() && start.task.environment.working_dir.is_none() {
            return None;
        }
        let base = self.base_dir(workspace);
        let path = match start.task.environment.container {
            None => task_directory(&start.task, base),
            // The working directory exists only inside the container.
            Some(_) => base.to_owned(),
        };

        PackedStrings::from_words([path])
    }

    /// The directory to which the working directory of a task is relative.
    fn base_dir<'a>(&'a self, workspace: Option<&'a Workspace>) -> &'a Path {
        workspace.map_or(&self.config.directory, Workspace::path)
    }

    /// The lock that the supervisor must hold for a trial with a pool or a mutex: its path and its holder.
    fn pool_lock(&self, start: &StartTrial) -> Result<Option<PackedStrings>, StartRefusal> {
        let (Some(directory), Some(pool)) = (&self.config.mutexes, PoolId::of(&start.task)) else {
            return Ok(None);
        };
        let write_failed = |error| StartRefusal::write_failed("the lock files", &error);
        let file = pool_locks::create(directory, &pool).map_err(write_failed)?;
        let holder = format_step_reference(&start.name.run_id, &start.name.path);
        let lock = PackedStrings::from_words([file.as_os_str(), holder.as_ref()]);
        lock.map(Some)
            .ok_or_else(|| write_failed(io::ErrorKind::InvalidInput.into()))
    }

    /// Sends TERM, then KILL after the grace period. The trials are reported as cancelled, or as
    /// returned if they never started.
    pub fn cancel(&self, fences: &[Fence]) {
        self.terminate(fences, self.config.grace.0);
    }

    /// Like [`cancel`](Self::cancel), with another grace period.
    pub fn terminate(&self, fences: &[Fence], grace_us: u64) {
        debug!(
            trials = fences.len(),
            "sending stop requests to the supervisor"
        );
        self.send_all(fences.iter().map(|fence| Request::Stop {
            fence: fence.0,
            grace_us,
        }));
        // A step can suspend its supervisor with SIGSTOP, which would then never read the request.
        self.supervisor.resume();
    }

    /// Sends KILL at once. The trials are reported as returned.
    pub fn kill(&self, fences: &[Fence]) {
        debug!(
            trials = fences.len(),
            "sending kill requests to the supervisor"
        );
        self.send_all(fences.iter().map(|fence| Request::Kill { fence: fence.0 }));
    }

    /// Where the running trials write.
    pub fn trial_files(&self) -> Vec<(Fence, TrialFiles)> {
        let trials = self.shared.trials();
        trials
            .running
            .iter()
            .filter_map(|(fence, trial)| Some((*fence, trial.files.clone()?)))
            .collect()
    }

    /// Kills a trial for filling the disk, unless it has ended. Unlike other killed trials, it is
    /// reported as failed.
    pub fn kill_disk_culprit(&self, DiskCulprit { fence, message }: &DiskCulprit) {
        match self.shared.trials().running.get_mut(fence) {
            Some(running) => running.disk_fault = Some(message.clone()),
            None => return,
        }
        self.kill(&[*fence]);
    }

    /// Lets other trials use the CPUs of one that waits for them, or ends that.
    pub fn set_waiting(&self, fence: Fence, is_waiting: bool) {
        let Some(attempt) = self
            .config
            .attempts
            .as_ref()
            .and_then(|attempts| attempts.get(fence))
        else {
            return;
        };
        // A generator is slowed by others, whereas the calls of a function are its own work.
        let pauses_time_limit = attempt.start.added_work == Some(AddedWork::Items);
        let wait = is_waiting.then_some(Wait { pauses_time_limit });
        self.send_all([Request::SetWaiting {
            fence: fence.0,
            wait,
        }]);
    }

    /// Whether the process of a trial has been running for longer than its time limit.
    pub fn has_timed_out(&self, fence: Fence) -> bool {
        let trials = self.shared.trials();
        let deadline = trials
            .running
            .get(&fence)
            .and_then(|running| Some(running.started_at?.plus(running.task.time_limit?)));
        deadline.is_some_and(|deadline| deadline <= dagmar_daemon::clock::wall())
    }

    /// Postpones the KILL of a trial that has got TERM until its cleanup is over, or ends that.
    pub fn set_cleaning_up(&self, fence: Fence, is_cleaning_up: bool) {
        let cleanup_us = if is_cleaning_up {
            FINALIZER_TIMEOUT.0
        } else {
            0
        };
        self.send_all([Request::SetGrace {
            fence: fence.0,
            grace_us: cleanup_us + self.config.grace.0,
        }]);
    }

    /// Frees the pool or the mutex that rank 0 of a local attempt has taken, if any.
    pub fn release_kept_lock(&self, first: Fence) {
        self.send_all([Request::ReleaseLock { fence: first.0 }]);
    }

    /// Recalls trials that have not started.
    pub fn recall(&self, fences: &[Fence]) {
        self.send_all(
            fences
                .iter()
                .map(|fence| Request::Recall { fence: fence.0 }),
        );
    }

    /// Answers [`TrialReport::AwaitsTurn`]. The supervisor ignores this for any other trial.
    pub fn give_turn(&self, fence: Fence) {
        self.send_all([Request::GiveTurn { fence: fence.0 }]);
    }

    /// Moves the time at which the supervisor ends exclusive tasks.
    pub fn set_deadline(&self, deadline: BootTime) {
        self.deadline_us.fetch_max(deadline.0, Ordering::Relaxed);
        self.send_all([Request::Deadline { at_us: deadline.0 }]);
    }

    /// Takes over the deadline of the runner that this one replaces. The agent announces each
    /// deadline only once, and a supervisor without one returns every exclusive trial.
    pub fn inherit_deadline(&self, replaced: &TrialRunner) {
        self.set_deadline(BootTime(replaced.deadline_us.load(Ordering::Relaxed)));
    }

    /// Call it regularly, so that old kills are not blamed on a trial.
    pub fn sample_oom_kills(&self) {
        self.shared.oom.sample(Instant::now());
    }

    /// Stops all tasks and the supervisor, and waits for their end.
    pub fn shut_down(&self) {
        self.shared.backlog.close();
        self.supervisor.shut_down(self.config.grace.as_std());
    }

    fn send_all<'a>(&self, requests: impl IntoIterator<Item = Request<'a>>) {
        let mut batch = RequestBatch::default();
        for request in requests {
            batch.push(&request);
        }
        self.send(&batch);
    }

    fn send(&self, batch: &RequestBatch) {
        if let Err(error) = self.supervisor.send(batch) {
            // The listener notices the same and returns all trials.
            warn!("cannot reach the supervisor: {error}");
        }
    }
}

/// Creates the output file of a trial that puts artifacts. If the journal loses the trial, this
/// file keeps `exit_recovery` from reporting a success whose artifacts were never stored.
fn mark_pending_artifacts(start: &StartTrial, output: &Path) -> Result<(), StartRefusal> {
    if !start.task.catalog.put.is_empty() {
        exported_variables::recreate(output)
            .map_err(|error| StartRefusal::write_failed("the output files", &error))?;
    }
    Ok(())
}

fn may_store_files(start: &StartTrial, workspace: Option<&Workspace>) -> bool {
    let task = &start.task;
    // With `reuse`, a directory keeps its files after a trial. To search it for changed files of the
    // project would take longer than a short call, so in a map only the first item does.
    let is_first_item = start.name.indices.iter().all(|index| *index == 0);
    let is_searched = workspace.is_some_and(|workspace| !workspace.keeps_files() || is_first_item);
    !task.catalog.put.is_empty()
        || task.is_traced()
        || is_searched
        || workspace.is_some_and(Workspace::keeps_bytecode)
        || returns_data(task)
}

/// The CPUs for which a trial waits in the supervisor's queue. In a local run, rank 0 takes those
/// of all ranks. Otherwise a large step could queue between two ranks, and block the second forever.
fn queued_cpu_millis(start: &StartTrial) -> u32 {
    let cpu_millis = start.task.resources.cpu_millis;
    match start.local_rank() {
        None => cpu_millis,
        Some(rank) if rank.index == 0 => cpu_millis.saturating_mul(rank.count),
        Some(_) => 0,
    }
}

fn given_parameters(start: &StartTrial, attempt: Option<&Attempt>) -> Scope {
    attempt.map_or_else(|| start.scope.clone(), Attempt::given_parameters)
}

/// Adds the request that makes a trial keep to the rate of its pool on a cluster.
fn push_pace(start: &StartTrial, spawns: &mut RequestBatch) {
    let Some(spacing) = start.start_spacing else {
        return;
    };
    let mut hasher = DefaultHasher::new();
    (start.name.namespace.as_str(), &start.task.pool).hash(&mut hasher);
    spawns.push(&Request::Pace {
        fence: start.fence.0,
        pool: hasher.finish(),
        spacing_us: spacing.0,
    });
}

/// Adds the requests for a trial's lock and secrets, which must precede its spawn request.
fn push_lock_and_secrets(
    start: &StartTrial,
    lock: Option<&PackedStrings>,
    secrets: &PackedStrings,
    spawns: &mut RequestBatch,
) {
    let fence = start.fence;
    if let Some(lock) = lock {
        spawns.push(&Request::Lock {
            fence: fence.0,
            lock: lock.view(),
        });
        // Rank 0 takes the lock for all ranks, and may end before the others.
        if start.local_rank().is_some() {
            spawns.push(&Request::KeepLock { fence: fence.0 });
        }
    }
    if !secrets.view().is_empty() {
        spawns.push(&Request::Secrets {
            fence: fence.0,
            values: secrets.view(),
        });
    }
}
