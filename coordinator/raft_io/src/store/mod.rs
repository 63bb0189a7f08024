//! The durable data of a replica: its log, its snapshots, and a watermark that detects a log that
//! has lost writes.

#[cfg(test)]
mod crash_tests;
mod directory;
mod error;
mod file;
mod format;
mod local_store;
mod lock;
mod log;
mod snapshots;
mod watermark;

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use dagmar_raft::replica::durable::EntryKind;
use dagmar_raft::replica::{LogEntry, PersistRequest, RecoveredLog, SnapshotMeta, WriteToken};
use dagmar_types::ids::{ClusterId, LogIndex, ReplicaId, StorageId};
pub use error::StoreError;
pub use format::{LogOwner, older_snapshot_version};
pub use local_store::{LocalLogStore, OpenedStore, StoreContents};
pub use log::FILE_NAME as LOG_FILE_NAME;
pub use snapshots::{CHUNK_BYTES_MAX, EarlierChunks, LocalSnapshots, read_file};

/// The log of one replica. After its first error a store refuses everything: whether that write is
/// durable is unknown, and a repeated fsync may falsely report success.
pub trait RaftLogStore: Send {
    /// Writes everything in one transaction; durable when this returns.
    fn persist(&mut self, persist: &PersistRequest) -> Result<(), StoreError>;

    /// Removes the entries before `index`; a durable snapshot must hold them.
    fn truncate_before(&mut self, index: LogIndex) -> Result<(), StoreError>;

    /// Fsyncs the watermark, so that it survives a loss of power; call it about once a second.
    fn sync_watermark(&mut self) -> Result<(), StoreError>;
}

/// The snapshots of one replica, written by a thread of their own.
pub trait SnapshotStore: Send {
    /// Saves the state up to `meta.index` in chunks of at most [`CHUNK_BYTES_MAX`]; durable when
    /// this returns. The last two snapshots are kept.
    fn save(
        &mut self,
        meta: &SnapshotMeta,
        chunks: &mut dyn Iterator<Item = Vec<u8>>,
    ) -> Result<(), StoreError>;

    /// Passes each chunk to `visit`, in order. The chunks are valid only if this returns `Ok`.
    fn load(
        &self,
        meta: &SnapshotMeta,
        visit: &mut dyn FnMut(&[u8]) -> io::Result<()>,
    ) -> Result<(), StoreError>;

    /// Lists the retained snapshots, the oldest first.
    fn list(&self) -> Result<Vec<SnapshotMeta>, StoreError>;
}

/// Measures `commits` durable commits of `bytes` each in a new log, as a baseline for benchmarks.
/// `directory` must not exist.
pub fn time_commits(
    directory: &Path,
    commits: usize,
    bytes: usize,
) -> Result<Vec<Duration>, StoreError> {
    let owner = LogOwner {
        cluster: ClusterId(1),
        replica: ReplicaId(1),
        storage: StorageId(1),
    };
    let RecoveredLog {
        base,
        mut hard_state,
        ..
    } = RecoveredLog::bootstrap(&[owner.replica]);
    let data = Bytes::from(vec![7; bytes]);
    let mut write_of_entry = |index: u64| {
        hard_state.commit = LogIndex(index.saturating_sub(1)).max(base.index);
        let entry = LogEntry {
            index: LogIndex(index),
            term: base.term,
            kind: EntryKind::Data,
            data: data.clone(),
        };
        PersistRequest {
            token: WriteToken::UNSOLICITED,
            snapshot: None,
            entries: vec![entry],
            hard_state,
        }
    };

    let first = base.index.0 + 1;
    let (mut store, _) = LocalLogStore::create(directory, owner, &base, &write_of_entry(first))?;
    let mut durations = Vec::with_capacity(commits);
    for offset in 1..=commits as u64 {
        let persist = write_of_entry(first + offset);
        let started_at = Instant::now();
        store.persist(&persist)?;
        durations.push(started_at.elapsed());
    }
    Ok(durations)
}
