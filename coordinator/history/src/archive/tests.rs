//! Round trips of archives, damage in each of their files, and interrupted writes.

use dagmar_run_log::{NodeRecord, NodeStatus};

use super::*;
use crate::testing::{self, history_dir};

fn history_with_logs(dir: &tempfile::TempDir) -> ArchiveDirectory {
    let logs = dir.path().join("logs-of-the-worker");
    fs::create_dir_all(&logs).unwrap();
    fs::write(logs.join("0"), b"what a step wrote").unwrap();
    ArchiveDirectory::at(dir.path())
}

fn write_one(history: &ArchiveDirectory, entries: Vec<RunLogEntry>) -> ArchiveManifest {
    let logs = history.runs_dir().with_file_name("logs-of-the-worker");
    write(history, testing::run_log_of(entries), &logs).unwrap()
}

fn open_newest(history: &ArchiveDirectory) -> Result<Archive, Error> {
    Ok(Archive::newest(history, &RunId::new(testing::RUN))?.unwrap())
}

fn read_all(history: &ArchiveDirectory) -> Result<Vec<RunLogEntry>, Error> {
    let archive = open_newest(history)?;
    archive.graph()?;
    archive.entries().collect()
}

fn files_of(history: &ArchiveDirectory) -> Vec<PathBuf> {
    let run_dir = history.runs_dir().join("greedy-yonath-1608/0");
    let mut files = vec![run_dir.join("manifest"), run_dir.join("graph")];
    files.extend(
        fs::read_dir(run_dir.join("segments"))
            .unwrap()
            .map(|entry| entry.unwrap().path()),
    );
    files
}

#[test]
fn an_archive_round_trips() {
    let dir = history_dir();
    let history = history_with_logs(&dir);
    let written = write_one(&history, testing::entries());
    let archive = open_newest(&history).unwrap();
    assert_eq!(archive.manifest, written);
    assert_eq!(archive.manifest.record, testing::record());
    assert_eq!(archive.graph().unwrap(), testing::GRAPH);
    assert_eq!(read_all(&history).unwrap(), testing::entries());
    assert_eq!(
        fs::read(archive.logs().join("0")).unwrap(),
        b"what a step wrote"
    );

    let run_dir = history.runs_dir().join("greedy-yonath-1608");
    assert_eq!(
        fs::read_dir(run_dir).unwrap().count(),
        1,
        "no staging directory remains"
    );
}

#[test]
fn every_flipped_bit_and_truncation_is_detected() {
    let dir = history_dir();
    let history = history_with_logs(&dir);
    write_one(&history, testing::entries());
    for path in files_of(&history) {
        let intact = fs::read(&path).unwrap();
        let refused = |damaged: &[u8], case: &str| {
            fs::write(&path, damaged).unwrap();
            let refused = read_all(&history).unwrap_err();
            assert_eq!(
                refused.code,
                Code::Damaged,
                "{case} of {}: {refused}",
                path.display()
            );
            let is_named = refused.message.contains(path.to_str().unwrap());
            assert!(is_named, "{case} of {}: {refused}", path.display());
        };

        for bit in 0..intact.len() * 8 {
            let mut damaged = intact.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            refused(&damaged, &format!("bit {bit}"));
        }

        for length in 0..intact.len() {
            refused(&intact[..length], &format!("a cut at {length}"));
        }
        fs::write(&path, intact).unwrap();
    }
    assert!(read_all(&history).is_ok());
}

#[test]
fn a_long_run_log_is_split_into_segments() {
    let dir = history_dir();
    let history = history_with_logs(&dir);
    let text = "x".repeat(40 << 10);
    let entries: Vec<RunLogEntry> = (0..300)
        .map(|number| {
            let node = testing::node(&format!("s{number}"), NodeStatus::Succeeded);
            RunLogEntry::Node(NodeRecord {
                reason: text.as_str().into(),
                ..node
            })
        })
        .collect();
    let manifest = write_one(&history, entries.clone());
    assert_eq!(manifest.segments.len(), 3);
    assert_eq!(read_all(&history).unwrap(), entries);
}

#[test]
fn partial_archives_are_ignored_and_complete_ones_kept() {
    let dir = history_dir();
    let history = history_with_logs(&dir);
    let staging = history
        .runs_dir()
        .join("greedy-yonath-1608/.0.new/segments");
    fs::create_dir_all(&staging).unwrap();
    fs::write(staging.join("rest"), b"of a writer that died").unwrap();
    assert!(
        Archive::newest(&history, &RunId::new(testing::RUN))
            .unwrap()
            .is_none()
    );

    let first = write_one(&history, testing::entries());
    let second = write_one(&history, Vec::new());
    assert_eq!(first, second);
    assert!(!staging.exists());
}
