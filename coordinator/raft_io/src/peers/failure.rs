//! The causes of fatal errors. A coordinator that exits can no longer be scraped, so it tells its
//! peers why, and their metrics name the cause.

use dagmar_proto::v1;
use dagmar_raft::member::HaltReason;

use crate::driver::DriverError;
use crate::open::OpenError;
use crate::store::StoreError;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureCause {
    /// A write has failed or does not complete.
    Disk,
    /// The log is corrupt, or has lost acknowledged entries.
    DamagedLog,
    Diverged,
    /// The log is in a format or at a rule level that this version does not know.
    UnreadableLog,
}

impl FailureCause {
    pub fn of_driver(error: &DriverError) -> Option<FailureCause> {
        Some(match error {
            DriverError::Disk(_)
            | DriverError::LogDeleted(_)
            | DriverError::Halted(HaltReason::DiskHung) => FailureCause::Disk,
            DriverError::Halted(HaltReason::LostData(_)) => FailureCause::DamagedLog,
            DriverError::Halted(HaltReason::Diverged { .. }) => FailureCause::Diverged,
            DriverError::Halted(HaltReason::UnreadableEntry { .. }) => FailureCause::UnreadableLog,
            DriverError::Transport(_) | DriverError::Thread(_) => return None,
        })
    }

    pub fn of_log(error: &OpenError) -> Option<FailureCause> {
        Some(match error {
            OpenError::Store(StoreError::Io { .. }) => FailureCause::Disk,
            OpenError::Store(StoreError::Corrupt { .. }) => FailureCause::DamagedLog,
            OpenError::Store(StoreError::UnsupportedVersion { .. })
            | OpenError::Snapshot { .. } => FailureCause::UnreadableLog,
            // A locked log, for example, belongs to a process that is running.
            _ => return None,
        })
    }

    pub fn label(self) -> &'static str {
        match self {
            FailureCause::Disk => "disk",
            FailureCause::DamagedLog => "damaged_log",
            FailureCause::Diverged => "diverged",
            FailureCause::UnreadableLog => "unreadable_log",
        }
    }

    pub fn to_proto(self) -> v1::CoordinatorFailure {
        match self {
            FailureCause::Disk => v1::CoordinatorFailure::Disk,
            FailureCause::DamagedLog => v1::CoordinatorFailure::DamagedLog,
            FailureCause::Diverged => v1::CoordinatorFailure::Diverged,
            FailureCause::UnreadableLog => v1::CoordinatorFailure::UnreadableLog,
        }
    }

    pub fn from_proto(cause: v1::CoordinatorFailure) -> Option<FailureCause> {
        Some(match cause {
            v1::CoordinatorFailure::Unspecified => return None,
            v1::CoordinatorFailure::Disk => FailureCause::Disk,
            v1::CoordinatorFailure::DamagedLog => FailureCause::DamagedLog,
            v1::CoordinatorFailure::Diverged => FailureCause::Diverged,
            v1::CoordinatorFailure::UnreadableLog => FailureCause::UnreadableLog,
        })
    }
}
