//! Store errors, each with advice for the operator.

use std::io;
use std::path::{Path, PathBuf};

use dagmar_common::envelope::EnvelopeError;
use thiserror::Error;

#[derive(Debug, Error)]
pub enum StoreError {
    #[error("{}: another process{} has this log open; end it, or wait for it", .path.display(),
        .pid.map(|pid| format!(" (pid {pid})")).unwrap_or_default())]
    Locked { path: PathBuf, pid: Option<u32> },
    #[error("{}: no log here; name the directory of one, or begin a new one", .path.display())]
    NoLog { path: PathBuf },
    #[error("{}: a log is here already; name another directory", .path.display())]
    Exists { path: PathBuf },
    #[error("{}: {reason}; {}", .path.display(), RESTORE_HELP)]
    Corrupt { reason: String, path: PathBuf },
    #[error("{}: {reason}; start the program that wrote it, or a newer one", .path.display())]
    Newer { reason: String, path: PathBuf },
    #[error("{}: cannot {action}: {source}", .path.display())]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    #[error("the store refuses to go on after its first error ({first}); start the process anew")]
    Poisoned { first: String },
    #[error("entries up to {asked} cannot go: snapshots hold only up to {held}; take one first")]
    NotSnapshotted { asked: u64, held: u64 },
}

/// The advice for a damaged log. A partial repair is unsafe: the replica would forget what it has
/// acknowledged.
const RESTORE_HELP: &str = "keep a copy of the directory; then restore it from a backup, or, where \
    other replicas are alive, remove this one and add a new one with an empty directory";

impl StoreError {
    pub(super) fn corrupt(path: &Path, reason: impl Into<String>) -> Self {
        StoreError::Corrupt { reason: reason.into(), path: path.into() }
    }

    /// The error for a part of a file that cannot be decoded.
    pub(super) fn decode(path: &Path, part: &str, error: EnvelopeError) -> Self {
        let reason = format!("its {part} {error}");
        match error {
            EnvelopeError::UnsupportedVersion { .. } => {
                StoreError::Newer { reason, path: path.into() }
            }
            _ => StoreError::corrupt(path, reason),
        }
    }

    pub(super) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| StoreError::Io { action, path: path.into(), source }
    }
}
