//! Trials that the supervisor is not asked to start.

use std::io;

use dagmar_common::ids::Fence;
use dagmar_common::lease::Outcome;
use rustix::io::Errno;

use crate::executor::trials::{Report, not_started};

/// The reason why the supervisor was not asked to start a trial.
pub enum StartRefusal {
    /// The trial can never start.
    Failed(Outcome),
    /// The trial can start later or elsewhere; with the fault of this host, if there is one.
    Returned(Option<String>),
}

impl StartRefusal {
    /// The host cannot write a file that the trial needs.
    pub fn unwritten(what: &str, error: &io::Error) -> StartRefusal {
        StartRefusal::Returned(Some(format!("cannot write {what} of steps: {error}")))
    }

    /// The parameters cannot be written. `InvalidData` means that one of them is lost.
    pub fn without_parameters(fence: Fence, error: &io::Error) -> StartRefusal {
        match error.kind() {
            io::ErrorKind::InvalidData => StartRefusal::never(fence, &error.to_string(), Errno::IO),
            _ => StartRefusal::unwritten("the parameters", error),
        }
    }

    pub fn report(self, fence: Fence) -> Report {
        match self {
            StartRefusal::Failed(outcome) => Report::Finished(outcome),
            StartRefusal::Returned(None) => Report::Returned { fence, started: false },
            StartRefusal::Returned(Some(reason)) => Report::StagingFailed { fence, reason },
        }
    }

    pub fn never(fence: Fence, why: &str, errno: Errno) -> StartRefusal {
        let text = format!("cannot start this step: {why}");
        StartRefusal::Failed(not_started(fence, &text, errno.raw_os_error()))
    }
}
