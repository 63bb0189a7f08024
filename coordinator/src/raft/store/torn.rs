//! Tests of crashes during a commit, at every point and with every possible loss of writes.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::Path;

use dagmar_common::ids::{ClusterId, LogIndex, ReplicaId, StorageId, Term};
use dagmar_replica::durable::EntryKind;
use dagmar_replica::{HardState, LogEntry, Persist, Recovered, SnapshotMeta, Token};
use tempfile::TempDir;

use super::file::Done;
use super::local::LocalStore;
use super::{Owner, SnapshotStore, Store};

const OWNER: Owner = Owner { cluster: ClusterId(7), replica: ReplicaId(1), storage: StorageId(9) };
/// The unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;
/// The maximum number of subsets of unsynced writes to try.
const SUBSETS_MAX: u64 = 64;

/// A directory in memory; the only loss of power is the simulated one.
fn dir_in_memory() -> TempDir {
    TempDir::new_in("/dev/shm").or_else(|_| TempDir::new()).unwrap()
}

/// Entries from `first` on, of these lengths.
fn entries(first: u64, term: u64, lengths: &[usize]) -> Persist {
    let entry = |(index, length): (u64, &usize)| LogEntry {
        index: LogIndex(index),
        term: Term(term),
        kind: EntryKind::Data,
        data: vec![index as u8; *length].into(),
    };
    let entries: Vec<_> = (first..).zip(lengths).map(entry).collect();
    let hard_state =
        HardState { term: Term(term), vote: Some(OWNER.replica), commit: LogIndex(first - 1) };
    Persist { token: Token::UNSOLICITED, snapshot: None, entries, hard_state }
}

/// What a replica would recover, or the error.
fn contents(directory: &Path) -> Result<Recovered, String> {
    LocalStore::open(directory).map(|opened| opened.recovered).map_err(|error| error.to_string())
}

fn copy(from: &Path, to: &Path) {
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

/// The bytes of a file after a crash.
#[derive(Clone)]
struct Image(Vec<u8>);

impl Image {
    fn put(&mut self, done: &Done) {
        match done {
            Done::Wrote { offset, data } => self.put_part(*offset, data),
            Done::SetLen(length) => self.0.resize(*length as usize, 0),
            Done::Synced => {}
        }
    }

    fn put_part(&mut self, offset: u64, data: &[u8]) {
        let (start, end) = (offset as usize, offset as usize + data.len());
        self.0.resize(self.0.len().max(end), 0);
        self.0[start..end].copy_from_slice(data);
    }
}

/// Passes every file that a crash during `done` can leave to `each`.
fn crashes(before: &Image, done: &[Done], each: &mut dyn FnMut(Image, String)) {
    let (mut synced, mut random) = (before.clone(), 1_u64);
    for (group, writes) in done.split(|one| matches!(one, Done::Synced)).enumerate() {
        // The process dies: all earlier writes are there, and a part of the last.
        let mut written = synced.clone();
        for (place, write) in writes.iter().enumerate() {
            if let Done::Wrote { offset, data } = write {
                for cut in cuts(data) {
                    let mut image = written.clone();
                    image.put_part(*offset, &data[..cut]);
                    each(image, format!("write {place} of group {group}, cut at {cut}"));
                }
            }
            written.put(write);
            each(written.clone(), format!("behind write {place} of group {group}"));
        }
        // The power fails: any subset of the unsynced writes is there, sector by sector.
        let count = writes.len() as u32;
        let all = 1_u64.checked_shl(count).unwrap_or(u64::MAX);
        for number in 0..all.min(SUBSETS_MAX) {
            let subset = if all <= SUBSETS_MAX { number } else { next(&mut random) };
            let mut image = synced.clone();
            for (place, write) in writes.iter().enumerate() {
                if subset >> (place % 64) & 1 == 1 {
                    image.put(write);
                }
            }
            each(image, format!("writes {subset:b} of group {group}"));
            let mut image = synced.clone();
            for write in writes {
                match write {
                    Done::Wrote { offset, data } => {
                        for (sector, bytes) in (0_u64..).zip(data.chunks(SECTOR_BYTES)) {
                            if next(&mut random).is_multiple_of(2) {
                                image.put_part(offset + sector * SECTOR_BYTES as u64, bytes);
                            }
                        }
                    }
                    other => image.put(other),
                }
            }
            each(image, format!("sectors of group {group}, sample {number}"));
        }
        synced = written;
    }
}

fn next(random: &mut u64) -> u64 {
    *random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
    *random >> 16
}

/// The lengths at which a write may be torn: any in redb's header, between sectors elsewhere.
fn cuts(data: &[u8]) -> Vec<usize> {
    let step = if data.len() <= SECTOR_BYTES { 1 } else { SECTOR_BYTES };
    (1..data.len()).step_by(step).collect()
}

/// Checks that a crash anywhere in `act` leaves the contents from before or from after.
#[track_caller]
fn check(name: &str, act: impl FnOnce(&mut LocalStore)) {
    let temp = dir_in_memory();
    let [live, before, after, probe] =
        ["live", "before", "after", "probe"].map(|it| temp.path().join(it));
    let base = Recovered::bootstrap(&[OWNER.replica]).base;
    let first = base.index.0 + 1;
    let (mut store, mut snapshots) =
        LocalStore::create(&live, OWNER, &base, &entries(first, 1, &[9])).unwrap();
    for index in first + 1..first + 8 {
        store.persist(&entries(index, 1, &[40 * index as usize])).unwrap();
    }
    let held = SnapshotMeta { index: LogIndex(first + 4), term: Term(1), ..base };
    snapshots.save(&held, &mut vec![vec![5; 300]].into_iter()).unwrap();
    store.truncate_before(LogIndex(first + 2)).unwrap();
    copy(&live, &before);
    store.log.take_done();
    act(&mut store);
    let done = store.log.take_done();
    copy(&live, &after);
    drop(store);

    let image = Image(fs::read(before.join("log.redb")).unwrap());
    // The watermark is written only after the commit, so a crash finds the old one.
    copy(&before, &probe);
    let [was, is] = [before, after].map(|one| contents(&one).unwrap());
    assert!(was != is && done.iter().any(|one| matches!(one, Done::Synced)), "{done:?}");
    let mut seen = [0; 2];
    crashes(&image, &done, &mut |image, what| {
        fs::write(probe.join("log.redb"), &image.0).unwrap();
        match contents(&probe) {
            Ok(found) if found == was => seen[0] += 1,
            Ok(found) if found == is => seen[1] += 1,
            Ok(found) => panic!("{name}, {what}: neither before nor after: {found:?}"),
            Err(error) => panic!("{name}, {what}: {error}"),
        }
    });
    assert!(seen[0] > 20 && seen[1] > 0, "{name}: {seen:?}");
}

#[test]
fn appending_entries_is_crash_atomic() {
    check("append", |store| {
        store.persist(&entries(10, 1, &[100, 3_000])).unwrap();
    });
}

#[test]
fn replacing_entries_is_crash_atomic() {
    check("replace", |store| store.persist(&entries(8, 3, &[50])).unwrap());
}

#[test]
fn a_commit_that_grows_the_file_is_crash_atomic() {
    check("longer", |store| store.persist(&entries(10, 1, &[120 << 10, 120 << 10])).unwrap());
}

#[test]
fn a_truncation_is_crash_atomic() {
    check("truncate", |store| store.truncate_before(LogIndex(7)).unwrap());
}

#[test]
fn installing_a_snapshot_is_crash_atomic() {
    check("install", |store| {
        let base = Recovered::bootstrap(&[OWNER.replica]).base;
        let meta = SnapshotMeta { index: LogIndex(6), term: Term(1), ..base };
        let mut persist = entries(7, 4, &[10]);
        persist.snapshot = Some(meta);
        store.persist(&persist).unwrap();
    });
}
