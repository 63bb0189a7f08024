//! Adoption: a new daemon takes over the running trials of its predecessor.
//!
//! The supervisor outlives a restart of the daemon. The state of each trial is rebuilt from three
//! sources: the trial records (which leases are open), the journal (their start messages), and the
//! supervisor's task list (which processes exist).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dagmar_common::graph::{Function, Task, TaskCommand};
use dagmar_common::ids::Fence;
use dagmar_common::lease::StartTrial;
use dagmar_common::time::WallTime;
use dagmar_supervisor::clock;
use dagmar_supervisor::masks::Masks;
use dagmar_supervisor::protocol::{ExitCause, ListedTask, Request, RequestBatch};
use tracing::{info, warn};

use super::{ExecutorConfig, TrialRunner, given_parameters};
use crate::executor::gpus::GpuAllocator;
use crate::executor::journal::{self, Journal, JournalEntry};
use crate::executor::listener::Listener;
use crate::executor::trials::{RunningTrial, Shared, TrialReport, Trials};
use crate::logs::metrics::MetricFile;
use crate::logs::segments::LogStore;
use crate::stages::{Stages, Workspace, returns_data};
use crate::supervisor::{AdoptableSupervisor, SupervisorClient};
use crate::task::environment::{Environments, ScopeKey};
use crate::task::location::task_directory;
use crate::task::warm_start::ColdSteps;
use crate::task::{exported_variables, secrets};
use crate::trial_records::{self, Leftovers, OpenTrial, RecordedProcess, TrialRecords};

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
        let mark = leftovers.mark().cloned();
        let adoptable =
            mark.map(|mark| SupervisorClient::connect(mark, cpu_millis, &config.on_disconnect));
        let runner = match adoptable {
            Some(Ok(adoptable)) => adopt(config, logs, leftovers, adoptable, stages, report)?,
            _ => {
                // Read the journal before `with_logs` replaces it. An error can be ignored here,
                // because `with_logs` reads the file too, and fails.
                let starts = journal::read(&config.root.join(journal::FILE)).unwrap_or_default();
                let runner = TrialRunner::with_logs(logs, config, cpu_millis, report)?;
                runner.salvage_checkpoints(&starts, stages);
                runner
            }
        };
        stages.remove_stale(|fence| runner.adopted.contains_key(&fence));
        Ok(runner)
    }

    /// Saves the checkpoints of the trials that ended with an earlier daemon.
    fn salvage_checkpoints(&self, starts: &BTreeMap<Fence, JournalEntry>, stages: &Stages) {
        // Salvage only if the host has stayed up. After a power failure, files can be incomplete
        // although they were renamed.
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
    pub fn take_adopted(&mut self) -> BTreeMap<Fence, ExitCause> {
        std::mem::take(&mut self.adopted)
    }

    /// Leaves the supervisor and its trials to the next daemon.
    pub fn detach(self) {
        let TrialRunner {
            supervisor, shared, ..
        } = self;
        shared.backlog.close();
        drop(supervisor);
        shared.trials().is_disconnected = true;
        shared.logs.flush();
    }
}

fn adopt(
    config: &ExecutorConfig,
    logs: Arc<LogStore>,
    mut leftovers: Leftovers,
    adoptable: AdoptableSupervisor,
    stages: &Stages,
    report: impl FnMut(Vec<TrialReport>) + Send + 'static,
) -> io::Result<TrialRunner> {
    add_started(&mut leftovers.open, &adoptable.tasks);
    let journal_path = config.root.join(journal::FILE);
    let mut starts = journal::read(&journal_path)?;
    let listed = stop_causes(&adoptable.tasks);
    let adopted = unfinished_trials(&leftovers.open, &listed);
    starts.retain(|fence, _| adopted.contains_key(fence));
    info!(
        trials = adopted.len(),
        "adopting running steps from the previous worker"
    );

    let mut hello = RequestBatch::default();
    let python = config.install_python()?;
    let environments = config.environments(&python, &mut hello);
    let gpus = restore_gpus(config, &starts);
    let mut running = HashMap::new();
    for &fence in adopted.keys() {
        let trial = &leftovers.open[&fence];
        let entry = starts.get(&fence);
        if entry.is_none() {
            warn!("killing the step with lease {fence}: its start is not in the journal");
            hello.push(&Request::Kill { fence: fence.0 });
        }
        let restored = adopt_trial(config, stages, &environments, fence, trial, entry);
        running.insert(fence, restored);
    }
    if !running.is_empty()
        && let Some(attempts) = &config.attempts
    {
        attempts.resume_serving();
    }

    let first_segment = starts.values().map(|entry| entry.segment).min();
    let fences: BTreeSet<Fence> = adopted.keys().copied().collect();
    // Without journal entries there is no output to find, and `u32::MAX` skips every segment.
    logs.resume(&fences, first_segment.unwrap_or(u32::MAX))?;

    // A trial that is not listed has either exited or never reached the supervisor. The second list
    // below tells the two apart.
    let mut unconfirmed = fences;
    unconfirmed.retain(|fence| !listed.contains_key(fence));
    let records_path = config.root.join(trial_records::FILE);
    let trials = Trials {
        running,
        environments,
        records: TrialRecords::resume(&records_path, adoptable.mark(), leftovers.open.clone())?,
        gpus,
        journal: Journal::create(&journal_path, starts)?,
        unconfirmed,
        workspaces: HashMap::new(),
        cold_steps: ColdSteps::default(),
        released_process_sets: HashMap::new(),
        ended: HashMap::new(),
        pending_requests: RequestBatch::default(),
        is_disconnected: false,
    };
    let shared = Shared::new(trials, logs, config.limits.clone());
    let supervisor = adoptable.adopt(Listener::new(shared.clone()).forward_to(report))?;

    // The supervisor sends this second list after all unacknowledged exits. So an unconfirmed trial
    // that has not exited by then, and is still not listed, never reached it.
    hello.push(&Request::List);
    supervisor.send_initial(&hello)?;
    let runner = TrialRunner::new(config, supervisor, shared, leftovers.open, adopted)?;
    Ok(TrialRunner {
        is_adopted: true,
        ..runner
    })
}

fn stop_causes(tasks: &[ListedTask]) -> BTreeMap<Fence, ExitCause> {
    tasks
        .iter()
        .map(|task| (Fence(task.fence), task.cause))
        .collect()
}

/// The trials without an outcome, each with the cause for which it is being stopped, or `Natural`.
fn unfinished_trials(
    open: &BTreeMap<Fence, OpenTrial>,
    listed: &BTreeMap<Fence, ExitCause>,
) -> BTreeMap<Fence, ExitCause> {
    open.iter()
        .filter(|(_, trial)| trial.outcome.is_none())
        .map(|(fence, _)| {
            let cause = listed.get(fence).copied().unwrap_or(ExitCause::Natural);
            (*fence, cause)
        })
        .collect()
}

fn restore_gpus(config: &ExecutorConfig, starts: &BTreeMap<Fence, JournalEntry>) -> GpuAllocator {
    config.gpu_claims.restore(starts.values());
    GpuAllocator::new(config.gpus.clone(), config.gpu_claims.clone())
}

fn adopt_trial(
    config: &ExecutorConfig,
    stages: &Stages,
    environments: &Environments,
    fence: Fence,
    trial: &OpenTrial,
    entry: Option<&JournalEntry>,
) -> RunningTrial {
    let output = environments.output_path(trial.trial.run, fence);
    let run = entry.map(|entry| entry.start.name.run_id.clone());
    let workspace = match entry.and_then(|entry| Some((&entry.start, entry.process_set?))) {
        Some((start, process_set)) => Some(stages.adopt_resident(start, process_set)),
        None => stages.adopt_workspace(fence, run),
    };

    let started_at = trial.process.as_ref().map(wall_start_time);
    let pid = trial.process.map(|process| process.pid);
    let mut restored = restore_running(config, fence, entry, pid, output, workspace);
    restored.continue_metrics();
    if let Some(at) = started_at {
        restored.set_started(at, config.limits.is_some());
    }
    restored
}

/// Adds the processes whose start the earlier daemon did not see.
fn add_started(open: &mut BTreeMap<Fence, OpenTrial>, tasks: &[ListedTask]) {
    for started in tasks.iter().filter_map(|task| task.started) {
        let fence = Fence(started.fence);
        let process = RecordedProcess {
            fence,
            pid: started.pid,
            boot_us: started.boot_us,
        };
        open.entry(fence).or_default().process = Some(process);
    }
}

/// Rebuilds a running trial from its journal entry and its files. Without an entry, the task and
/// all that derives from it are empty. With a `pid`, the secrets of that process are masked too.
pub(in crate::executor) fn restore_running(
    config: &ExecutorConfig,
    fence: Fence,
    entry: Option<&JournalEntry>,
    pid: Option<u32>,
    output: PathBuf,
    workspace: Option<Workspace>,
) -> RunningTrial {
    let start = entry.map(|entry| &entry.start);
    let base = workspace
        .as_ref()
        .map_or(&*config.directory, Workspace::path);
    let masks = start.and_then(|start| restore_masks(config, start, base, pid));
    let collects_exports = exported_variables::exports_path(&output).exists();
    let attempt = config
        .attempts
        .as_ref()
        .zip(start)
        .map(|(attempts, start)| attempts.adopt(start));
    RunningTrial {
        metrics: Arc::new(MetricFile::new(fence, &output, masks.clone())),
        scope_key: ScopeKey::default(),
        output,
        parameters: match start {
            Some(start) if collects_exports => Some(given_parameters(start, attempt.as_deref())),
            _ => None,
        },
        masks,
        returns: start
            .map(|start| start.task.returns.clone())
            .unwrap_or_default(),
        kinds: start.map(|start| start.kinds.clone()).unwrap_or_default(),
        program: start
            .map(|start| program_of(&start.task))
            .unwrap_or_default(),
        fork_step: None,
        started_at: None,
        files: None,
        disk_fault: None,
        task: start.map(|start| start.task.clone()).unwrap_or_default(),
        directory: start
            .map(|start| task_directory(&start.task, base))
            .unwrap_or_default(),
        may_store_files: start.is_some_and(|start| {
            !start.task.catalog.put.is_empty()
                || start.task.is_traced()
                || returns_data(&start.task)
                || workspace.is_some()
        }),
        workspace,
        attempt,
        home: config
            .homes
            .as_ref()
            .zip(start)
            .and_then(|(homes, start)| homes.acquire(start.name.run).ok()),
    }
}

/// The masks for the current secrets of a trial, and for the values with which its process started.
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
