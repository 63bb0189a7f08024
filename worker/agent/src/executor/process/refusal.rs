//! The errors that keep a trial (one attempt of a step) from being sent to the supervisor.
//!
//! `TrialRunner` turns each into a report. The variant decides whether the attempt fails, or is
//! returned to the coordinator to be scheduled again.

use std::{fmt, io};

use dagmar_environment::task::start_failure::spawn_failure_outcome;
use dagmar_types::ids::Fence;
use rustix::io::Errno;

use crate::executor::gpus::GpuError;
use crate::executor::trials::TrialReport;

/// The reason why the supervisor was not asked to start a trial.
pub enum StartRefusal {
    /// The trial can never start, for this reason.
    Failed(String, Errno),
    /// The trial can start later or elsewhere, and nothing is wrong with this host.
    Returned,
    /// The trial is returned because of this fault of the host.
    HostFault(String),
}

impl StartRefusal {
    /// The host cannot write a file that the trial needs.
    pub fn write_failed(subject: &str, error: &io::Error) -> StartRefusal {
        StartRefusal::HostFault(format!("cannot write {subject} for steps: {error}"))
    }

    /// The parameters cannot be written. `InvalidData` means that one of them is lost.
    pub fn parameters_failed(error: &io::Error) -> StartRefusal {
        match error.kind() {
            io::ErrorKind::InvalidData => StartRefusal::permanent(error, Errno::IO),
            _ => StartRefusal::write_failed("the parameter files", error),
        }
    }

    pub fn no_gpus(error: &GpuError) -> StartRefusal {
        match error {
            GpuError::InUse => StartRefusal::Returned,
            GpuError::Lost(_) => StartRefusal::HostFault(error.to_string()),
            GpuError::TooFew { .. } | GpuError::Registry(_) => {
                StartRefusal::permanent(error, Errno::NODEV)
            }
        }
    }

    pub fn into_report(self, fence: Fence) -> TrialReport {
        match self {
            StartRefusal::Failed(reason, errno) => {
                let text = format!("cannot start this step: {reason}");
                TrialReport::Finished(spawn_failure_outcome(fence, &text, errno.raw_os_error()))
            }
            StartRefusal::Returned => TrialReport::NotStarted(fence),
            StartRefusal::HostFault(reason) => TrialReport::StagingFailed { fence, reason },
        }
    }

    pub fn permanent(reason: impl fmt::Display, errno: Errno) -> StartRefusal {
        StartRefusal::Failed(reason.to_string(), errno)
    }
}
