//! Requests that start a run, and their response.
//!
//! The same types serve a local run, whose state is in the project's directory, and a run on a
//! cluster. Only a local run can execute in the caller's process, as a [`ForegroundRun`].

use std::path::PathBuf;

use crossbeam_channel::Receiver;
use dagmar_proto::v1;
use dagmar_run_log::retry::TransferredSteps;
use dagmar_run_log::watch::{RunChange, WatchDetail};
use dagmar_run_log::{RunSummary, Submission};
use dagmar_types::error::Error;
use dagmar_types::ids::RunId;

pub struct SubmitRequest {
    pub submission: Submission,
    pub reuse: Option<ResultReuse>,
    pub mode: StartMode,
}

impl From<Submission> for SubmitRequest {
    fn from(submission: Submission) -> Self {
        SubmitRequest {
            submission,
            reuse: None,
            mode: StartMode::Detached,
        }
    }
}

/// Results that a run starts with.
pub enum ResultReuse {
    /// The results of an earlier run that are still valid.
    ValidResults(RunId),
    /// The results that the run produced in a directory, before it moved to a cluster.
    Transferred(TransferredSteps),
}

/// Which process executes the run of a directory. Runs on a cluster are always detached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartMode {
    /// The caller's process, through [`StartedRun::foreground`].
    Attached {
        /// Which changes the caller receives.
        detail: WatchDetail,
        /// A terminal that steps use instead of having their output captured.
        terminal: Option<PathBuf>,
    },
    /// A process that outlives the caller.
    Detached,
}

/// A run that has been started durably.
pub struct StartedRun {
    pub run: RunId,
    /// Present if it takes over results from an earlier run or generation.
    pub plan: Option<v1::RunPlan>,
    /// Lines for the user, such as about steps that no worker can run at the moment.
    pub warnings: Vec<String>,
    /// Present if the run executes in this process.
    pub foreground: Option<Box<dyn ForegroundRun>>,
}

impl StartedRun {
    /// A run that executes in another process.
    pub fn detached(run: RunId) -> Self {
        StartedRun {
            run,
            plan: None,
            warnings: Vec::new(),
            foreground: None,
        }
    }
}

/// A run that executes in this process. Dropping it before [`ForegroundRun::finish`] kills its steps,
/// and leaves it interrupted.
pub trait ForegroundRun: Send {
    /// Every change since the run started or resumed. Disconnects early if the engine stops.
    fn changes(&self) -> Receiver<RunChange>;

    /// One message for each SIGINT or SIGTERM. They are caught from before the first step starts.
    fn interrupts(&self) -> Receiver<()>;

    /// Messages about the engine, such as that steps cannot start.
    fn notices(&self) -> Receiver<String>;

    /// Kills all running steps, and stops the engine.
    fn kill(&self);

    /// Archives the run after [`RunChange::Ended`].
    fn finish(self: Box<Self>) -> Result<CompletedRun, Error>;
}

/// A run that has ended and is archived.
pub struct CompletedRun {
    pub summary: RunSummary,
    /// Whether any step wrote to stdout or stderr.
    pub has_output: bool,
    /// Whether steps ran in the working tree, and not in copies of it.
    pub ran_in_place: bool,
    /// False if no step has `cache`, which saves a report from reading the run log.
    pub may_use_cache: bool,
    /// False if no step has a warning or has continued from a checkpoint.
    pub may_have_notes: bool,
    /// Failures that did not affect the result, such as an unreachable run sink.
    pub warnings: Vec<String>,
}
