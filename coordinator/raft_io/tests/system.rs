//! Checks with `strace` that snapshots are durable before they are renamed and the log is
//! truncated.

#![allow(clippy::unwrap_used)]

#[path = "store/builders.rs"]
#[expect(dead_code, reason = "the store tests use the rest")]
mod builders;
#[path = "../../../tests/system/tools/strace.rs"]
mod strace;
#[path = "store/writer.rs"]
mod writer;

use std::io::{BufRead, BufReader};

use tempfile::TempDir;

use self::strace::{DiskModel, Syscall, parse_trace, traced};
use self::writer::writer;

/// Enough for two snapshots, each followed by a truncation of the log.
const ENTRIES: usize = 100;

#[test]
fn a_snapshot_is_durable_before_its_rename_and_before_log_truncation() {
    let temp = TempDir::new().unwrap();
    let file = temp.path().join("calls");
    let mut command = traced(&writer(temp.path()), &file);
    let mut child = command.spawn().unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap())
        .lines()
        .map_while(Result::ok);

    // Without a reader of its output the writer ends.
    assert_eq!(
        lines
            .filter(|line| line.contains("durable "))
            .take(ENTRIES)
            .count(),
        ENTRIES
    );

    child.wait().unwrap();
    let snapshots = temp.path().join("snapshots").display().to_string();
    let mut disk = DiskModel::default();
    let mut renames = 0;
    for call in parse_trace(&std::fs::read_to_string(&file).unwrap()) {
        match &call {
            Syscall::Rename { from, to } if to.ends_with(".snapshot") => {
                assert!(disk.is_data_synced(from), "renamed before it was synced");
                renames += 1;
            }
            Syscall::Write { path } if path.ends_with("/log.redb") => {
                assert_eq!(
                    disk.unsynced(&snapshots),
                    [""; 0],
                    "the log was written first"
                );
            }
            _ => {}
        }
        disk.apply(&call);
    }
    assert!(renames >= 2, "only {renames} snapshots");
}
