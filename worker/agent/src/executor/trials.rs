//! The trials of one supervisor, shared between the executor and its listener.
//!
//! The tenant's thread adds a trial when it requests the process, and the listener's thread removes
//! it at the exit. A third thread copies the metrics of running trials to their logs.

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::Duration;

use dagmar_daemon::spawn_thread;
use dagmar_environment::host::run_as;
use dagmar_environment::host::trial_records::TrialRecords;
use dagmar_environment::task::environment::{Environments, ScopeKey};
use dagmar_environment::task::homes::RunHome;
use dagmar_environment::task::outputs;
use dagmar_environment::task::warm_start::{StepKey, WarmStarts};
use dagmar_files::logs::metrics::MetricFile;
use dagmar_files::logs::segments::LogStore;
use dagmar_files::{Attempt, EndedTrial, ResidentFiles, Workspace};
use dagmar_supervisor::masks::Masks;
use dagmar_supervisor::protocol::{Limits, Request, RequestBatch};
use dagmar_supervisor::sync::lock;
use dagmar_types::collections::SortedSet;
use dagmar_types::graph::{ParameterKinds, Task};
use dagmar_types::ids::Fence;
use dagmar_types::lease::{Outcome, StartTrial, StartedTrial};
use dagmar_types::scope::Scope;
use dagmar_types::time::WallTime;

use super::StepLimits;
use super::backlog::Backlog;
use super::disk_use::TrialFiles;
use super::gpus::GpuAllocator;
use super::inspector::Inspector;
use super::journal::{Allocation, Journal, JournalEntry};
use super::oom_detector::OomDetector;
use super::process::ExecutorConfig;

/// How often the metrics of running trials are copied to their logs.
const METRICS_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A report of the executor on one of its trials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TrialReport {
    /// The trial is prepared, and starts when the leader says that the rate of its pool allows it.
    AwaitsTurn(Fence),
    Started(StartedTrial),
    Finished(Outcome),
    /// The process ended, and its files are still to be stored: see `TrialRunner::take_ended`.
    NeedsPublishing(Outcome),
    /// The trial has no outcome, because it was taken back before it started.
    NotStarted(Fence),
    /// The trial has no outcome, although it may have started: it was killed.
    Killed(Fence),
    /// The trial has not started, because this host could not write what it needs.
    StagingFailed {
        fence: Fence,
        reason: String,
    },
    /// The supervisor died. All of its trials were killed and reported before this.
    SupervisorLost {
        /// False if it ended before it could start anything.
        was_ready: bool,
    },
}

impl TrialReport {
    pub(super) fn returned(fence: Fence, started: bool) -> TrialReport {
        if started {
            TrialReport::Killed(fence)
        } else {
            TrialReport::NotStarted(fence)
        }
    }
}

/// The state that the tenant's thread, the listener and the metrics thread all use.
pub(super) struct Shared {
    trials: Mutex<Trials>,
    pub(super) logs: Arc<LogStore>,
    pub(super) inspector: Arc<Inspector>,
    pub(super) supervisor_pid: OnceLock<u32>,
    pub(super) backlog: Arc<Backlog>,
    pub(super) oom: OomDetector,
    pub(super) limits: Option<StepLimits>,
}

pub(super) struct Trials {
    pub(super) running: HashMap<Fence, RunningTrial>,
    pub(super) environments: Environments,
    pub(super) records: TrialRecords,
    /// The journal for the next daemon.
    pub(super) journal: Journal,
    pub(super) gpus: GpuAllocator,
    /// Trials of an earlier daemon that may never have reached the supervisor.
    pub(super) unconfirmed: SortedSet<Fence>,
    /// The workspaces of trials that are about to start.
    pub(super) workspaces: HashMap<Fence, Workspace>,
    /// Trials whose process has ended, and whose files are still to be stored.
    pub(super) ended: HashMap<Fence, EndedTrial>,
    pub(super) warm_starts: WarmStarts,
    /// The files of released process sets, until their processes are gone.
    pub(super) released_process_sets: HashMap<u64, Arc<ResidentFiles>>,
    /// Requests that are sent together with the next spawns.
    pub(super) pending_requests: RequestBatch,
    /// The supervisor has ended, or was left to the next daemon.
    pub(super) is_disconnected: bool,
}

pub(super) struct RunningTrial {
    pub(super) span: tracing::Span,
    /// Identifies the environment that the trial shares with others that have the same parameters.
    pub(super) scope_key: ScopeKey,
    /// The path of `$DAGMAR_OUTPUT`.
    pub(super) output: PathBuf,
    /// The parameters given to a script whose exports are collected; None for other commands.
    pub(super) parameters: Option<Scope>,
    pub(super) kinds: Arc<ParameterKinds>,
    /// Masks the secrets in what the task publishes.
    pub(super) masks: Option<Masks>,
    pub(super) metrics: Arc<MetricFile>,
    /// The name of the program, for messages.
    pub(super) program: String,
    /// The trial's step, if its process can be forked from a warm Python interpreter.
    pub(super) fork_step: Option<StepKey>,
    pub(super) started_at: Option<WallTime>,
    /// Where it writes; None until it has started, and on a worker without limits.
    pub(super) files: Option<TrialFiles>,
    /// The error of a trial that is being killed because it fills the disk.
    pub(super) disk_fault: Option<String>,
    pub(super) task: Arc<Task>,
    /// The working directory of the task.
    pub(super) directory: PathBuf,
    /// Whether the task or its workspace calls for the publishing stage. This is known at the
    /// start. Other trials can turn out to need that stage at their exit.
    pub(super) may_store_files: bool,
    /// Dropping it removes the directory, however the trial ends.
    pub(super) workspace: Option<Workspace>,
    pub(super) attempt: Option<Arc<Attempt>>,
    /// Keeps the home directory of the run from being removed.
    pub(super) home: Option<Arc<RunHome>>,
}

impl RunningTrial {
    /// Makes the series of an attempt that has restored a checkpoint continue the earlier ones.
    pub(super) fn continue_metrics(&self) {
        if let Some(attempt) = &self.attempt
            && let Some(origin) = attempt.checkpoint.origin()
        {
            self.metrics.continue_from(origin);
        }
    }

    pub(super) fn collects_exports(&self) -> bool {
        self.parameters.is_some()
    }

    /// Whether the trial has inputs, which the publishing stage checks for modifications.
    pub(super) fn has_inputs(&self) -> bool {
        self.attempt
            .as_ref()
            .is_some_and(|attempt| attempt.has_inputs())
    }

    pub(super) fn has_scratch_files(&self) -> bool {
        self.attempt
            .as_ref()
            .is_some_and(|attempt| attempt.has_scratch_files())
    }

    /// Whether an ended trial has a checkpoint to save or to discard.
    pub(super) fn has_checkpoint(&self) -> bool {
        self.attempt
            .as_ref()
            .is_some_and(|attempt| attempt.checkpoint.needs_finishing())
    }

    /// Copies the last metrics to the log. Call it before the outputs are removed.
    pub(super) fn close_metrics(&self, logs: &LogStore) {
        let exported = if self.collects_exports() {
            outputs::exported_metrics(&self.output)
        } else {
            Vec::new()
        };
        self.metrics.close(logs, exported);
    }

    pub(super) fn set_started(&mut self, at: WallTime, watches_disk_use: bool) {
        let workspace = self
            .workspace
            .iter()
            .map(|workspace| workspace.path().to_owned());
        let scratch = self.attempt.iter().flat_map(|attempt| {
            [
                attempt.scratch.clone(),
                attempt.checkpoint.path().to_owned(),
            ]
        });
        let home = self.home.iter().map(|home| home.path().to_owned());
        self.files =
            watches_disk_use.then(|| TrialFiles::new(workspace.chain(scratch).chain(home), at));
        self.started_at = Some(at);
    }

    pub(super) fn remove_outputs(&self) {
        outputs::remove(&self.output, self.collects_exports());
    }
}

impl Shared {
    pub(super) fn new(trials: Trials, logs: Arc<LogStore>, config: &ExecutorConfig) -> Arc<Self> {
        let limits = config.limits.clone();
        let oom = OomDetector::detect(limits.as_ref().and_then(|limits| limits.cgroups.as_ref()));
        let backlog = Arc::default();
        let shared = Arc::new(Shared {
            trials: Mutex::new(trials),
            logs,
            inspector: config.inspector.clone(),
            supervisor_pid: OnceLock::new(),
            backlog,
            oom,
            limits,
        });
        let weak = Arc::downgrade(&shared);
        let logs = shared.logs.clone();
        let work = run_as::inherit(move || follow_metrics(&weak, &logs));
        if let Err(error) = spawn_thread("metrics", work) {
            tracing::warn!("metrics will appear only when their steps end: {error}");
        }
        shared
    }

    pub(super) fn limits_of(&self, task: &Task) -> Limits {
        self.limits
            .as_ref()
            .map(|limits| limits.for_task(task))
            .unwrap_or_default()
    }

    pub(super) fn trials(&self) -> MutexGuard<'_, Trials> {
        lock(&self.trials)
    }
}

/// Polls the metrics of the running trials, until this supervisor's trials are gone.
fn follow_metrics(shared: &Weak<Shared>, logs: &LogStore) {
    loop {
        std::thread::sleep(METRICS_POLL_INTERVAL);
        let Some(files) = shared
            .upgrade()
            .and_then(|shared| shared.trials().metric_files())
        else {
            return;
        };
        for file in files.iter() {
            file.poll(logs);
        }
    }
}

impl Trials {
    /// Creates a table without any trials.
    pub(super) fn new(
        environments: Environments,
        records: TrialRecords,
        journal: Journal,
        gpus: GpuAllocator,
    ) -> Trials {
        Trials {
            running: HashMap::new(),
            environments,
            records,
            journal,
            gpus,
            unconfirmed: SortedSet::new(),
            workspaces: HashMap::new(),
            ended: HashMap::new(),
            warm_starts: WarmStarts::default(),
            released_process_sets: HashMap::new(),
            pending_requests: RequestBatch::default(),
            is_disconnected: false,
        }
    }

    /// The metrics of the trials that have started; None once the supervisor is gone.
    fn metric_files(&self) -> Option<Vec<Arc<MetricFile>>> {
        if self.is_disconnected {
            return None;
        }
        let started = self
            .running
            .values()
            .filter(|running| running.started_at.is_some());
        Some(started.map(|running| running.metrics.clone()).collect())
    }

    /// Removes a trial that no longer runs, and releases its environment.
    pub(super) fn remove(&mut self, fence: Fence) -> Option<RunningTrial> {
        let running = self.running.remove(&fence)?;
        self.environments
            .release(running.scope_key, &mut self.pending_requests);
        self.records.process_gone(fence);
        self.gpus.release(fence);
        // The journal keeps its entry until `TrialRunner::acknowledge`. Until then the supervisor
        // would replay the exit to the next daemon, which needs the entry to conclude the trial.
        Some(running)
    }

    /// Makes the processes of these sets exit, with the next requests.
    pub(super) fn release_process_sets(&mut self, process_sets: Vec<Arc<ResidentFiles>>) {
        for files in process_sets {
            let process_set = files.process_set;
            self.pending_requests
                .push(&Request::ReleaseProcessSet { process_set });
            self.released_process_sets.insert(process_set, files);
        }
    }

    /// Drops unused parameter files, and acknowledged trials from the records and the journal.
    pub(super) fn compact(&mut self, is_idle: bool) -> io::Result<()> {
        let is_idle = is_idle && self.running.is_empty() && self.ended.is_empty();
        self.environments
            .clean(is_idle, &mut self.pending_requests)?;
        self.records.compact_if_needed()?;
        self.journal.compact()
    }

    /// Records trials for the next daemon.
    pub(super) fn journal_starts(&mut self, starts: &[StartTrial], segment: u32) -> io::Result<()> {
        let entries = starts.iter().map(|start| {
            let gpus = self.gpus.allocated_to(start.fence);
            let process_set = self
                .running
                .get(&start.fence)
                .and_then(|trial| trial.workspace.as_ref()?.process_set());
            JournalEntry {
                start: start.clone(),
                allocation: Allocation {
                    segment,
                    gpus,
                    process_set,
                },
            }
        });
        self.journal.add(entries.collect())
    }
}
