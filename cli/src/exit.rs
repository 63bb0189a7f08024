//! Exit codes, and how run results and errors map to them.

use std::process::ExitCode;

use dagmar_run_log::RunStatus;
use dagmar_types::error::{Code, Error};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    Success = 0,
    Failed = 1,
    Usage = 2,
    Cancelled = 3,
    Forbidden = 4,
    Unreachable = 5,
    StillRunning = 6,
    NotFound = 7,
    NotVerified = 8,
    Interrupted = 130,
}

/// The text of `dagmar help exit-codes`.
pub fn help() -> String {
    let lines = Exit::ALL.map(|exit| format!("{:>5}  {}\n", exit as u8, exit.meaning()));
    format!(
        "Exit codes\n\n{}\nA failed run never exits with 0.\n",
        lines.concat()
    )
}

impl Exit {
    pub const ALL: [Exit; 10] = [
        Exit::Success,
        Exit::Failed,
        Exit::Usage,
        Exit::Cancelled,
        Exit::Forbidden,
        Exit::Unreachable,
        Exit::StillRunning,
        Exit::NotFound,
        Exit::NotVerified,
        Exit::Interrupted,
    ];

    pub fn meaning(self) -> &'static str {
        match self {
            Exit::Success => "success, including an empty list",
            Exit::Failed => {
                "the run failed, `reproduce` found a difference, or another error occurred"
            }
            Exit::Usage => "invalid flag, pipeline or parameter; nothing was submitted",
            Exit::Cancelled => "the run was cancelled",
            Exit::Forbidden => "permission denied",
            Exit::Unreachable => "the coordinator or the run's process is unreachable",
            Exit::StillRunning => "the run is still in progress",
            Exit::NotFound => "the run or step was not found, or the name is ambiguous",
            Exit::NotVerified => {
                "`reproduce` or `diff` found no difference, but could not check everything"
            }
            Exit::Interrupted => "interrupted by Ctrl-C before anything was submitted",
        }
    }

    pub fn from_run_status(status: RunStatus) -> Self {
        match status {
            RunStatus::Succeeded => Exit::Success,
            RunStatus::Cancelled => Exit::Cancelled,
            // A client that detaches from a running run has not seen it succeed.
            RunStatus::Failed | RunStatus::Running => Exit::Failed,
        }
    }

    pub fn from_error(error: &Error) -> Self {
        match error.code {
            Code::NoPipelineFile
            | Code::Usage
            | Code::BadPipeline
            | Code::BadGraph
            | Code::BadProject
            | Code::BadRunId => Exit::Usage,
            Code::Forbidden => Exit::Forbidden,
            Code::Unreachable | Code::StoreUnavailable => Exit::Unreachable,
            Code::StillRunning => Exit::StillRunning,
            Code::Ambiguous | Code::NotFound => Exit::NotFound,
            Code::RunIdTaken
            | Code::RunEnded
            | Code::Interrupted
            | Code::RequestReused
            | Code::Busy
            | Code::NamespaceFull
            | Code::NothingToRetry
            | Code::FilesMissing
            | Code::Invalidated
            | Code::Damaged
            | Code::Storage
            | Code::Newer
            | Code::Older
            | Code::Internal => Exit::Failed,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        ExitCode::from(exit as u8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_and_failed_runs_never_exit_with_success() {
        for code in Code::ALL {
            assert_ne!(Exit::from_error(&Error::new(code, "x")), Exit::Success);
        }
        for status in [RunStatus::Failed, RunStatus::Cancelled, RunStatus::Running] {
            assert_ne!(Exit::from_run_status(status), Exit::Success);
        }
    }
}
