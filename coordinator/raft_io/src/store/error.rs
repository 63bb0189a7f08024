//! Store errors, each with advice for the operator.

use std::io;
use std::path::{Path, PathBuf};

use dagmar_types::envelope::{EnvelopeError, VersionMismatch};
use thiserror::Error;

#[derive(Debug, Error)]
pub enum StoreError {
    #[error("{}: another process{} has this log open; stop it, or wait", .path.display(),
        .pid.map(|pid| format!(" (pid {pid})")).unwrap_or_default())]
    Locked { path: PathBuf, pid: Option<u32> },
    #[error("{}: no log found; choose another directory, or create a log", .path.display())]
    NoLog { path: PathBuf },
    #[error("{}: a log already exists; choose another directory", .path.display())]
    Exists { path: PathBuf },
    #[error("{}: {reason}; {}", .path.display(), RESTORE_HELP)]
    Corrupt { reason: String, path: PathBuf },
    #[error("{}: the file {mismatch}; use the version that wrote it", .path.display())]
    UnsupportedVersion {
        mismatch: VersionMismatch,
        path: PathBuf,
    },
    #[error("{}: cannot {action}: {source}", .path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("the log store is unusable after an earlier error ({first}); restart the process")]
    Poisoned { first: String },
    #[error("cannot compact the log up to entry {asked}: the latest snapshot ends at {held}")]
    NotSnapshotted { asked: u64, held: u64 },
}

/// The advice for a damaged log. A partial repair is unsafe: the replica would forget what it has
/// acknowledged.
const RESTORE_HELP: &str = "keep a copy of the directory, then restore from a backup or, if \
    other coordinators are running, replace this one with a coordinator that has an empty \
    directory";

impl StoreError {
    pub(super) fn corrupt(path: &Path, reason: impl Into<String>) -> Self {
        StoreError::Corrupt {
            reason: reason.into(),
            path: path.into(),
        }
    }

    /// The error for a part of a file that cannot be decoded.
    pub(super) fn decode(path: &Path, part: &str, error: EnvelopeError) -> Self {
        match error {
            EnvelopeError::UnsupportedVersion(mismatch) => StoreError::UnsupportedVersion {
                mismatch,
                path: path.into(),
            },
            _ => StoreError::corrupt(path, format!("its {part} {error}")),
        }
    }

    pub(super) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| StoreError::Io {
            action,
            path: path.into(),
            source,
        }
    }
}
