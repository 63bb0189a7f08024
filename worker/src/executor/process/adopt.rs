//! Adoption: a new daemon goes on with the trials of the one before it.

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
use crate::executor::kept::{self, Kept, KeptStart};
use crate::executor::listen::Listener;
use crate::executor::trials::{Report, Running, Shared, Trials};
use crate::logs::segments::Segments;
use crate::records::{self, Leftovers, OpenTrial, RecordedProcess, Records};
use crate::stages::{Stages, Workspace, directory_of};
use crate::supervisor::{Found, Supervisor};
use crate::task::environment::ScopeKey;
use crate::task::warm::Cold;
use crate::task::{exports, secrets};

impl Processes {
    /// Takes over the supervisor of an earlier daemon with all that runs there. If it is gone, what
    /// is left of its processes is killed, and a new supervisor is started.
    pub fn go_on(
        config: &Config,
        cpu_millis: u32,
        stages: Option<&Stages>,
        tell: impl FnMut(Vec<Report>) + Send + 'static,
    ) -> io::Result<Self> {
        let logs = Arc::new(Segments::open(&config.root.join("logs"))?);
        let left = Leftovers::read(&config.root.join(records::FILE))?;
        let mark = left.mark().cloned();
        let found = mark.map(|mark| Supervisor::find(mark, cpu_millis, &config.on_disconnect));
        let processes = match found {
            Some(Ok(found)) => adopt(config, (logs, left, found), stages, tell)?,
            _ => Processes::after(logs, config, cpu_millis, tell)?,
        };
        if let Some(stages) = stages {
            stages.remove_others(|fence| processes.going.contains_key(&fence));
        }
        Ok(processes)
    }

    /// Takes the trials that the supervisor of an earlier daemon still has, or had until their end
    /// was told; each with the reason if it is being stopped.
    pub fn take_going(&mut self) -> BTreeMap<Fence, Cause> {
        std::mem::take(&mut self.going)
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
    (logs, mut left, found): (Arc<Segments>, Leftovers, Found),
    stages: Option<&Stages>,
    mut tell: impl FnMut(Vec<Report>) + Send + 'static,
) -> io::Result<Processes> {
    note_starts(&mut left.open, &found.tasks);
    let path = config.root.join(kept::FILE);
    let mut starts = kept::read(&path)?;
    let listed: BTreeMap<Fence, Cause> =
        found.tasks.iter().map(|task| (Fence(task.fence), task.cause)).collect();
    let open = left.open.iter().filter(|(_, trial)| trial.outcome.is_none());
    let going: BTreeMap<Fence, Cause> = open
        .map(|(fence, _)| (*fence, listed.get(fence).copied().unwrap_or(Cause::Itself)))
        .collect();
    starts.retain(|fence, _| going.contains_key(fence));
    info!(trials = going.len(), "goes on with the trials of the daemon before it");

    let mut hello = RequestBatch::default();
    let python = config.python()?;
    let environments = config.environments(&python, &mut hello);
    let (mut running, mut gpus) = (HashMap::new(), Gpus::new(config.gpus.clone()));
    starts.iter().for_each(|(fence, kept)| gpus.restore(*fence, kept.gpus.clone()));
    for fence in going.keys() {
        let (trial, kept) = (&left.open[fence], starts.get(fence));
        if kept.is_none() {
            warn!("the start of trial {fence} is not in the journal, so it is killed");
            hello.push(&Request::Kill { fence: fence.0 });
        }
        let output = environments.output_of(trial.trial.run, *fence);
        let run = kept.map(|kept| kept.start.name.run_id.clone());
        let workspace = stages.and_then(|stages| stages.take_over(*fence, run));
        let began = trial.process.as_ref().map(wall_of);
        let pid = trial.process.map(|process| process.pid);
        let restored = restored(config, (kept, pid), output, workspace);
        running.insert(*fence, Running { began, ..restored });
    }
    let first = starts.values().map(|kept| kept.segment).min().unwrap_or(u32::MAX);
    logs.go_on(&going.keys().copied().collect(), first)?;
    let records = config.root.join(records::FILE);
    let trials = Trials {
        running,
        environments,
        records: Records::go_on(&records, found.mark(), left.open.clone())?,
        gpus,
        kept: Kept::create(&path, starts)?,
        unsure: going.keys().copied().filter(|fence| !listed.contains_key(fence)).collect(),
        workspaces: HashMap::new(),
        cold: Cold::default(),
        ended: HashMap::new(),
        waiting: RequestBatch::default(),
        lost: false,
    };
    let shared = Shared::new(trials, logs);
    let mut listener = Listener::new(shared.clone());
    let supervisor = found.listen(move |notice| {
        let reports = listener.take(notice);
        if !reports.is_empty() {
            tell(reports);
        }
    })?;
    // The second list stands behind all ends that were not acknowledged.
    hello.push(&Request::List);
    supervisor.send(&hello)?;
    let processes = Processes::of(config, supervisor, shared, left.open, going)?;
    Ok(Processes { is_adopted: true, ..processes })
}

/// Adds the processes whose start the earlier daemon did not hear of.
fn note_starts(open: &mut BTreeMap<Fence, OpenTrial>, tasks: &[ListedTask]) {
    for began in tasks.iter().filter_map(|task| task.began) {
        let fence = Fence(began.fence);
        let process = RecordedProcess { fence, pid: began.pid, boot_us: began.boot_us };
        open.entry(fence).or_default().process = Some(process);
    }
}

/// A running trial as its start message and its files describe it.
pub(in crate::executor) fn restored(
    config: &Config,
    (kept, pid): (Option<&KeptStart>, Option<u32>),
    output: PathBuf,
    workspace: Option<Workspace>,
) -> Running {
    let start = kept.map(|kept| &kept.start);
    let base = workspace.as_ref().map_or(&*config.directory, Workspace::path);
    let secrets = |start: &Start| {
        let (vault, environment) = (config.vaults.of(start), config.for_secrets());
        vault.ask(&start.task, base, &environment);
        let places = [base, &config.directory];
        let known = secrets::look_up(&start.task, &environment, &vault, places);
        let mut known = known.unwrap_or_default();
        if let Some(pid) = pid {
            known.add_given(&start.task, pid);
        }
        known.masks()
    };
    let masks = start.and_then(secrets);
    let tells_exports = exports::file(&output).exists();
    Running {
        key: ScopeKey::default(),
        output,
        given: start.filter(|_| tells_exports).map(|start| start.scope.clone()),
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

/// The time of a start for people.
fn wall_of(process: &RecordedProcess) -> WallTime {
    let ago = clock::boot_us().saturating_sub(process.boot_us);
    WallTime(clock::wall_us() - i64::try_from(ago).unwrap_or(0))
}
