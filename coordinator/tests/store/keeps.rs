//! Tests of what a store preserves across a restart, and what it rejects.

use std::fs;

use dagmar_common::ids::{LogIndex, StorageId, Term};
use dagmar_coordinator::raft::store::{LocalStore, Owner, SnapshotStore, Store, StoreError};
use dagmar_replica::durable::EntryKind;
use dagmar_replica::{
    HardState, LogEntry, Persist, Recovered, Replica, ReplicaConfig, SnapshotMeta,
};
use tempfile::TempDir;

use crate::builders::{OWNER, Pair, contents, copy};

fn data(recovered: &Recovered) -> Vec<Vec<u8>> {
    let data = recovered.entries.iter().map(|entry| entry.data.to_vec());
    data.filter(|data| !data.is_empty()).collect()
}

#[test]
fn all_transactions_survive_a_restart() {
    let temp = TempDir::new().unwrap();
    let mut pair = Pair::create(temp.path(), b"first");
    pair.propose(b"second");
    drop(pair);
    let (recovered, _) = contents(temp.path()).unwrap();
    assert_eq!(data(&recovered), [b"first".to_vec(), b"second".to_vec()]);
    assert_eq!(recovered.hard_state.vote, Some(OWNER.replica));
    let mut pair = Pair::open(temp.path());
    pair.propose(&vec![7; 100 << 10]);
    drop(pair);
    let (recovered, _) = contents(temp.path()).unwrap();
    assert_eq!(data(&recovered)[2], vec![7; 100 << 10]);
    assert_eq!(recovered.hard_state.term, Term(3));
}

#[test]
fn an_unfinished_store_does_not_count() {
    let temp = TempDir::new().unwrap();
    assert!(matches!(LocalStore::open(temp.path()), Err(StoreError::NoLog { .. })));
    fs::write(temp.path().join("log.redb.new"), b"half of a log").unwrap();
    assert!(matches!(LocalStore::open(temp.path()), Err(StoreError::NoLog { .. })));
    let pair = Pair::create(temp.path(), b"first");
    drop(pair);
    assert_eq!(data(&contents(temp.path()).unwrap().0), [b"first".to_vec()]);
    let base = Recovered::bootstrap(&[OWNER.replica]).base;
    let again = LocalStore::create(temp.path(), OWNER, &base, &some_persist());
    assert!(matches!(again, Err(StoreError::Exists { .. })));
}

#[test]
fn a_second_process_learns_who_has_it_open() {
    let temp = TempDir::new().unwrap();
    let pair = Pair::create(temp.path(), b"first");
    let error = LocalStore::open(temp.path()).err().unwrap();
    let pid = std::process::id();
    assert!(matches!(error, StoreError::Held { pid: Some(found), .. } if found == pid));
    assert!(error.to_string().contains(&format!("(pid {pid})")), "{error}");
    drop(pair);
    assert!(LocalStore::open(temp.path()).is_ok());
}

#[test]
fn entries_of_a_later_leader_replace_others() {
    let temp = TempDir::new().unwrap();
    let mut pair = Pair::create(temp.path(), b"first");
    for text in [b"a", b"b", b"c"] {
        pair.propose(text);
    }
    // A new leader tells a follower to replace everything from entry 5 on, which was never
    // committed.
    let entry = |index: u64, text: &'static [u8]| LogEntry {
        index: LogIndex(index),
        term: Term(9),
        kind: EntryKind::Data,
        data: text.into(),
    };
    let hard_state = HardState { term: Term(9), vote: None, commit: LogIndex(4) };
    let entries = vec![entry(5, b"other")];
    pair.store.persist(&Persist { entries, hard_state, ..some_persist() }).unwrap();
    drop(pair);
    let (recovered, _) = contents(temp.path()).unwrap();
    assert_eq!(data(&recovered), [&b"first"[..], b"a", b"other"]);
    assert_eq!(recovered.hard_state, hard_state);
}

#[test]
fn a_snapshot_survives_a_restart_and_allows_truncation() {
    let temp = TempDir::new().unwrap();
    let mut pair = Pair::create(temp.path(), b"first");
    pair.propose(b"second");
    let meta = pair.snapshot_meta();
    let refused = pair.store.truncate_before(LogIndex(meta.index.0 + 1));
    assert!(matches!(refused, Err(StoreError::NotHeld { .. })), "nothing holds it yet");
    let chunks = [vec![1; 1 << 20], vec![2; 10], Vec::new()];
    pair.snapshots.save(&meta, &mut chunks.clone().into_iter()).unwrap();
    pair.store.truncate_before(LogIndex(meta.index.0 + 1)).unwrap();
    pair.propose(b"third");
    drop(pair);
    let (recovered, state) = contents(temp.path()).unwrap();
    assert_eq!(data(&recovered), [b"third".to_vec()]);
    assert_eq!((recovered.base, state), (meta, chunks.concat()));
}

#[test]
fn two_snapshots_are_kept_and_an_unfinished_one_is_removed() {
    let temp = TempDir::new().unwrap();
    let mut pair = Pair::create(temp.path(), b"first");
    let mut taken = Vec::new();
    for number in 0..4u8 {
        pair.propose(&[number]);
        let meta = pair.snapshot_meta();
        pair.snapshots.save(&meta, &mut vec![vec![number]].into_iter()).unwrap();
        taken.push(meta);
    }
    assert_eq!(pair.snapshots.kept().unwrap(), taken[2..]);
    let unfinished = temp.path().join("snapshots/00000000000000000099-1.unfinished");
    fs::write(&unfinished, b"half").unwrap();
    drop(pair);
    let (recovered, state) = contents(temp.path()).unwrap();
    assert_eq!((recovered.base, state), (taken[3].clone(), vec![3]));
    assert!(!unfinished.exists());
}

#[test]
fn a_snapshot_from_the_leader_replaces_the_log() {
    let temp = TempDir::new().unwrap();
    let mut pair = Pair::create(temp.path(), b"first");
    pair.propose(b"never committed");
    let membership = pair.replica.membership();
    let meta = SnapshotMeta { index: LogIndex(50), term: Term(8), membership };
    pair.snapshots.save(&meta, &mut vec![b"state".to_vec()].into_iter()).unwrap();
    let crashed = temp.path().join("crashed");
    copy_parts(temp.path(), &crashed);
    let hard_state = HardState { term: Term(8), vote: None, commit: LogIndex(50) };
    let snapshot = Some(meta.clone());
    pair.store.persist(&Persist { snapshot, hard_state, ..some_persist() }).unwrap();
    drop(pair);
    for (path, why) in [(temp.path(), "installed"), (&crashed, "killed before the log knew")] {
        let (recovered, state) = contents(path).unwrap();
        assert_eq!(state, b"state", "{why}");
        assert_eq!((&recovered.base, recovered.entries.len()), (&meta, 0), "{why}");
        assert_eq!(recovered.hard_state, hard_state, "{why}");
        let entry = LogEntry {
            index: LogIndex(51),
            term: Term(8),
            kind: EntryKind::Data,
            data: b"next"[..].into(),
        };
        let next = Persist { entries: vec![entry], hard_state, ..some_persist() };
        LocalStore::open(path).unwrap().store.persist(&next).unwrap();
        assert_eq!(data(&contents(path).unwrap().0), [b"next"], "{why}");
    }
    fs::remove_dir_all(temp.path().join("snapshots")).unwrap();
    let error = contents(temp.path()).unwrap_err();
    assert!(error.contains("snapshot at entry 50 is missing"), "{error}");
}

#[test]
fn a_stale_or_foreign_log_is_refused() {
    let temp = TempDir::new().unwrap();
    let live = temp.path().join("live");
    let mut pair = Pair::create(&live, b"first");
    let old = fs::read(live.join("log.redb")).unwrap();
    pair.propose(b"second");
    drop(pair);
    let whole = temp.path().join("whole");
    copy(&live, &whole);
    fs::write(live.join("log.redb"), old).unwrap();
    let error = contents(&live).unwrap_err();
    assert!(error.contains("the log went back"), "{error}");
    assert!(error.contains("restore it from a backup"), "{error}");
    let other = temp.path().join("other");
    let owner = Owner { storage: StorageId(10), ..OWNER };
    let base = Recovered::bootstrap(&[OWNER.replica]).base;
    drop(LocalStore::create(&other, owner, &base, &some_persist()).unwrap());
    fs::copy(other.join("log.redb"), whole.join("log.redb")).unwrap();
    let error = contents(&whole).unwrap_err();
    assert!(error.contains("belongs to another log"), "{error}");
}

#[test]
fn after_its_first_error_a_store_refuses_everything() {
    let temp = TempDir::new().unwrap();
    let mut pair = Pair::create(temp.path(), b"first");
    // A file in place of the snapshot directory makes the write fail.
    fs::write(temp.path().join("snapshots"), b"").unwrap();
    let meta = pair.snapshot_meta();
    let first = pair.snapshots.save(&meta, &mut std::iter::empty()).unwrap_err();
    assert!(matches!(first, StoreError::Io { .. }), "{first}");
    fs::remove_file(temp.path().join("snapshots")).unwrap();
    let second = pair.snapshots.save(&meta, &mut std::iter::empty()).unwrap_err();
    assert!(matches!(second, StoreError::Poisoned { .. }), "{second}");
}

fn some_persist() -> Persist {
    let recovered = Recovered::bootstrap(&[OWNER.replica]);
    let config = ReplicaConfig { id: OWNER.replica, seed: 1, boot_nonce: 1 };
    let mut replica = Replica::new(config, recovered).unwrap();
    replica.campaign();
    let persist = replica.ready().unwrap().persist.unwrap();
    Persist { entries: Vec::new(), ..persist }
}

/// Copies the parts of a store whose directory holds other things too.
fn copy_parts(from: &std::path::Path, to: &std::path::Path) {
    fs::create_dir_all(to).unwrap();
    for name in ["log.redb", "highest_durable"] {
        fs::copy(from.join(name), to.join(name)).unwrap();
    }
    copy(&from.join("snapshots"), &to.join("snapshots"));
}
