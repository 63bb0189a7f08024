//! Tests of what a store preserves across a restart, and what it rejects.

use std::fs;

use dagmar_raft::replica::durable::EntryKind;
use dagmar_raft::replica::{
    HardState, LogEntry, PersistRequest, RecoveredLog, Replica, ReplicaConfig, SnapshotMeta,
};
use dagmar_raft_io::store::{LocalLogStore, LogOwner, RaftLogStore, SnapshotStore, StoreError};
use dagmar_types::ids::{LogIndex, StorageId, Term};
use tempfile::TempDir;

use crate::builders::{OWNER, TestReplica, contents, copy};

fn payloads(recovered: &RecoveredLog) -> Vec<Vec<u8>> {
    let data = recovered.entries.iter().map(|entry| entry.data.to_vec());
    data.filter(|data| !data.is_empty()).collect()
}

#[test]
fn all_transactions_survive_a_restart() {
    let temp = TempDir::new().unwrap();
    let mut node = TestReplica::create(temp.path(), b"first");
    node.propose(b"second");
    drop(node);
    let (recovered, _) = contents(temp.path()).unwrap();
    assert_eq!(
        payloads(&recovered),
        [b"first".to_vec(), b"second".to_vec()]
    );
    assert_eq!(recovered.hard_state.vote, Some(OWNER.replica));

    let mut node = TestReplica::open(temp.path());
    node.propose(&vec![7; 100 << 10]);
    drop(node);
    let (recovered, _) = contents(temp.path()).unwrap();
    assert_eq!(payloads(&recovered)[2], vec![7; 100 << 10]);
    assert_eq!(recovered.hard_state.term, Term(3));
}

#[test]
fn a_partially_created_store_is_ignored() {
    let temp = TempDir::new().unwrap();
    assert!(matches!(
        LocalLogStore::open(temp.path()),
        Err(StoreError::NoLog { .. })
    ));

    fs::write(temp.path().join("log.redb.new"), b"half of a log").unwrap();
    assert!(matches!(
        LocalLogStore::open(temp.path()),
        Err(StoreError::NoLog { .. })
    ));

    let node = TestReplica::create(temp.path(), b"first");
    drop(node);
    assert_eq!(
        payloads(&contents(temp.path()).unwrap().0),
        [b"first".to_vec()]
    );

    let base = RecoveredLog::bootstrap(&[OWNER.replica]).base;
    let recreated = LocalLogStore::create(temp.path(), OWNER, &base, &empty_persist());
    assert!(matches!(recreated, Err(StoreError::Exists { .. })));
}

#[test]
fn opening_a_locked_store_reports_the_holder() {
    let temp = TempDir::new().unwrap();
    let node = TestReplica::create(temp.path(), b"first");
    let error = LocalLogStore::open(temp.path()).err().unwrap();
    let pid = std::process::id();
    assert!(matches!(error, StoreError::Locked { pid: Some(found), .. } if found == pid));
    assert!(
        error.to_string().contains(&format!("(pid {pid})")),
        "{error}"
    );
    drop(node);
    assert!(LocalLogStore::open(temp.path()).is_ok());
}

#[test]
fn entries_of_a_later_leader_replace_uncommitted_ones() {
    let temp = TempDir::new().unwrap();
    let mut node = TestReplica::create(temp.path(), b"first");
    for text in [b"a", b"b", b"c"] {
        node.propose(text);
    }

    // A new leader tells a follower to replace everything from entry 5 on, which was never
    // committed.
    let entry = |index: u64, text: &'static [u8]| LogEntry {
        index: LogIndex(index),
        term: Term(9),
        kind: EntryKind::Data,
        data: text.into(),
    };

    let hard_state = HardState {
        term: Term(9),
        vote: None,
        commit: LogIndex(4),
    };
    let entries = vec![entry(5, b"other")];
    node.store
        .persist(&PersistRequest {
            entries,
            hard_state,
            ..empty_persist()
        })
        .unwrap();
    drop(node);
    let (recovered, _) = contents(temp.path()).unwrap();
    assert_eq!(payloads(&recovered), [&b"first"[..], b"a", b"other"]);
    assert_eq!(recovered.hard_state, hard_state);
}

#[test]
fn a_snapshot_survives_a_restart_and_allows_truncation() {
    let temp = TempDir::new().unwrap();
    let mut node = TestReplica::create(temp.path(), b"first");
    node.propose(b"second");
    let meta = node.snapshot_meta();
    let refused = node.store.truncate_before(LogIndex(meta.index.0 + 1));
    assert!(
        matches!(refused, Err(StoreError::NotSnapshotted { .. })),
        "no snapshot covers it yet"
    );

    let chunks = [vec![1; 1 << 20], vec![2; 10], Vec::new()];
    node.snapshots
        .save(&meta, &mut chunks.clone().into_iter())
        .unwrap();
    node.store
        .truncate_before(LogIndex(meta.index.0 + 1))
        .unwrap();
    node.propose(b"third");
    drop(node);
    let (recovered, state) = contents(temp.path()).unwrap();
    assert_eq!(payloads(&recovered), [b"third".to_vec()]);
    assert_eq!((recovered.base, state), (meta, chunks.concat()));
}

#[test]
fn two_snapshots_are_kept_and_an_unfinished_one_is_removed() {
    let temp = TempDir::new().unwrap();
    let mut node = TestReplica::create(temp.path(), b"first");
    let mut saved = Vec::new();
    for number in 0..4u8 {
        node.propose(&[number]);
        let meta = node.snapshot_meta();
        node.snapshots
            .save(&meta, &mut vec![vec![number]].into_iter())
            .unwrap();
        saved.push(meta);
    }

    assert_eq!(node.snapshots.list().unwrap(), saved[2..]);
    let unfinished = temp
        .path()
        .join("snapshots/00000000000000000099-1.unfinished");
    fs::write(&unfinished, b"half").unwrap();
    drop(node);
    let (recovered, state) = contents(temp.path()).unwrap();
    assert_eq!((recovered.base, state), (saved[3].clone(), vec![3]));
    assert!(!unfinished.exists());
}

#[test]
fn a_snapshot_from_the_leader_replaces_the_log() {
    let temp = TempDir::new().unwrap();
    let mut node = TestReplica::create(temp.path(), b"first");
    node.propose(b"never committed");
    let membership = node.replica.membership();
    let meta = SnapshotMeta {
        index: LogIndex(50),
        term: Term(8),
        membership,
    };
    node.snapshots
        .save(&meta, &mut vec![b"state".to_vec()].into_iter())
        .unwrap();
    let crashed = temp.path().join("crashed");
    copy_store_files(temp.path(), &crashed);
    let hard_state = HardState {
        term: Term(8),
        vote: None,
        commit: LogIndex(50),
    };
    let snapshot = Some(meta.clone());
    node.store
        .persist(&PersistRequest {
            snapshot,
            hard_state,
            ..empty_persist()
        })
        .unwrap();
    drop(node);
    for (path, case) in [
        (temp.path(), "installed"),
        (&crashed, "killed before the rebase"),
    ] {
        let (recovered, state) = contents(path).unwrap();
        assert_eq!(state, b"state", "{case}");
        assert_eq!(
            (&recovered.base, recovered.entries.len()),
            (&meta, 0),
            "{case}"
        );
        assert_eq!(recovered.hard_state, hard_state, "{case}");

        let entry = LogEntry {
            index: LogIndex(51),
            term: Term(8),
            kind: EntryKind::Data,
            data: b"next"[..].into(),
        };
        let next = PersistRequest {
            entries: vec![entry],
            hard_state,
            ..empty_persist()
        };
        LocalLogStore::open(path)
            .unwrap()
            .store
            .persist(&next)
            .unwrap();
        assert_eq!(payloads(&contents(path).unwrap().0), [b"next"], "{case}");
    }

    fs::remove_dir_all(temp.path().join("snapshots")).unwrap();
    let error = contents(temp.path()).unwrap_err();
    assert!(error.contains("snapshot at entry 50 is missing"), "{error}");
}

#[test]
fn a_stale_or_foreign_log_is_refused() {
    let temp = TempDir::new().unwrap();
    let live = temp.path().join("live");
    let mut node = TestReplica::create(&live, b"first");
    let old = fs::read(live.join("log.redb")).unwrap();
    node.propose(b"second");
    drop(node);
    let intact = temp.path().join("whole");
    copy(&live, &intact);
    fs::write(live.join("log.redb"), old).unwrap();
    let error = contents(&live).unwrap_err();
    assert!(error.contains("the log was rolled back"), "{error}");
    assert!(error.contains("restore from a backup"), "{error}");

    let other = temp.path().join("other");
    let owner = LogOwner {
        storage: StorageId(10),
        ..OWNER
    };
    let base = RecoveredLog::bootstrap(&[OWNER.replica]).base;
    drop(LocalLogStore::create(&other, owner, &base, &empty_persist()).unwrap());
    fs::copy(other.join("log.redb"), intact.join("log.redb")).unwrap();
    let error = contents(&intact).unwrap_err();
    assert!(error.contains("belongs to another log"), "{error}");
}

#[test]
fn a_failed_write_poisons_the_snapshot_store() {
    let temp = TempDir::new().unwrap();
    let mut node = TestReplica::create(temp.path(), b"first");
    // A file in place of the snapshot directory makes the write fail.
    fs::write(temp.path().join("snapshots"), b"").unwrap();
    let meta = node.snapshot_meta();
    let first = node
        .snapshots
        .save(&meta, &mut std::iter::empty())
        .unwrap_err();
    assert!(matches!(first, StoreError::Io { .. }), "{first}");

    fs::remove_file(temp.path().join("snapshots")).unwrap();
    let second = node
        .snapshots
        .save(&meta, &mut std::iter::empty())
        .unwrap_err();
    assert!(matches!(second, StoreError::Poisoned { .. }), "{second}");
}

fn empty_persist() -> PersistRequest {
    let recovered = RecoveredLog::bootstrap(&[OWNER.replica]);
    let config = ReplicaConfig {
        id: OWNER.replica,
        seed: 1,
        boot_nonce: 1,
    };
    let mut replica = Replica::new(config, recovered).unwrap();
    replica.campaign();
    let persist = replica.ready().unwrap().persist.unwrap();
    PersistRequest {
        entries: Vec::new(),
        ..persist
    }
}

/// Copies the parts of a store whose directory holds other things too.
fn copy_store_files(from: &std::path::Path, to: &std::path::Path) {
    fs::create_dir_all(to).unwrap();
    for name in ["log.redb", "highest_durable"] {
        fs::copy(from.join(name), to.join(name)).unwrap();
    }
    copy(&from.join("snapshots"), &to.join("snapshots"));
}
