//! Trials that the supervisor is not asked to start.

use std::io;

use dagmar_common::ids::Fence;
use dagmar_common::lease::Outcome;
use rustix::io::Errno;

use crate::executor::trials::{Report, not_started};

/// The reason why the supervisor was not asked to start a trial.
pub enum NotAsked {
    /// The trial can never start.
    Failed(Outcome),
    /// The trial can start later or elsewhere; with the fault of this host, if there is one.
    Returned(Option<String>),
}

impl NotAsked {
    /// The refusal of a host that cannot write what a trial needs.
    pub fn unwritten(what: &str, error: &io::Error) -> NotAsked {
        NotAsked::Returned(Some(format!("cannot write {what} of steps: {error}")))
    }

    /// The refusal of a trial whose parameters cannot be written. `InvalidData`: one of them is
    /// lost.
    pub fn without_parameters(fence: Fence, error: &io::Error) -> NotAsked {
        match error.kind() {
            io::ErrorKind::InvalidData => NotAsked::never(fence, &error.to_string(), Errno::IO),
            _ => NotAsked::unwritten("the parameters", error),
        }
    }

    /// The report on the trial.
    pub fn report(self, fence: Fence) -> Report {
        match self {
            NotAsked::Failed(outcome) => Report::Finished(outcome),
            NotAsked::Returned(None) => Report::Returned { fence, started: false },
            NotAsked::Returned(Some(reason)) => Report::StagingFailed { fence, reason },
        }
    }

    pub fn never(fence: Fence, why: &str, errno: Errno) -> NotAsked {
        let text = format!("cannot start this step: {why}");
        NotAsked::Failed(not_started(fence, &text, errno.raw_os_error()))
    }
}
