//! A store in a directory: log, watermark and snapshots, opened and checked together.
//!
//! Each part verifies its own checksums. This file checks that they agree, and finishes what a
//! crash has interrupted. The `Watermark` file has the number of the last acknowledged write. A log
//! that is behind it has lost data, and is refused.

use std::path::{Path, PathBuf};

use dagmar_raft::replica::durable::BOOTSTRAP;
use dagmar_raft::replica::{PersistRequest, RecoveredLog, SnapshotMeta, WriteToken};
use dagmar_storage::older_formats::FormatSample;
use dagmar_types::envelope::EnvelopeKind;
use dagmar_types::ids::LogIndex;

use super::RaftLogStore;
use super::error::StoreError;
use super::format::{LogBase, LogOwner, LogState, VERSION, Watermark};
use super::lock::DirectoryLock;
use super::log::{LogContents, LogFile};
use super::snapshots::LocalSnapshots;
use super::watermark::WatermarkFile;

pub struct LocalLogStore {
    pub(super) log: LogFile,
    watermark: WatermarkFile,
    directory: PathBuf,
    /// The error of a failed write, after which the store refuses all writes.
    poisoned: Option<String>,
    _lock: DirectoryLock,
}

/// An existing store that was opened.
pub struct OpenedStore {
    pub store: LocalLogStore,
    pub snapshots: LocalSnapshots,
    pub owner: LogOwner,
    pub recovered: RecoveredLog,
    /// Whether the state must be loaded from the snapshot at `recovered.base`.
    pub has_snapshot: bool,
}

/// The contents of a store, for readers.
pub struct StoreContents {
    pub(crate) snapshots: LocalSnapshots,
    pub(crate) recovered: RecoveredLog,
    /// Whether the state must be loaded from the snapshot at `recovered.base`.
    pub(crate) has_snapshot: bool,
}

impl LocalLogStore {
    /// The file that tells the version of the log in `directory`.
    pub fn format_sample(directory: &Path) -> FormatSample {
        FormatSample {
            file: directory.join(super::watermark::FILE_NAME),
            kind: EnvelopeKind::Watermark,
            version: VERSION,
        }
    }

    /// Creates a store whose first transaction is `first`, on top of `base`; atomic.
    pub fn create(
        directory: &Path,
        owner: LogOwner,
        base: &SnapshotMeta,
        first: &PersistRequest,
    ) -> Result<(Self, LocalSnapshots), StoreError> {
        std::fs::create_dir_all(directory).map_err(StoreError::io("create", directory))?;
        let lock = DirectoryLock::exclusive(directory)?;
        if directory.join(super::log::FILE_NAME).exists() {
            return Err(StoreError::Exists {
                path: directory.into(),
            });
        }

        // Create the watermark before the log is renamed into place, since a log without a
        // watermark counts as damaged.
        let start = Watermark {
            storage: owner.storage,
            sequence: 0,
            last: base.index,
        };
        let mut watermark = WatermarkFile::create(directory, start)?;
        let log_base = LogBase {
            owner,
            base: base.clone(),
        };
        let log = LogFile::create(directory, &log_base, first)?;
        super::directory::sync_parent(directory)?;
        watermark.write(watermark_of(owner, log.state()))?;
        let snapshots = LocalSnapshots::new(directory, owner.cluster);
        let directory = directory.into();
        Ok((
            LocalLogStore {
                log,
                watermark,
                directory,
                poisoned: None,
                _lock: lock,
            },
            snapshots,
        ))
    }

    /// Whether nothing was ever acknowledged here, because the process died before the first write
    /// was durable. If the log was lost later, the watermark shows it.
    pub fn is_uninitialized(directory: &Path) -> bool {
        if directory.join(super::log::FILE_NAME).exists() {
            return false;
        }
        let watermark = directory.join(super::watermark::FILE_NAME);
        match std::fs::metadata(&watermark) {
            Err(error) => error.kind() == std::io::ErrorKind::NotFound,
            // A watermark that was torn during its creation counts as none.
            Ok(metadata) if metadata.len() == 0 => true,
            Ok(_) => WatermarkFile::open(directory).is_ok_and(|(_, highest)| highest.sequence == 0),
        }
    }

    pub fn open(directory: &Path) -> Result<OpenedStore, StoreError> {
        if !directory.join(super::log::FILE_NAME).exists() {
            return Err(StoreError::NoLog {
                path: directory.into(),
            });
        }

        let lock = DirectoryLock::exclusive(directory)?;
        let (mut watermark, highest) = WatermarkFile::open(directory)?;
        let (mut log, contents) = LogFile::open(directory)?;
        let owner = log.owner();
        check_no_rollback(directory, owner, contents.state, highest)?;
        let snapshots = LocalSnapshots::new(directory, owner.cluster);
        snapshots.remove_partial_files()?;
        let stored_entries = contents.entries.len();
        let StoreContents {
            snapshots,
            recovered,
            has_snapshot,
        } = reconcile(directory, contents, snapshots)?;

        // If the process died after a leader's snapshot was durable, but before that snapshot
        // replaced the log, `reconcile` has replaced the log in memory. Do the same on disk.
        let has_discarded_entries = recovered.entries.len() < stored_entries;
        let ends_before_snapshot = log.state().last < recovered.base.index;
        if has_discarded_entries || ends_before_snapshot {
            let snapshot = Some(recovered.base.clone());
            let hard_state = recovered.hard_state;
            let install = PersistRequest {
                token: WriteToken::UNSOLICITED,
                snapshot,
                entries: vec![],
                hard_state,
            };
            let state = log.persist(&install)?;
            watermark.write(watermark_of(owner, state))?;
        }

        let directory = directory.into();
        let store = LocalLogStore {
            log,
            watermark,
            directory,
            poisoned: None,
            _lock: lock,
        };
        Ok(OpenedStore {
            store,
            snapshots,
            owner,
            recovered,
            has_snapshot,
        })
    }

    /// Reads a store under a shared lock, without changing it. The lock is released on return.
    pub fn read_only(directory: &Path) -> Result<StoreContents, StoreError> {
        if !directory.join(super::log::FILE_NAME).exists() {
            return Err(StoreError::NoLog {
                path: directory.into(),
            });
        }

        let _lock = DirectoryLock::shared(directory)?;
        let (_, highest) = WatermarkFile::open(directory)?;
        let contents = LogFile::read_only(directory)?;
        let owner = contents.log_base.owner;
        check_no_rollback(directory, owner, contents.state, highest)?;
        let snapshots = LocalSnapshots::new(directory, owner.cluster);
        reconcile(directory, contents, snapshots)
    }

    fn poison_on_error<T>(
        &mut self,
        operation: impl FnOnce(&mut Self) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        if let Some(first) = &self.poisoned {
            return Err(StoreError::Poisoned {
                first: first.clone(),
            });
        }
        let result = operation(self);
        self.poisoned = result.as_ref().err().map(ToString::to_string);
        result
    }
}

impl RaftLogStore for LocalLogStore {
    fn persist(&mut self, persist: &PersistRequest) -> Result<(), StoreError> {
        self.poison_on_error(|store| {
            let state = store.log.persist(persist)?;
            // The watermark follows the commit, so that it is never ahead of the log, and precedes
            // the acknowledgement, so that it covers every acknowledged write even if the process
            // dies now.
            store
                .watermark
                .write(watermark_of(store.log.owner(), state))
        })
    }

    fn truncate_before(&mut self, index: LogIndex) -> Result<(), StoreError> {
        let snapshots = LocalSnapshots::new(&self.directory, self.log.owner().cluster);
        let snapshot_index = snapshots.newest()?.map_or(0, |meta| meta.index.0);
        if index.0 > snapshot_index + 1 {
            // Nothing was written, so the store stays usable.
            return Err(StoreError::NotSnapshotted {
                asked: index.0 - 1,
                held: snapshot_index,
            });
        }

        self.poison_on_error(|store| {
            let state = store.log.truncate_before(index)?;
            // Normal compaction keeps some entries for slow followers. Truncating right up to the
            // snapshot means that runs were removed, whose bytes must leave the disk.
            let is_purge = index.0 == snapshot_index;
            if is_purge {
                store.log.rewrite_file(&store.directory)?;
                // The previous snapshot may hold the deleted data too.
                snapshots.keep_latest(1)?;
            }
            store
                .watermark
                .write(watermark_of(store.log.owner(), state))
        })
    }

    fn sync_watermark(&mut self) -> Result<(), StoreError> {
        self.poison_on_error(|store| store.watermark.sync())
    }
}

fn watermark_of(owner: LogOwner, state: LogState) -> Watermark {
    Watermark {
        storage: owner.storage,
        sequence: state.sequence,
        last: state.last,
    }
}

fn check_no_rollback(
    directory: &Path,
    owner: LogOwner,
    state: LogState,
    highest: Watermark,
) -> Result<(), StoreError> {
    if owner.storage != highest.storage {
        let message = "its watermark belongs to another log";
        return Err(StoreError::corrupt(directory, message));
    }
    if state.sequence < highest.sequence {
        let message = format!(
            "the log was rolled back: write {} (up to entry {}) was durable, but the log ends \
             with write {} (entry {})",
            highest.sequence, highest.last, state.sequence, state.last
        );
        return Err(StoreError::corrupt(directory, message));
    }
    Ok(())
}

/// Combines the log with its newest snapshot, or with its base if there is none.
fn reconcile(
    directory: &Path,
    contents: LogContents,
    snapshots: LocalSnapshots,
) -> Result<StoreContents, StoreError> {
    let LogContents {
        log_base,
        state,
        entries,
    } = contents;
    let newest = snapshots
        .newest()?
        .filter(|meta| meta.index >= log_base.base.index);
    let has_snapshot = newest.is_some();
    // Only a log that starts from the empty state of a new cluster needs no snapshot.
    let (bootstrap_index, _) = BOOTSTRAP;
    if !has_snapshot && log_base.base.index > bootstrap_index {
        let message = format!("the snapshot at entry {} is missing", log_base.base.index);
        return Err(StoreError::corrupt(directory, message));
    }

    let base = newest.unwrap_or(log_base.base);
    let recovered = RecoveredLog {
        hard_state: state.hard_state,
        base,
        entries,
    };
    match recovered.reconciled() {
        Ok(recovered) => Ok(StoreContents {
            snapshots,
            recovered,
            has_snapshot,
        }),
        Err(error) => Err(StoreError::corrupt(directory, error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use dagmar_raft::replica::{Replica, ReplicaConfig};
    use dagmar_types::ids::{ClusterId, ReplicaId, StorageId};

    use super::*;

    #[test]
    fn a_failed_write_poisons_the_log() {
        let id = ReplicaId(1);
        let cluster = ClusterId(1);
        let storage = StorageId(1);
        let owner = LogOwner {
            cluster,
            replica: id,
            storage,
        };
        let recovered = RecoveredLog::bootstrap(&[id]);
        let base = recovered.base.clone();
        let config = ReplicaConfig {
            id,
            seed: 1,
            boot_nonce: 1,
        };
        let mut replica = Replica::new(config, recovered).unwrap();
        let mut write = |text: &[u8]| {
            replica.campaign();
            replica.propose(text.to_vec()).unwrap();
            let persist = replica.ready().unwrap().persist.unwrap();
            replica.on_persisted(persist.token);
            while replica.ready().is_some() {}
            persist
        };

        let temp = tempfile::tempdir().unwrap();
        let directory = temp.path().join("log");
        let (mut store, _) =
            LocalLogStore::create(&directory, owner, &base, &write(b"first")).unwrap();
        store.log.inject_disk_failure();
        let lost = write(b"lost");
        let first = store.persist(&lost).unwrap_err();
        assert!(matches!(first, StoreError::Io { .. }), "{first}");

        for retried in [store.persist(&lost), store.sync_watermark()] {
            let retried = retried.unwrap_err();
            assert!(matches!(&retried, StoreError::Poisoned { .. }), "{retried}");
            assert!(
                retried.to_string().contains("the log is closed"),
                "{retried}"
            );
        }

        drop(store);
        let opened = LocalLogStore::open(&directory).unwrap();
        assert_eq!(
            opened.recovered.entries.len(),
            2,
            "only the first transaction"
        );
    }
}
