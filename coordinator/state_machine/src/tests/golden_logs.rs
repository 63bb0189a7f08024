//! Freezes a rule level: the logs that the other tests wrote at its release must still give the
//! same states. The tests themselves are free to change.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "records other tests"
)]

use std::path::PathBuf;
use std::process::Command;
use std::{env, fs, thread};

use bincode::{Decode, Encode};
use dagmar_support::size::quick_or_full;
use dagmar_types::collections::SortedMap;
use dagmar_types::encoding;
use dagmar_types::ids::{Digest, LogIndex};

use crate::command::LogPosition;
use crate::{State, stored};

/// The directory in which each harness leaves its log.
const LOGS_VARIABLE: &str = "DAGMAR_RECORD_LOGS";
/// A log is cut where it or its state exceeds these, to keep the file small and its replay fast.
const LOG_BYTES_MAX: usize = 8 << 10;
const SNAPSHOT_BYTES_MAX: usize = 32 << 10;

#[derive(Encode, Decode)]
struct RecordedLog {
    test: String,
    /// Each entry, with the start of the hash of the state after it.
    entries: Vec<(Vec<u8>, [u8; 4])>,
}

/// Collects the entries of a harness, and saves them when it is dropped.
pub struct Recorder {
    directory: PathBuf,
    entries: Vec<Vec<u8>>,
    bytes: usize,
}

impl Recorder {
    pub fn if_requested() -> Option<Recorder> {
        let directory = env::var_os(LOGS_VARIABLE)?.into();
        Some(Recorder {
            directory,
            entries: Vec::new(),
            bytes: 0,
        })
    }

    pub fn push(&mut self, entry: Vec<u8>) {
        self.bytes += entry.len();
        if self.bytes <= LOG_BYTES_MAX {
            self.entries.push(entry);
        }
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        // The hashes come from a replay, because some tests change the state directly.
        let mut state = State::new();
        let entries = self.entries.drain(..).map_while(|entry| {
            let (hash, size) = apply(&mut state, &entry);
            (size <= SNAPSHOT_BYTES_MAX).then_some((entry, hash))
        });
        let test = thread::current().name().unwrap_or_default().to_owned();
        let log = RecordedLog {
            test,
            entries: entries.collect(),
        };
        let mut bytes = Vec::new();
        encoding::encode_into(&log, &mut bytes);
        let file = self
            .directory
            .join(format!("{}-{}", log.test, Digest::of(&bytes)));
        fs::write(file, bytes).expect("the directory is writable");
    }
}

/// Returns the short hash and the size of the snapshot after the entry.
fn apply(state: &mut State, entry: &[u8]) -> ([u8; 4], usize) {
    let batch = stored::decode_batch(entry).expect("the entry is readable");
    let position = LogPosition {
        index: LogIndex(state.last_applied().0 + 1),
        term: batch.term,
    };
    state.apply(position, batch, &mut Default::default());
    let mut size = 0;
    let hash = state.freeze().write(&mut |chunk| {
        size += chunk.len();
        Ok(())
    });
    let Digest([a, b, c, d, ..]) = hash.expect("counting cannot fail");
    ([a, b, c, d], size)
}

/// Runs the tests of this crate, except those that simulate a later level.
fn record_logs() -> Vec<u8> {
    let directory = env::temp_dir().join(format!("dagmar-logs-{}", std::process::id()));
    fs::create_dir(&directory).unwrap();
    let mut tests = Command::new(env::current_exe().unwrap());
    tests.args([
        "--quiet",
        "--skip=tests::cost",
        "--skip",
        "golden_logs",
        "--skip",
        "upgrade::",
        "--skip",
        "scale::",
    ]);
    tests
        .env(LOGS_VARIABLE, &directory)
        .env(dagmar_support::size::VARIABLE, "full")
        .env("DAGMAR_TEST_SEEDS", "12");
    assert!(tests.status().unwrap().success());

    let files = fs::read_dir(&directory)
        .unwrap()
        .map(|file| file.unwrap().path());
    let logs: SortedMap<PathBuf, RecordedLog> = files
        .map(|file| {
            (
                file.clone(),
                encoding::decode(&fs::read(file).unwrap()).unwrap(),
            )
        })
        .collect();
    fs::remove_dir_all(directory).unwrap();
    let mut bytes = Vec::new();
    encoding::encode_into(&Vec::from_iter(logs.into_values()), &mut bytes);
    bytes
}

#[test]
fn the_logs_of_level_12_give_the_recorded_states() {
    let logs: Vec<RecordedLog> = encoding::decode(&dagmar_support::golden::recorded(
        "logs-level-12.bin",
        record_logs,
    ))
    .unwrap();
    assert!(logs.len() > 300, "only {} logs are recorded", logs.len());

    let stride = quick_or_full(10, 1);
    for RecordedLog { test, entries } in logs.into_iter().step_by(stride) {
        let mut state = State::new();
        for (index, (entry, expected)) in (1..).zip(entries) {
            assert!(
                apply(&mut state, &entry).0 == expected,
                "entry {index} of {test} gives another state than it gave at level 12, so a resumed \
                 run could repeat finished steps. Keep the old behavior for this level, and add a \
                 new one"
            );
        }
    }
}
