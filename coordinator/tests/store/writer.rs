//! A process that writes numbered entries forever, and prints each number once it is durable.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use dagmar_common::ids::LogIndex;
use dagmar_coordinator::raft::store::{SnapshotStore, Store};

use crate::builders::Pair;

const DIRECTORY: &str = "DAGMAR_TEST_KILLED_STORE";
/// Entries between two snapshots, each followed by a truncation.
const SNAPSHOT_EVERY: u64 = 40;

/// Not a test, but the entry point of the process that [`writer`] starts.
#[test]
fn the_writer() {
    let Some(temp) = std::env::var_os(DIRECTORY) else { return };
    let temp = Path::new(&temp);
    let mut pair =
        if temp.join("log.redb").exists() { Pair::open(temp) } else { Pair::create(temp, b"") };
    let stdout = std::io::stdout();
    loop {
        let next = pair.applied.0.0 + 1;
        let length = 24 + (next * 7_919 % 9_000) as usize;
        let mut data = next.to_le_bytes().to_vec();
        data.resize(length, next as u8);
        pair.propose(&data);
        writeln!(stdout.lock(), "durable {next}").unwrap();
        if next.is_multiple_of(SNAPSHOT_EVERY) {
            let meta = pair.snapshot_meta();
            let chunks = vec![meta.index.0.to_le_bytes().to_vec(), vec![next as u8; 200_000]];
            pair.snapshots.save(&meta, &mut chunks.into_iter()).unwrap();
            pair.replica.snapshot_saved(meta.clone());
            pair.store.truncate_before(LogIndex(meta.index.0 + 1)).unwrap();
            pair.store.sync_watermark().unwrap();
        }
    }
}

/// The command that starts the writer.
pub fn writer(temp: &Path) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["--exact", "writer::the_writer", "--nocapture"])
        .env(DIRECTORY, temp)
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    command
}
