//! Adoption: a new daemon takes over the running trials of its predecessor.
//!
//! The processes of trials are children of the supervisor, which outlives a restart of the worker
//! daemon. The new daemon rebuilds each trial from three sources:
//!
//! - The trial records, a file that we read into [`Leftovers`], say which trials the leader has not
//!   acknowledged. Those may have an outcome already.
//! - The journal, another file, has the [`StartTrial`] message with which each trial was leased.
//! - The supervisor lists the trials that are running or waiting there.
//!
//! [`Stages`] manages the files of trials, such as their workspaces and checkpoints.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dagmar_environment::host::log_context::trial_span;
use dagmar_environment::host::supervisor::{AdoptableSupervisor, SupervisorClient};
use dagmar_environment::host::trial_records::{
    self, Leftovers, OpenTrial, RecordedProcess, TrialRecords,
};
use dagmar_environment::task::environment::{Environments, ScopeKey};
use dagmar_environment::task::location::task_directory;
use dagmar_environment::task::{exported_variables, secrets};
use dagmar_files::logs::metrics::MetricFile;
use dagmar_files::logs::segments::LogStore;
use dagmar_files::{Stages, Workspace, returns_data};
use dagmar_supervisor::clock;
use dagmar_supervisor::masks::Masks;
use dagmar_supervisor::protocol::{ExitCause, ListedTask, Request, RequestBatch};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::{Function, Task, TaskCommand};
use dagmar_types::ids::Fence;
use dagmar_types::lease::StartTrial;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::WallTime;
use tracing::{info, warn};

use super::{ExecutorConfig, TrialRunner, given_parameters};
use crate::executor::journal::{self, Journal, JournalEntry};
use crate::executor::listener::Listener;
use crate::executor::trials::{RunningTrial, Shared, TrialReport, Trials};

impl TrialRunner {
    /// Takes over the supervisor of an earlier daemon with all that runs there. If it is gone, what
    /// is left of its processes is killed, and a new supervisor is started.
    pub fn adopt_or_start(
        logs: Arc<LogStore>,
        config: &ExecutorConfig,
        cpu_millis: u32,
        stages: &Stages,
        report: impl FnMut(Vec<TrialReport>) + Send + 'static,
    ) -> io::Result<Self> {
        let records = config.root.join(trial_records::FILE);
        let leftovers = Leftovers::read(&records).map_err(trial_records::with_path(&records))?;
        // The mark is the random ID of the earlier supervisor. There is none after a reboot.
        let runner = if let Some(mark) = leftovers.mark().cloned()
            && let Ok(adoptable) =
                SupervisorClient::connect(mark, cpu_millis, &config.on_disconnect)
        {
            adopt(config, logs, leftovers, adoptable, stages, report)?
        } else {
            // `with_logs` starts a new supervisor with an empty journal, so we read the old journal
            // first. We can ignore an error, because `with_logs` reads the file too and reports it.
            let starts = journal::read(&config.root.join(journal::FILE)).unwrap_or_default();
            let runner = TrialRunner::with_logs(logs, config, cpu_millis, report)?;
            runner.salvage_checkpoints(&starts, stages);
            runner
        };
        let is_running = |fence: Fence| runner.adopted.contains_key(&fence);
        stages.remove_stale(is_running);
        Ok(runner)
    }

    /// Saves the checkpoints of the trials that ended with an earlier daemon.
    fn salvage_checkpoints(&self, starts: &SortedMap<Fence, JournalEntry>, stages: &Stages) {
        // `follows_crash` means that the earlier daemon died while the host stayed up. Otherwise
        // the power may have failed, and then even a checkpoint file that the step had renamed into
        // place can be incomplete.
        if !self.follows_crash {
            return;
        }
        for (fence, trial) in &self.leftovers {
            if trial.outcome.is_none()
                && let Some(entry) = starts.get(fence)
            {
                stages.salvage_checkpoint(&entry.start);
            }
        }
    }

    /// Takes the adopted trials, whose ends have not been reported yet. The cause says why a trial
    /// is being stopped, and is `Natural` if it is not.
    pub fn take_adopted(&mut self) -> SortedMap<Fence, ExitCause> {
        std::mem::take(&mut self.adopted)
    }

    /// Leaves the supervisor and its trials to the next daemon.
    pub fn detach(self) {
        let TrialRunner {
            supervisor, shared, ..
        } = self;
        // Dropping `supervisor` waits for the thread that listens to it. That thread may be blocked
        // on a full backlog of outputs, so we close the backlog first to release it.
        shared.backlog.close();
        drop(supervisor);
        shared.trials().is_disconnected = true;
        shared.logs.flush();
    }
}

/// Builds a runner around an existing supervisor, with all open trials that have no outcome yet.
fn adopt(
    config: &ExecutorConfig,
    logs: Arc<LogStore>,
    mut leftovers: Leftovers,
    adoptable: AdoptableSupervisor,
    stages: &Stages,
    report: impl FnMut(Vec<TrialReport>) + Send + 'static,
) -> io::Result<TrialRunner> {
    add_unrecorded_processes(&mut leftovers.open, &adoptable.tasks);
    let journal_path = config.root.join(journal::FILE);
    let mut starts = journal::read(&journal_path)?;
    let tasks = adoptable.tasks.iter();
    let listed = SortedMap::from_iter(tasks.map(|task| (Fence(task.fence), task.cause)));
    let adopted = unfinished_trials(&leftovers.open, &listed);
    starts.retain(|fence, _| adopted.contains_key(fence));
    info!(
        trials = adopted.len(),
        "adopting running steps from the previous worker"
    );

    // We collect requests for the supervisor here, and send them once we have adopted it.
    // `environments` adds the one that sets the variables which all tasks share.
    let mut first_requests = RequestBatch::default();
    let python = config.install_python()?;
    let environments = config.environments(&python, &mut first_requests);
    config.gpu_claims.restore(starts.values());
    let gpus = config.gpu_allocator();
    let mut running = HashMap::new();
    for &fence in adopted.keys() {
        let trial = &leftovers.open[&fence];
        let entry = starts.get(&fence);
        if entry.is_none() {
            warn!("killing the step with lease {fence}: its start is not in the journal");
            first_requests.push(&Request::Kill { fence: fence.0 });
        }
        let restored = adopt_trial(config, stages, &environments, fence, trial, entry);
        running.insert(fence, restored);
    }
    if !running.is_empty()
        && let Some(attempts) = &config.attempts
    {
        // All trials are known again, so we can answer the requests of their processes.
        attempts.resume_serving();
    }

    let fences: SortedSet<Fence> = adopted.keys().copied().collect();
    resume_logs(&logs, &config.namespace, &fences, &starts)?;

    // A trial that the supervisor has not listed has either exited while no daemon was there, or
    // never reached the supervisor. It is "unconfirmed" until `Request::List` below tells us which.
    let mut unconfirmed = fences;
    unconfirmed.retain(|fence| !listed.contains_key(fence));
    let records_path = config.root.join(trial_records::FILE);
    let records = TrialRecords::resume(&records_path, adoptable.mark(), leftovers.open.clone())?;
    let journal = Journal::create(&journal_path, starts)?;
    let trials = Trials {
        running,
        unconfirmed,
        ..Trials::new(environments, records, journal, gpus)
    };
    let shared = Shared::new(trials, logs, config);
    let supervisor = adoptable.adopt(Listener::new(shared.clone()).forward_to(report))?;

    // We ask for the list again, because the supervisor answers only after it has sent all exits
    // that we missed. If an unconfirmed trial has neither exited by then nor is listed, it never
    // reached the supervisor, and the listener gives its lease back.
    first_requests.push(&Request::List);
    supervisor.send_initial(&first_requests)?;
    TrialRunner::new(config, supervisor, shared, leftovers.open, adopted)
}

/// Finds what the adopted trials have printed so far, so that their logs continue from there.
fn resume_logs(
    logs: &LogStore,
    namespace: &Namespace,
    fences: &SortedSet<Fence>,
    starts: &SortedMap<Fence, JournalEntry>,
) -> io::Result<()> {
    // Logs are kept in numbered files, called segments, and a journal entry names the first one
    // that its trial can have written to. If there are no entries, `u32::MAX` skips all segments.
    let first_segment = starts.values().map(|entry| entry.allocation.segment).min();
    logs.resume(namespace, fences, first_segment.unwrap_or(u32::MAX))
}

/// The trials without an outcome, each with the cause for which it is being stopped, or `Natural`.
fn unfinished_trials(
    open: &SortedMap<Fence, OpenTrial>,
    listed: &SortedMap<Fence, ExitCause>,
) -> SortedMap<Fence, ExitCause> {
    open.iter()
        .filter(|(_, trial)| trial.outcome.is_none())
        .map(|(fence, _)| {
            let cause = listed.get(fence).copied().unwrap_or(ExitCause::Natural);
            (*fence, cause)
        })
        .collect()
}

/// Rebuilds one trial, including its workspace and its start time.
fn adopt_trial(
    config: &ExecutorConfig,
    stages: &Stages,
    environments: &Environments,
    fence: Fence,
    trial: &OpenTrial,
    entry: Option<&JournalEntry>,
) -> RunningTrial {
    let output = environments.output_path(trial.trial.run, fence);
    let workspace = if let Some(entry) = entry
        && let Some(process_set) = entry.allocation.process_set
    {
        // The trial runs in a resident process, which serves many trials from one directory.
        Some(stages.adopt_resident(&entry.start, process_set))
    } else {
        stages.adopt_workspace(fence)
    };

    let started_at = trial.process.as_ref().map(wall_start_time);
    let pid = trial.process.map(|process| process.pid);
    let mut restored = restore_running(config, fence, entry, pid, output, workspace);
    restored.continue_metrics();
    if let Some(at) = started_at {
        let watches_disk_use = config.limits.is_some();
        restored.set_started(at, watches_disk_use);
        let pid = pid.unwrap_or_default();
        let gpus = config.gpu_allocator().meter(fence, pid, at);
        config.inspector.begin(fence, &restored.task, pid, at, gpus);
    }
    restored
}

/// Completes the trial records from the list of the supervisor, which may have started a process
/// after the earlier daemon was gone.
fn add_unrecorded_processes(open: &mut SortedMap<Fence, OpenTrial>, tasks: &[ListedTask]) {
    for started in tasks.iter().filter_map(|task| task.started) {
        let trial = open.entry(Fence(started.fence)).or_default();
        trial.process = Some((&started).into());
    }
}

/// Rebuilds a running trial from its journal entry and its files. `output` is the path of its
/// `$DAGMAR_OUTPUT`, and `pid` is its process, if that may still be running.
pub(crate) fn restore_running(
    config: &ExecutorConfig,
    fence: Fence,
    entry: Option<&JournalEntry>,
    pid: Option<u32>,
    output: PathBuf,
    workspace: Option<Workspace>,
) -> RunningTrial {
    let Some(JournalEntry { start, .. }) = entry else {
        return trial_without_task(fence, output, None, workspace);
    };
    let span = trial_span(&start.name).entered();
    let task = &start.task;
    let base = workspace
        .as_ref()
        .map_or(&*config.directory, Workspace::path);
    let masks = restore_masks(config, start, base, pid);

    // A script can return values by exporting variables. To see which ones it has changed, we need
    // the parameters that it was given.
    let collects_exports = exported_variables::exports_path(&output).exists();
    let attempt = config
        .attempts
        .as_ref()
        .map(|attempts| attempts.adopt(start));
    let parameters = collects_exports.then(|| given_parameters(start, attempt.as_deref()));

    if let Some(attempt) = &attempt {
        attempt.prepare_channel(base, masks.as_ref());
    }

    let directory = task_directory(task, base);
    let may_store_files = !task.catalog.put.is_empty()
        || task.is_traced()
        || returns_data(task)
        || workspace.is_some();
    let common = trial_without_task(fence, output, masks, workspace);
    let homes = config.homes.as_ref();
    let home = homes.and_then(|homes| homes.acquire(start.name.run).ok());
    RunningTrial {
        span: span.clone(),
        parameters,
        kinds: start.kinds.clone(),
        program: program_of(task),
        task: task.clone(),
        directory,
        may_store_files,
        attempt,
        home,
        ..common
    }
}

/// A trial in which the task, and everything else that comes from its journal entry, is empty.
fn trial_without_task(
    fence: Fence,
    output: PathBuf,
    masks: Option<Masks>,
    workspace: Option<Workspace>,
) -> RunningTrial {
    RunningTrial {
        span: tracing::Span::none(),
        metrics: Arc::new(MetricFile::new(fence, &output, masks.clone())),
        output,
        masks,
        workspace,
        scope_key: ScopeKey::default(),
        parameters: None,
        kinds: Arc::default(),
        program: String::new(),
        fork_step: None,
        started_at: None,
        files: None,
        disk_fault: None,
        task: Arc::default(),
        directory: PathBuf::new(),
        may_store_files: false,
        attempt: None,
        home: None,
    }
}

/// Rebuilds the masks, which hide the values of a trial's secrets in what it publishes.
///
/// A secret may have been rotated since the process started. So besides the current values, we also
/// mask those that we find in the environment of the process `pid`.
fn restore_masks(
    config: &ExecutorConfig,
    start: &StartTrial,
    base: &Path,
    pid: Option<u32>,
) -> Option<Masks> {
    let secret_cache = config.secret_caches.for_trial(start);
    let environment = config.secret_variables();
    secret_cache.fetch_missing(&start.task, base, &environment);
    let roots = [base, &config.directory];
    let mut task_secrets =
        secrets::look_up(&start.task, &environment, &secret_cache, roots).unwrap_or_default();
    let current = config.secret_caches.masks(&task_secrets).ok().flatten();
    let Some(pid) = pid else { return current };
    task_secrets.add_from_process(&start.task, pid);
    // If the old and the current values together are too large to mask, we keep the current ones.
    config.secret_caches.masks(&task_secrets).unwrap_or(current)
}

/// The name of the program for messages.
fn program_of(task: &Task) -> String {
    match &task.function {
        Function::Process(TaskCommand::Argv(argv)) => argv.first().cloned().unwrap_or_default(),
        Function::Process(TaskCommand::Python(_) | TaskCommand::Notebook(_)) => "python".to_owned(),
        Function::Process(TaskCommand::Script { .. }) | Function::Noop => "sh".to_owned(),
    }
}

/// The wall-clock time at which a process started.
fn wall_start_time(process: &RecordedProcess) -> WallTime {
    let age_us = clock::boot_us().saturating_sub(process.boot_us);
    WallTime(clock::wall_us() - i64::try_from(age_us).unwrap_or(0))
}
