//! Tests of records: what a later daemon finds in them, whole, cut, damaged and compacted.

use dagmar_common::ids::RunNo;
use dagmar_common::lease::Ending;
use dagmar_common::time::{Span, WallTime};
use tempfile::TempDir;

use super::*;

struct Written {
    directory: TempDir,
    records: Records,
}

impl Written {
    fn new() -> Self {
        let directory = TempDir::new().unwrap();
        let path = directory.path().join(FILE);
        let records = Records::create(&path, &mark(), BTreeMap::new()).unwrap();
        Written { directory, records }
    }

    fn path(&self) -> PathBuf {
        self.directory.path().join(FILE)
    }

    fn asked(&mut self, fences: impl IntoIterator<Item = u64>) {
        fences.into_iter().for_each(|fence| self.records.asked(Fence(fence), trial(fence)));
    }

    /// The open trials that a later daemon finds, as text.
    fn found(&self) -> String {
        let open = Leftovers::read(&self.path()).unwrap().open;
        let one = |(fence, open): (Fence, OpenTrial)| {
            assert!(open.trial == trial(fence.0) || open.trial == RecordedTrial::default());
            let began = if open.process.is_some() { " began" } else { "" };
            let ended = open.outcome.map_or(String::new(), |one| format!(" {:?}", one.ending));
            format!("{fence}{began}{ended}")
        };
        open.into_iter().map(one).collect::<Vec<_>>().join(", ")
    }
}

fn mark() -> Mark {
    Mark::random().unwrap()
}

fn trial(fence: u64) -> RecordedTrial {
    RecordedTrial { run: RunNo(7), path: format!("s{fence}").into(), cpu_millis: 1_000 }
}

fn began(fence: u64) -> RecordedProcess {
    RecordedProcess { fence: Fence(fence), pid: 40, boot_us: 7 }
}

fn succeeded(fence: u64) -> Outcome {
    Outcome {
        fence: Fence(fence),
        ending: Ending::Succeeded,
        began: WallTime(5),
        took: Span(9),
        outputs: Vec::new(),
        log: None,
        last_lines: "".into(),
    }
}

#[test]
fn open_trials_are_found_in_records_cut_at_any_byte() {
    let mut written = Written::new();
    written.asked(1..=4);
    let records = &mut written.records;
    records.began(began(1));
    records.began(began(2));
    records.began(began(4));
    records.finished(&succeeded(4));
    records.ended(Fence(1));
    // The process has ended, but the leader has not answered yet.
    records.over(Fence(2));
    records.write().unwrap();
    assert_eq!(written.found(), "2 began, 3, 4 Succeeded");
    let left = Leftovers::read(&written.path()).unwrap();
    assert!(left.has_records && left.mark.is_some());
    let bytes = fs::read(written.path()).unwrap();
    // A daemon that dies before its first hello preserves the trials that it found.
    written.records = Records::create(&written.path(), &mark(), left.open).unwrap();
    assert_eq!(written.found(), "2, 3, 4 Succeeded");
    for length in 0..bytes.len() {
        Leftovers::replay(&bytes[..length], "boot").unwrap();
    }
    let head = written.records.head.len();
    assert!(!Leftovers::replay(&bytes[..head - 1], "boot").unwrap().has_records);
    assert!(Leftovers::replay(&bytes[head..], "boot").is_err(), "no head");
    for bit in 0..bytes.len() * 8 {
        let mut damaged = bytes.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert!(Leftovers::replay(&damaged, "boot").is_err(), "bit {bit} passes for a cut");
    }
}

/// After a loss of power the files that a step wrote may be gone, so it runs again.
#[test]
fn outcomes_count_only_until_the_host_restarts() {
    let mut written = Written::new();
    written.asked([1]);
    written.records.finished(&succeeded(1));
    written.records.write().unwrap();
    let bytes = fs::read(written.path()).unwrap();
    let left = Leftovers::replay(&bytes, "another boot").unwrap();
    assert_eq!((left.mark, left.open[&Fence(1)].outcome.clone()), (None, None));
}

#[test]
fn a_long_file_is_compacted() {
    let mut written = Written::new();
    written.asked([1, 2]);
    written.records.began(began(1));
    written.records.finished(&succeeded(2));
    written.records.write().unwrap();
    let mut fence = 3;
    while written.records.length <= FILE_BYTES_MAX {
        written.asked(fence..fence + 1_000);
        (fence..fence + 1_000).for_each(|fence| written.records.ended(Fence(fence)));
        fence += 1_000;
        written.records.write().unwrap();
    }
    written.asked([fence]);
    written.records.write().unwrap();
    assert!(fs::metadata(written.path()).unwrap().len() < 1_000);
    assert_eq!(written.found(), format!("1 began, 2 Succeeded, {fence}"));
}

#[test]
fn a_cut_in_durable_records_is_detected() {
    let mut written = Written::new();
    let path = written.path();
    written.asked([1]);
    written.records.write().unwrap();
    written.records.sync(false).unwrap();
    written.asked([2]);
    written.records.write().unwrap();
    written.records.sync(true).unwrap();
    let durable = written.records.length as usize;
    written.asked([3]);
    written.records.write().unwrap();
    let bytes = fs::read(&path).unwrap();
    let note = written.directory.path().join("records.synced");
    let noted = fs::read(&note).unwrap();
    for length in 0..bytes.len() {
        fs::write(&path, &bytes[..length]).unwrap();
        let is_whole = Leftovers::read(&path).is_ok_and(|left| left.has_records);
        assert_eq!(is_whole, length >= durable, "cut to {length} of {durable}");
    }
    fs::write(&path, &bytes[..durable - 1]).unwrap();
    for bit in 0..noted.len() * 8 {
        let mut damaged = noted.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        fs::write(&note, damaged).unwrap();
        assert!(Leftovers::read(&path).is_err(), "bit {bit} of the note hides the cut");
    }
    // The watermark belongs to the old file, not to the shorter one of the next daemon.
    fs::write(&note, noted).unwrap();
    fs::write(&path, &bytes).unwrap();
    recreate(&path, &[Fence(2)]).unwrap();
    assert_eq!(written.found(), "2");
}

#[test]
fn compacted_records_are_not_taken_for_cut_ones() {
    let mut written = Written::new();
    written.asked(1..=100);
    (1..=100).for_each(|fence| written.records.ended(Fence(fence)));
    written.records.write().unwrap();
    written.records.sync(true).unwrap();
    written.records.compact().unwrap();
    assert!(written.records.length < 200);
    assert_eq!(written.found(), "");
}

#[test]
fn records_of_a_living_supervisor_may_shrink_twice() {
    let directory = TempDir::new().unwrap();
    let (path, mark) = (directory.path().join(FILE), mark());
    let mut records = Records::create(&path, &mark, BTreeMap::new()).unwrap();
    (1..=20).for_each(|fence| records.asked(Fence(fence), trial(fence)));
    records.write().unwrap();
    records.sync(true).unwrap();
    for _ in 0..2 {
        // Each daemon takes over the open trials of the one before, of which there are fewer.
        let mut left = Leftovers::read(&path).unwrap().open;
        left.pop_last();
        Records::resume(&path, &mark, left).unwrap();
    }
    assert_eq!(Leftovers::read(&path).unwrap().open.len(), 18);
}
