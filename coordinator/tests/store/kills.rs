//! Tests with SIGKILL at random moments: everything acknowledged before is there after.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use dagmar_common::ids::LogIndex;
use dagmar_coordinator::store::{SnapshotStore, Store};
use tempfile::TempDir;

use crate::builders::{Pair, contents};

/// The number of kills; `DAGMAR_KILLS=500` takes longer and sees more.
const ROUNDS: u64 = 20;
const ROOM: &str = "DAGMAR_TEST_KILLED_STORE";
/// Entries between two snapshots, each followed by a truncation.
const SNAPSHOT_EVERY: u64 = 40;

/// The process that is killed: writes numbered entries, and prints each number once it is durable.
#[test]
#[ignore = "started, and killed, by the test below"]
fn the_writer() {
    let temp = std::env::var_os(ROOM).unwrap();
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
        .args(["--exact", "kills::the_writer", "--ignored", "--nocapture"])
        .env(ROOM, temp)
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    command
}

/// Kills the writer a moment after it has printed this many entries; returns the last number
/// printed.
fn killed(temp: &Path, entries: usize, moment: Duration) -> Option<u64> {
    let mut child = writer(temp).spawn().unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
    let mut durable = lines.filter_map(|line| {
        let (_, number) = line.split_once("durable ")?;
        number.trim().parse().ok()
    });
    let before = durable.by_ref().take(entries).last();
    std::thread::sleep(moment);
    child.kill().unwrap();
    child.wait().unwrap();
    durable.last().or(before)
}

#[test]
fn what_was_acknowledged_before_a_kill_is_there_after_it() {
    let temp = TempDir::new().unwrap();
    let asked = std::env::var("DAGMAR_KILLS").ok();
    let rounds = asked.map_or(ROUNDS, |rounds| rounds.parse().unwrap());
    let (mut acknowledged, mut snapshots) = (0, 0);
    for round in 0..rounds {
        let (entries, moment) = (round * 7 % 50, Duration::from_micros(round * 7_919 % 4_001));
        let last = killed(temp.path(), entries as usize, moment);
        acknowledged = last.unwrap_or(0).max(acknowledged);
        if !temp.path().join("log.redb").exists() {
            assert_eq!(acknowledged, 0, "round {round}");
            continue;
        }
        let (recovered, state) = contents(temp.path()).unwrap();
        assert!(recovered.last_index().0 >= acknowledged, "round {round}: {acknowledged} is lost");
        for entry in recovered.entries.iter().filter(|entry| entry.data.len() >= 24) {
            let index = entry.index.0;
            assert_eq!(entry.data[..8], index.to_le_bytes(), "round {round}");
            assert!(entry.data[8..].iter().all(|byte| *byte == index as u8), "round {round}");
        }
        if !state.is_empty() {
            snapshots += 1;
            assert_eq!(state[..8], recovered.base.index.0.to_le_bytes(), "round {round}");
        }
    }
    assert!(acknowledged > 100, "only {acknowledged} entries in all rounds");
    assert!(snapshots > 0, "no round ended behind a snapshot");
}
