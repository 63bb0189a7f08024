//! A process that writes numbered entries forever, and prints each number once it is durable.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use dagmar_raft_io::store::{RaftLogStore, SnapshotStore};
use dagmar_types::ids::LogIndex;

use crate::builders::TestReplica;

const DIR_VARIABLE: &str = "DAGMAR_TEST_KILLED_STORE";
/// Entries between two snapshots, each followed by a truncation.
const SNAPSHOT_EVERY: u64 = 40;

/// Not a test, but the entry point of the process that [`writer`] starts.
#[test]
fn the_writer() {
    let Some(temp) = std::env::var_os(DIR_VARIABLE) else {
        return;
    };
    let temp = Path::new(&temp);
    let mut node = if temp.join("log.redb").exists() {
        TestReplica::open(temp)
    } else {
        TestReplica::create(temp, b"")
    };

    let stdout = std::io::stdout();
    loop {
        let next = node.applied.0.0 + 1;
        let length = 24 + (next * 7_919 % 9_000) as usize;
        let mut data = next.to_le_bytes().to_vec();
        data.resize(length, next as u8);
        node.propose(&data);
        writeln!(stdout.lock(), "durable {next}").unwrap();
        if next.is_multiple_of(SNAPSHOT_EVERY) {
            let meta = node.snapshot_meta();
            let chunks = vec![
                meta.index.0.to_le_bytes().to_vec(),
                vec![next as u8; 200_000],
            ];
            node.snapshots.save(&meta, &mut chunks.into_iter()).unwrap();
            node.replica.on_snapshot_saved(meta.clone());
            node.store
                .truncate_before(LogIndex(meta.index.0 + 1))
                .unwrap();
            node.store.sync_watermark().unwrap();
        }
    }
}

/// The command that starts the writer.
pub fn writer(temp: &Path) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["--exact", "writer::the_writer", "--nocapture"])
        .env(DIR_VARIABLE, temp)
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    command
}
