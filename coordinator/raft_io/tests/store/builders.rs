//! Builders of small logs and snapshots, and the directories for them.

use std::fs;
use std::path::Path;

use dagmar_raft::replica::{PersistRequest, RecoveredLog, Replica, ReplicaConfig, SnapshotMeta};
use dagmar_raft_io::store::{LocalLogStore, LocalSnapshots, LogOwner, RaftLogStore};
use dagmar_types::ids::{ClusterId, LogIndex, ReplicaId, StorageId, Term};
use tempfile::TempDir;

pub const OWNER: LogOwner = LogOwner {
    cluster: ClusterId(7),
    replica: ReplicaId(1),
    storage: StorageId(9),
};

/// For tests that open a store thousands of times and simulate no loss of power.
pub fn dir_in_memory() -> TempDir {
    TempDir::new_in("/dev/shm")
        .or_else(|_| TempDir::new())
        .unwrap()
}

/// A single replica, and the store that its writes go to.
pub struct TestReplica {
    pub replica: Replica,
    pub store: LocalLogStore,
    pub snapshots: LocalSnapshots,
    pub applied: (LogIndex, Term),
}

fn config() -> ReplicaConfig {
    ReplicaConfig {
        id: OWNER.replica,
        seed: 1,
        boot_nonce: 1,
    }
}

impl TestReplica {
    pub fn create(path: &Path, first: &[u8]) -> Self {
        let recovered = RecoveredLog::bootstrap(&[OWNER.replica]);
        let base = recovered.base.clone();
        let mut replica = Replica::new(config(), recovered).unwrap();
        replica.campaign();
        replica.propose(first.to_vec()).unwrap();
        let persist = replica.ready().unwrap().persist.unwrap();
        let (store, snapshots) = LocalLogStore::create(path, OWNER, &base, &persist).unwrap();
        replica.on_persisted(persist.token);
        let mut node = TestReplica {
            replica,
            store,
            snapshots,
            applied: (base.index, base.term),
        };
        node.process_ready();
        node
    }

    pub fn open(path: &Path) -> Self {
        let opened = LocalLogStore::open(path).unwrap();
        let base = &opened.recovered.base;
        let applied = (base.index, base.term);
        let mut replica = Replica::new(config(), opened.recovered).unwrap();
        replica.campaign();
        let store = opened.store;
        let snapshots = opened.snapshots;
        let mut node = TestReplica {
            replica,
            store,
            snapshots,
            applied,
        };
        node.process_ready();
        node
    }

    pub fn propose(&mut self, data: &[u8]) {
        self.replica.propose(data.to_vec()).unwrap();
        self.process_ready();
    }

    fn process_ready(&mut self) {
        while let Some(ready) = self.replica.ready() {
            if let Some(persist) = ready.persist {
                self.persist(&persist);
            }
            if let Some(last) = ready.committed.last() {
                self.applied = (last.index, last.term);
                self.replica.on_applied(last.index);
            }
        }
    }

    fn persist(&mut self, persist: &PersistRequest) {
        self.store.persist(persist).unwrap();
        self.replica.on_persisted(persist.token);
    }

    pub fn snapshot_meta(&self) -> SnapshotMeta {
        let (index, term) = self.applied;
        SnapshotMeta {
            index,
            term,
            membership: self.replica.membership(),
        }
    }
}

/// What a replica would recover, or the error.
pub fn contents(path: &Path) -> Result<(RecoveredLog, Vec<u8>), String> {
    use dagmar_raft_io::store::SnapshotStore;
    let opened = LocalLogStore::open(path).map_err(|error| error.to_string())?;
    let mut state = Vec::new();
    if opened.has_snapshot {
        let mut visit = |chunk: &[u8]| {
            state.extend_from_slice(chunk);
            Ok(())
        };
        let loaded = opened.snapshots.load(&opened.recovered.base, &mut visit);
        loaded.map_err(|error| error.to_string())?;
    }
    assert_eq!(opened.owner, OWNER);
    Ok((opened.recovered, state))
}

pub fn copy(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    for entry in walkdir::WalkDir::new(from) {
        let entry = entry.unwrap();
        let target = to.join(entry.path().strip_prefix(from).unwrap());
        if entry.file_type().is_dir() {
            fs::create_dir_all(target).unwrap();
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}
