//! Adoption: a new daemon takes over the running trials of its predecessor.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use dagmar_common::graph::{Function, Task, TaskCommand};
use dagmar_common::ids::Fence;
use dagmar_common::lease::Start;
use dagmar_common::time::WallTime;
use dagmar_supervisor::clock;
use dagmar_supervisor::protocol::{Cause, ListedTask, Request, RequestBatch};
use tracing::{info, warn};

use super::{Config, Processes};
use crate::executor::gpus::Gpus;
use crate::executor::journal::{self, Journal, JournalEntry};
use crate::executor::listener::Listener;
use crate::executor::trials::{Report, Running, Shared, Trials};
use crate::logs::segments::Segments;
use crate::records::{self, Leftovers, OpenTrial, RecordedProcess, Records};
use crate::stages::{Stages, Workspace, directory_of};
use crate::supervisor::{AdoptableSupervisor, Supervisor};
use crate::task::environment::ScopeKey;
use crate::task::warm::ColdSteps;
use crate::task::{exports, secrets};

impl Processes {
    /// Takes over the supervisor of an earlier daemon with all that runs there. If it is gone, what
    /// is left of its processes is killed, and a new supervisor is started.
    pub fn adopt_or_start(
        config: &Config,
        cpu_millis: u32,
        stages: Option<&Stages>,
        report: impl FnMut(Vec<Report>) + Send + 'static,
    ) -> io::Result<Self> {
        let logs = Arc::new(Segments::open(&config.root.join("logs"))?);
        let left = Leftovers::read(&config.root.join(records::FILE))?;
        let mark = left.mark().cloned();
        let found = mark.map(|mark| Supervisor::find(mark, cpu_millis, &config.on_disconnect));
        let processes = match found {
            Some(Ok(found)) => adopt(config, (logs, left, found), stages, report)?,
            _ => Processes::with_logs(logs, config, cpu_millis, report)?,
        };
        if let Some(stages) = stages {
            stages.remove_others(|fence| processes.adopted.contains_key(&fence));
        }
        Ok(processes)
    }

    /// Takes the adopted trials, whose ends have not been reported yet. The cause says why a trial
    /// is being stopped.
    pub fn take_adopted(&mut self) -> BTreeMap<Fence, Cause> {
        std::mem::take(&mut self.adopted)
    }

    /// Leaves the supervisor and its trials to the next daemon.
    pub fn leave(self) {
        let Processes { supervisor, shared, .. } = self;
        drop(supervisor);
        shared.trials().lost = true;
        shared.logs.checkpoint();
    }
}

fn adopt(
    config: &Config,
    (logs, mut left, found): (Arc<Segments>, Leftovers, AdoptableSupervisor),
    stages: Option<&Stages>,
    mut report: impl FnMut(Vec<Report>) + Send + 'static,
) -> io::Result<Processes> {
    add_started(&mut left.open, &found.tasks);
    let path = config.root.join(journal::FILE);
    let mut starts = journal::read(&path)?;
    let listed: BTreeMap<Fence, Cause> =
        found.tasks.iter().map(|task| (Fence(task.fence), task.cause)).collect();
    let open = left.open.iter().filter(|(_, trial)| trial.outcome.is_none());
    let adopted: BTreeMap<Fence, Cause> = open
        .map(|(fence, _)| (*fence, listed.get(fence).copied().unwrap_or(Cause::Itself)))
        .collect();
    starts.retain(|fence, _| adopted.contains_key(fence));
    info!(trials = adopted.len(), "goes on with the trials of the daemon before it");

    let mut hello = RequestBatch::default();
    let python = config.python()?;
    let environments = config.environments(&python, &mut hello);
    let (mut running, mut gpus) = (HashMap::new(), Gpus::new(config.gpus.clone()));
    starts.iter().for_each(|(fence, entry)| gpus.restore(*fence, entry.gpus.clone()));
    for fence in adopted.keys() {
        let (trial, entry) = (&left.open[fence], starts.get(fence));
        if entry.is_none() {
            warn!("the start of trial {fence} is not in the journal, so it is killed");
            hello.push(&Request::Kill { fence: fence.0 });
        }
        let output = environments.output_of(trial.trial.run, *fence);
        let run = entry.map(|entry| entry.start.name.run_id.clone());
        let workspace = stages.and_then(|stages| stages.take_over(*fence, run));
        let began = trial.process.as_ref().map(wall_of);
        let pid = trial.process.map(|process| process.pid);
        let restored = restored(config, (entry, pid), output, workspace);
        running.insert(*fence, Running { began, ..restored });
    }
    let first = starts.values().map(|entry| entry.segment).min().unwrap_or(u32::MAX);
    logs.resume(&adopted.keys().copied().collect(), first)?;
    let records = config.root.join(records::FILE);
    let trials = Trials {
        running,
        environments,
        records: Records::resume(&records, found.mark(), left.open.clone())?,
        gpus,
        journal: Journal::create(&path, starts)?,
        unconfirmed: adopted.keys().copied().filter(|fence| !listed.contains_key(fence)).collect(),
        workspaces: HashMap::new(),
        cold: ColdSteps::default(),
        ended: HashMap::new(),
        waiting: RequestBatch::default(),
        lost: false,
    };
    let shared = Shared::new(trials, logs);
    let mut listener = Listener::new(shared.clone());
    let supervisor = found.listen(move |notice| {
        let reports = listener.take(notice);
        if !reports.is_empty() {
            report(reports);
        }
    })?;
    // The second list arrives after all unacknowledged exits.
    hello.push(&Request::List);
    supervisor.send(&hello)?;
    let processes = Processes::of(config, supervisor, shared, left.open, adopted)?;
    Ok(Processes { is_adopted: true, ..processes })
}

/// Adds the processes whose start the earlier daemon did not hear of.
fn add_started(open: &mut BTreeMap<Fence, OpenTrial>, tasks: &[ListedTask]) {
    for began in tasks.iter().filter_map(|task| task.began) {
        let fence = Fence(began.fence);
        let process = RecordedProcess { fence, pid: began.pid, boot_us: began.boot_us };
        open.entry(fence).or_default().process = Some(process);
    }
}

/// A running trial as its start message and its files describe it.
pub(in crate::executor) fn restored(
    config: &Config,
    (entry, pid): (Option<&JournalEntry>, Option<u32>),
    output: PathBuf,
    workspace: Option<Workspace>,
) -> Running {
    let start = entry.map(|entry| &entry.start);
    let base = workspace.as_ref().map_or(&*config.directory, Workspace::path);
    let secrets = |start: &Start| {
        let (secret_cache, environment) = (config.secret_caches.of(start), config.for_secrets());
        secret_cache.fetch_missing(&start.task, base, &environment);
        let roots = [base, &config.directory];
        let known = secrets::look_up(&start.task, &environment, &secret_cache, roots);
        let mut known = known.unwrap_or_default();
        if let Some(pid) = pid {
            known.add_given(&start.task, pid);
        }
        known.masks()
    };
    let masks = start.and_then(secrets);
    let collects_exports = exports::file(&output).exists();
    Running {
        key: ScopeKey::default(),
        output,
        given: start.filter(|_| collects_exports).map(|start| start.scope.clone()),
        masks,
        returns: start.map(|start| start.task.returns.clone()).unwrap_or_default(),
        kinds: start.map(|start| start.kinds.clone()).unwrap_or_default(),
        program: start.map(|start| program_of(&start.task)).unwrap_or_default(),
        environment: None,
        fork: None,
        began: None,
        place: start
            .map(|start| (start.task.clone(), directory_of(&start.task, base)))
            .unwrap_or_default(),
        publishes: start
            .is_some_and(|start| !start.task.catalog.put.is_empty() || workspace.is_some()),
        workspace,
    }
}

/// The name of the program for messages.
fn program_of(task: &Task) -> String {
    match &task.function {
        Function::Process(TaskCommand::Words(words)) => words.first().cloned().unwrap_or_default(),
        Function::Process(TaskCommand::Python(_) | TaskCommand::Notebook(_)) => "python".to_owned(),
        Function::Process(TaskCommand::Script { .. }) | Function::Noop => "sh".to_owned(),
    }
}

/// The wall-clock time at which a process started.
fn wall_of(process: &RecordedProcess) -> WallTime {
    let ago = clock::boot_us().saturating_sub(process.boot_us);
    WallTime(clock::wall_us() - i64::try_from(ago).unwrap_or(0))
}
