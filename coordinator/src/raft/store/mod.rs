//! The durable data of a replica: its log, its snapshots, and a watermark of both.

mod directory;
mod error;
mod file;
mod form;
mod local;
mod lock;
mod log;
mod snapshots;
#[cfg(test)]
mod torn;
mod watermark;

pub use error::StoreError;
pub use form::Owner;
pub use local::{LocalStore, Opened, StoreContents};
pub use snapshots::{CHUNK_BYTES_MAX, LocalSnapshots, read_file};

use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use dagmar_common::ids::{ClusterId, LogIndex, ReplicaId, StorageId};
use dagmar_replica::durable::EntryKind;
use dagmar_replica::{LogEntry, Persist, Recovered, SnapshotMeta, Token};

/// The log of one replica. After its first error a store refuses everything: whether that write is
/// durable is unknown, and a repeated fsync may falsely report success.
pub trait Store: Send {
    /// Writes everything in one transaction; durable when this returns.
    fn persist(&mut self, persist: &Persist) -> Result<(), StoreError>;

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

    /// Passes each chunk to `each`, in order. The chunks are valid only if this returns `Ok`.
    fn load(
        &self,
        meta: &SnapshotMeta,
        each: &mut dyn FnMut(&[u8]) -> Result<(), String>,
    ) -> Result<(), StoreError>;

    /// Lists the kept snapshots, the oldest first.
    fn kept(&self) -> Result<Vec<SnapshotMeta>, StoreError>;
}

/// Measures `commits` durable commits of `bytes` each in a new log, as a baseline for benchmarks.
/// `directory` must not exist.
pub fn time_commits(
    directory: &Path,
    commits: usize,
    bytes: usize,
) -> Result<Vec<Duration>, StoreError> {
    let owner = Owner { cluster: ClusterId(1), replica: ReplicaId(1), storage: StorageId(1) };
    let Recovered { base, mut hard_state, .. } = Recovered::bootstrap(&[owner.replica]);
    let data = Bytes::from(vec![7; bytes]);
    let mut next = |index: u64| {
        hard_state.commit = LogIndex(index.saturating_sub(1)).max(base.index);
        let entry = LogEntry {
            index: LogIndex(index),
            term: base.term,
            kind: EntryKind::Data,
            data: data.clone(),
        };
        Persist { token: Token::UNSOLICITED, snapshot: None, entries: vec![entry], hard_state }
    };
    let first = base.index.0 + 1;
    let (mut store, _) = LocalStore::create(directory, owner, &base, &next(first))?;
    let mut took = Vec::with_capacity(commits);
    for place in 1..=commits as u64 {
        let persist = next(first + place);
        let begun = Instant::now();
        store.persist(&persist)?;
        took.push(begun.elapsed());
    }
    Ok(took)
}
