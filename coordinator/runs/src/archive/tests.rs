//! Round trips of archives, damage in each of their files, and interrupted writes.

use dagmar_common::record::{NodeRecord, NodeStatus};

use super::*;
use crate::testing::{self, history_dir};

fn prepared(scratch: &tempfile::TempDir) -> History {
    let logs = scratch.path().join("logs-of-the-worker");
    fs::create_dir_all(&logs).unwrap();
    fs::write(logs.join("0"), b"what a step wrote").unwrap();
    History::at(scratch.path())
}

fn write_one(history: &History, entries: Vec<RunLogEntry>) -> Manifest {
    let logs = history.runs().with_file_name("logs-of-the-worker");
    let extras = Extras {
        pipeline: "hello.yaml",
        code: vec![testing::code()],
        logs: Some(&logs),
        sources: None,
    };
    write(history, testing::story_of(entries), extras).unwrap()
}

fn opened(history: &History) -> Result<Archive, Error> {
    Ok(Archive::newest(history, &RunId::new(testing::RUN))?.unwrap())
}

fn read_all(history: &History) -> Result<Vec<RunLogEntry>, Error> {
    let archive = opened(history)?;
    archive.graph()?;
    archive.entries().collect()
}

fn files_of(history: &History) -> Vec<PathBuf> {
    let home = history.runs().join("greedy-yonath-1608/0");
    let mut files = vec![home.join("manifest"), home.join("graph")];
    files.extend(fs::read_dir(home.join("segments")).unwrap().map(|entry| entry.unwrap().path()));
    files
}

#[test]
fn an_archive_is_read_back() {
    let scratch = history_dir();
    let history = prepared(&scratch);
    let written = write_one(&history, testing::entries());
    let archive = opened(&history).unwrap();
    assert_eq!(archive.manifest, written);
    assert_eq!(archive.manifest.record, testing::record());
    assert_eq!(archive.graph().unwrap(), testing::GRAPH);
    assert_eq!(read_all(&history).unwrap(), testing::entries());
    assert_eq!(fs::read(archive.logs().join("0")).unwrap(), b"what a step wrote");
    let home = history.runs().join("greedy-yonath-1608");
    assert_eq!(fs::read_dir(home).unwrap().count(), 1, "nothing is left aside");
}

#[test]
fn every_flipped_bit_and_truncation_is_detected() {
    let scratch = history_dir();
    let history = prepared(&scratch);
    write_one(&history, testing::entries());
    for path in files_of(&history) {
        let whole = fs::read(&path).unwrap();
        let refused = |damaged: &[u8], what: &str| {
            fs::write(&path, damaged).unwrap();
            let refused = read_all(&history).unwrap_err();
            assert_eq!(refused.code, Code::Damaged, "{what} of {}: {refused}", path.display());
            let is_named = refused.message.contains(path.to_str().unwrap());
            assert!(is_named, "{what} of {}: {refused}", path.display());
        };
        for bit in 0..whole.len() * 8 {
            let mut damaged = whole.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            refused(&damaged, &format!("bit {bit}"));
        }
        for length in 0..whole.len() {
            refused(&whole[..length], &format!("a cut at {length}"));
        }
        fs::write(&path, whole).unwrap();
    }
    assert!(read_all(&history).is_ok());
}

#[test]
fn a_long_story_goes_through_in_pieces() {
    let scratch = history_dir();
    let history = prepared(&scratch);
    let text = "x".repeat(40 << 10);
    let entries: Vec<RunLogEntry> = (0..300)
        .map(|number| {
            let node = testing::node(&format!("s{number}"), NodeStatus::Succeeded);
            RunLogEntry::Node(NodeRecord { reason: text.as_str().into(), ..node })
        })
        .collect();
    let manifest = write_one(&history, entries.clone());
    assert_eq!(manifest.segments.len(), 3);
    assert_eq!(read_all(&history).unwrap(), entries);
}

#[test]
fn partial_archives_are_ignored_and_whole_ones_kept() {
    let scratch = history_dir();
    let history = prepared(&scratch);
    let aside = history.runs().join("greedy-yonath-1608/.0.new/segments");
    fs::create_dir_all(&aside).unwrap();
    fs::write(aside.join("rest"), b"of a writer that died").unwrap();
    assert!(Archive::newest(&history, &RunId::new(testing::RUN)).unwrap().is_none());
    let first = write_one(&history, testing::entries());
    let second = write_one(&history, Vec::new());
    assert_eq!(first, second);
    assert!(!aside.exists());
}
