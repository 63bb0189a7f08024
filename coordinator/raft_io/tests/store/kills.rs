//! Tests with SIGKILL at random times: every acknowledged write survives.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::time::Duration;

use tempfile::TempDir;

use crate::builders::contents;
use crate::writer::writer;

/// The number of kills; `DAGMAR_KILLS=500` takes longer and covers more.
const ROUNDS: u64 = 20;

/// Kills the writer `delay` after it has printed this many entries; returns the last number
/// printed.
fn kill_writer(temp: &Path, entries: usize, delay: Duration) -> Option<u64> {
    let mut child = writer(temp).spawn().unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap())
        .lines()
        .map_while(Result::ok);
    let mut durable = lines.filter_map(|line| {
        let (_, number) = line.split_once("durable ")?;
        number.trim().parse().ok()
    });
    let last_before_kill = durable.by_ref().take(entries).last();
    std::thread::sleep(delay);
    child.kill().unwrap();
    child.wait().unwrap();
    durable.last().or(last_before_kill)
}

#[test]
fn acknowledged_writes_survive_a_kill() {
    let temp = TempDir::new().unwrap();
    let configured = std::env::var("DAGMAR_KILLS").ok();
    let rounds = configured.map_or(ROUNDS, |rounds| rounds.parse().unwrap());
    let mut acknowledged = 0;
    let mut snapshots = 0;
    for round in 0..rounds {
        let entries = round * 7 % 50;
        let delay = Duration::from_micros(round * 7_919 % 4_001);
        let last = kill_writer(temp.path(), entries as usize, delay);
        acknowledged = last.unwrap_or(0).max(acknowledged);
        if !temp.path().join("log.redb").exists() {
            assert_eq!(acknowledged, 0, "round {round}");
            continue;
        }

        let (recovered, state) = contents(temp.path()).unwrap();
        assert!(
            recovered.last_index().0 >= acknowledged,
            "round {round}: {acknowledged} is lost"
        );

        for entry in recovered
            .entries
            .iter()
            .filter(|entry| entry.data.len() >= 24)
        {
            let index = entry.index.0;
            assert_eq!(entry.data[..8], index.to_le_bytes(), "round {round}");
            assert!(
                entry.data[8..].iter().all(|byte| *byte == index as u8),
                "round {round}"
            );
        }

        if !state.is_empty() {
            snapshots += 1;
            assert_eq!(
                state[..8],
                recovered.base.index.0.to_le_bytes(),
                "round {round}"
            );
        }
    }

    assert!(
        acknowledged > 100,
        "only {acknowledged} entries in all rounds"
    );
    assert!(snapshots > 0, "no round ended after a snapshot");
}
