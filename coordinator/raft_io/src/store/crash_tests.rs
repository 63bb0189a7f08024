//! Tests of crashes during a commit, at every point and with every possible loss of writes.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::Path;

use dagmar_raft::replica::durable::EntryKind;
use dagmar_raft::replica::{
    HardState, LogEntry, PersistRequest, RecoveredLog, SnapshotMeta, WriteToken,
};
use dagmar_support::size::{is_full, quick_or_full};
use dagmar_types::ids::{ClusterId, LogIndex, ReplicaId, StorageId, Term};
use tempfile::TempDir;

use super::file::FileOperation;
use super::local_store::LocalLogStore;
use super::{LogOwner, RaftLogStore, SnapshotStore};

const OWNER: LogOwner = LogOwner {
    cluster: ClusterId(7),
    replica: ReplicaId(1),
    storage: StorageId(9),
};
/// The unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;
/// The maximum number of subsets of unsynced writes to try.
const SUBSETS_MAX: u64 = 64;

/// A directory in memory; the only loss of power is the simulated one.
fn dir_in_memory() -> TempDir {
    TempDir::new_in("/dev/shm")
        .or_else(|_| TempDir::new())
        .unwrap()
}

/// Entries from `first` on, of these lengths.
fn entries(first: u64, term: u64, lengths: &[usize]) -> PersistRequest {
    let entry = |(index, length): (u64, &usize)| LogEntry {
        index: LogIndex(index),
        term: Term(term),
        kind: EntryKind::Data,
        data: vec![index as u8; *length].into(),
    };

    let entries: Vec<_> = (first..).zip(lengths).map(entry).collect();
    let hard_state = HardState {
        term: Term(term),
        vote: Some(OWNER.replica),
        commit: LogIndex(first - 1),
    };
    PersistRequest {
        token: WriteToken::UNSOLICITED,
        snapshot: None,
        entries,
        hard_state,
    }
}

/// What a replica would recover, or the error.
fn contents(directory: &Path) -> Result<RecoveredLog, String> {
    LocalLogStore::open(directory)
        .map(|opened| opened.recovered)
        .map_err(|error| error.to_string())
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
    fn apply(&mut self, operation: &FileOperation) {
        match operation {
            FileOperation::Write { offset, data } => self.write_at(*offset, data),
            FileOperation::SetLen(length) => self.0.resize(*length as usize, 0),
            FileOperation::Sync => {}
        }
    }

    fn write_at(&mut self, offset: u64, data: &[u8]) {
        let start = offset as usize;
        let end = offset as usize + data.len();
        self.0.resize(self.0.len().max(end), 0);
        self.0[start..end].copy_from_slice(data);
    }
}

/// Passes every file that a crash during `operations` can leave to `visit`.
fn for_each_crash_image(
    before: &Image,
    operations: &[FileOperation],
    visit: &mut dyn FnMut(Image, String),
) {
    let mut synced = before.clone();
    let mut random = 1_u64;
    for (group, writes) in operations
        .split(|item| matches!(item, FileOperation::Sync))
        .enumerate()
    {
        // The process dies: all earlier writes are there, and a part of the last.
        let mut written = synced.clone();
        for (index, write) in writes.iter().enumerate() {
            if let FileOperation::Write { offset, data } = write {
                for cut in tear_points(data) {
                    let mut image = written.clone();
                    image.write_at(*offset, &data[..cut]);
                    visit(
                        image,
                        format!("write {index} of group {group}, cut at {cut}"),
                    );
                }
            }

            written.apply(write);
            visit(
                written.clone(),
                format!("after write {index} of group {group}"),
            );
        }

        // The power fails: any subset of the unsynced writes is there, sector by sector.
        let count = writes.len() as u32;
        let subset_count = 1_u64.checked_shl(count).unwrap_or(u64::MAX);
        for number in 0..subset_count.min(SUBSETS_MAX) {
            let subset = if subset_count <= SUBSETS_MAX {
                number
            } else {
                next_random(&mut random)
            };

            let mut image = synced.clone();
            for (index, write) in writes.iter().enumerate() {
                if subset >> (index % 64) & 1 == 1 {
                    image.apply(write);
                }
            }

            visit(image, format!("writes {subset:b} of group {group}"));
            let mut image = synced.clone();
            for write in writes {
                match write {
                    FileOperation::Write { offset, data } => {
                        for (sector, bytes) in (0_u64..).zip(data.chunks(SECTOR_BYTES)) {
                            if next_random(&mut random).is_multiple_of(2) {
                                image.write_at(offset + sector * SECTOR_BYTES as u64, bytes);
                            }
                        }
                    }
                    other => image.apply(other),
                }
            }
            visit(image, format!("sectors of group {group}, sample {number}"));
        }
        synced = written;
    }
}

fn next_random(random: &mut u64) -> u64 {
    *random = random
        .wrapping_mul(6_364_136_223_846_793_005)
        .wrapping_add(1);
    *random >> 16
}

/// The lengths at which a write may be torn: any in redb's header, between sectors elsewhere.
fn tear_points(data: &[u8]) -> Vec<usize> {
    let step = if data.len() <= SECTOR_BYTES {
        1
    } else {
        SECTOR_BYTES
    };
    (1..data.len()).step_by(step).collect()
}

/// Checks that a crash anywhere in `action` leaves the contents from before or from after.
#[track_caller]
fn check(name: &str, action: impl FnOnce(&mut LocalLogStore)) {
    let temp = dir_in_memory();
    let [live, before, after, probe] =
        ["live", "before", "after", "probe"].map(|name| temp.path().join(name));
    let base = RecoveredLog::bootstrap(&[OWNER.replica]).base;
    let first = base.index.0 + 1;
    let (mut store, mut snapshots) =
        LocalLogStore::create(&live, OWNER, &base, &entries(first, 1, &[9])).unwrap();
    for index in first + 1..first + 8 {
        store
            .persist(&entries(index, 1, &[40 * index as usize]))
            .unwrap();
    }

    let meta = SnapshotMeta {
        index: LogIndex(first + 4),
        term: Term(1),
        ..base
    };
    snapshots
        .save(&meta, &mut vec![vec![5; 300]].into_iter())
        .unwrap();
    store.truncate_before(LogIndex(first + 2)).unwrap();
    copy(&live, &before);
    store.log.take_operations();
    action(&mut store);
    let operations = store.log.take_operations();
    copy(&live, &after);
    drop(store);

    let image = Image(fs::read(before.join("log.redb")).unwrap());
    // The watermark is written only after the commit, so a crash finds the old one.
    copy(&before, &probe);
    let [old, new] = [before, after].map(|item| contents(&item).unwrap());
    assert!(
        old != new
            && operations
                .iter()
                .any(|item| matches!(item, FileOperation::Sync)),
        "{operations:?}"
    );

    let mut counts = [0; 2];
    let stride = quick_or_full(10, 1);
    let mut images = 0_u32;
    for_each_crash_image(&image, &operations, &mut |image, description| {
        images += 1;
        if !images.is_multiple_of(stride) {
            return;
        }
        fs::write(probe.join("log.redb"), &image.0).unwrap();
        match contents(&probe) {
            Ok(recovered) if recovered == old => counts[0] += 1,
            Ok(recovered) if recovered == new => counts[1] += 1,
            Ok(recovered) => {
                panic!("{name}, {description}: neither before nor after: {recovered:?}")
            }
            Err(error) => panic!("{name}, {description}: {error}"),
        }
    });
    if is_full() {
        assert!(counts[0] > 20 && counts[1] > 0, "{name}: {counts:?}");
    }
}

#[test]
fn appending_entries_is_crash_atomic() {
    check("append", |store| {
        store.persist(&entries(10, 1, &[100, 3_000])).unwrap();
    });
}

#[test]
fn replacing_entries_is_crash_atomic() {
    check("replace", |store| {
        store.persist(&entries(8, 3, &[50])).unwrap()
    });
}

#[test]
fn a_commit_that_grows_the_file_is_crash_atomic() {
    check("longer", |store| {
        store
            .persist(&entries(10, 1, &[120 << 10, 120 << 10]))
            .unwrap()
    });
}

#[test]
fn a_truncation_is_crash_atomic() {
    check("truncate", |store| {
        store.truncate_before(LogIndex(7)).unwrap()
    });
}

#[test]
fn installing_a_snapshot_is_crash_atomic() {
    check("install", |store| {
        let base = RecoveredLog::bootstrap(&[OWNER.replica]).base;
        let meta = SnapshotMeta {
            index: LogIndex(6),
            term: Term(1),
            ..base
        };
        let mut persist = entries(7, 4, &[10]);
        persist.snapshot = Some(meta);
        store.persist(&persist).unwrap();
    });
}
