//! The trials of one supervisor, shared between the executor and its listener.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use dagmar_common::graph::{ParameterKinds, Return, Task};
use dagmar_common::ids::Fence;
use dagmar_common::lease::{Begun, Ending, ExitReason, Outcome, Start};
use dagmar_common::time::{Span, WallTime};
use dagmar_common::view::Scope;
use dagmar_supervisor::masks::Masks;
use dagmar_supervisor::protocol::RequestBatch;

use super::gpus::Gpus;
use super::journal::{Journal, JournalEntry};
use super::oom::OomKills;
use crate::logs::segments::Segments;
use crate::records::Records;
use crate::stages::{Ended, Workspace};
use crate::task::environment::{Environments, ScopeKey};
use crate::task::warm::{ColdSteps, Step};
use crate::virtual_environment::VirtualEnvironment;

/// A report of the executor on one of its trials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Report {
    Begun(Begun),
    Finished(Outcome),
    /// The process ended, and its files are still to be stored: see `Processes::take_ended`.
    Ended(Outcome),
    /// The trial has no outcome: it was killed, or taken back before it began.
    Returned {
        fence: Fence,
        started: bool,
    },
    /// The trial has not started, because this host could not write what it needs.
    StagingFailed {
        fence: Fence,
        reason: String,
    },
    /// The supervisor died. All of its trials were killed and reported as returned before this.
    SupervisorLost {
        /// False if it ended before it could start anything.
        has_served: bool,
    },
}

pub(super) struct Shared {
    trials: Mutex<Trials>,
    pub(super) logs: Arc<Segments>,
    pub(super) kills: OomKills,
}

pub(super) struct Trials {
    pub(super) running: HashMap<Fence, Running>,
    pub(super) environments: Environments,
    pub(super) records: Records,
    /// The journal for the next daemon.
    pub(super) journal: Journal,
    pub(super) gpus: Gpus,
    /// Trials of an earlier daemon that may never have reached the supervisor.
    pub(super) unconfirmed: BTreeSet<Fence>,
    /// The workspaces of trials that are about to start.
    pub(super) workspaces: HashMap<Fence, Workspace>,
    /// Trials whose process has ended, and whose files are still to be stored.
    pub(super) ended: HashMap<Fence, Ended>,
    pub(super) cold: ColdSteps,
    /// Requests that are sent together with the next spawns.
    pub(super) waiting: RequestBatch,
    /// The supervisor is gone.
    pub(super) lost: bool,
}

pub(super) struct Running {
    pub(super) key: ScopeKey,
    /// The path of `$DAGMAR_OUTPUT`.
    pub(super) output: PathBuf,
    /// The parameters given to a script whose exports are collected; None for other commands.
    pub(super) given: Option<Scope>,
    /// The values that the task declares it returns.
    pub(super) returns: Vec<Return>,
    pub(super) kinds: Arc<ParameterKinds>,
    /// Masks the secrets in what the task publishes.
    pub(super) masks: Option<Masks>,
    /// The name of the program, for messages.
    pub(super) program: String,
    /// The virtual environment that was built for its task.
    pub(super) environment: Option<VirtualEnvironment>,
    /// The step that it belongs to, if its process can be a fork.
    pub(super) fork: Option<Step>,
    pub(super) began: Option<WallTime>,
    /// The task, and the directory in which it runs.
    pub(super) place: (Arc<Task>, PathBuf),
    /// Whether the trial publishes files, or has a workspace.
    pub(super) publishes: bool,
    /// Removed with this value, however the trial ends.
    pub(super) workspace: Option<Workspace>,
}

impl Shared {
    pub(super) fn new(trials: Trials, logs: Arc<Segments>) -> Arc<Self> {
        Arc::new(Shared { trials: Mutex::new(trials), logs, kills: OomKills::of_this_machine() })
    }

    pub(super) fn trials(&self) -> MutexGuard<'_, Trials> {
        self.trials.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Trials {
    /// Removes a trial that no longer runs, and releases its environment.
    pub(super) fn end(&mut self, fence: Fence) -> Option<Running> {
        let running = self.running.remove(&fence)?;
        self.environments.release(running.key, &mut self.waiting);
        self.records.over(fence);
        self.gpus.release(fence);
        // A trial with files is needed until its outcome is recorded.
        if !running.publishes {
            self.journal.end(fence);
        }
        Some(running)
    }

    /// Drops ended trials from the parameter files, the records and the journal.
    pub(super) fn clean(&mut self, is_idle: bool) -> io::Result<()> {
        let is_idle = is_idle && self.running.is_empty() && self.ended.is_empty();
        self.environments.clean(is_idle, &mut self.waiting)?;
        self.records.clean()?;
        self.journal.clean()
    }

    /// Records trials for the next daemon.
    pub(super) fn journal_starts(&mut self, starts: &[Start], segment: u32) -> io::Result<()> {
        let all = starts.iter().map(|start| {
            let gpus = self.gpus.of(start.fence).to_vec();
            JournalEntry { start: start.clone(), segment, gpus }
        });
        self.journal.add(all.collect())
    }
}

/// The outcome of a trial whose process could not be started.
pub(crate) fn not_started(fence: Fence, text: &str, errno: i32) -> Outcome {
    Outcome {
        fence,
        ending: Ending::Failed(ExitReason::NotStarted(errno)),
        began: now(),
        took: Span::default(),
        outputs: Vec::new(),
        log: None,
        last_lines: text.into(),
    }
}

pub(super) fn now() -> WallTime {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    WallTime(i64::try_from(since.as_micros()).unwrap_or(i64::MAX))
}
