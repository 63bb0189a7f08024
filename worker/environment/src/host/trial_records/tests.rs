//! Tests of records: recovery from intact, truncated, corrupted and compacted files.

use std::fs;

use dagmar_types::ids::RunNo;
use dagmar_types::lease::TrialStatus;
use dagmar_types::time::{Span, WallTime};
use tempfile::TempDir;

use super::*;

struct Fixture {
    directory: TempDir,
    records: TrialRecords,
}

impl Fixture {
    fn new() -> Self {
        let directory = TempDir::new().unwrap();
        let path = directory.path().join(FILE);
        let records = TrialRecords::create(&path, &mark(), SortedMap::new()).unwrap();
        Fixture { directory, records }
    }

    fn path(&self) -> PathBuf {
        self.directory.path().join(FILE)
    }

    fn request(&mut self, fences: impl IntoIterator<Item = u64>) {
        for fence in fences {
            self.records.requested(Fence(fence), trial(fence));
        }
    }

    /// The open trials that a later daemon finds, as text.
    fn open_trials(&self) -> String {
        let open = Leftovers::read(&self.path()).unwrap().open;
        let describe = |(fence, open): (Fence, OpenTrial)| {
            assert!(open.trial == trial(fence.0) || open.trial == RecordedTrial::default());
            let began = if open.process.is_some() { " began" } else { "" };
            let ended = open
                .outcome
                .map_or(String::new(), |describe| format!(" {:?}", describe.status));
            format!("{fence}{began}{ended}")
        };

        open.into_iter()
            .map(describe)
            .collect::<Vec<_>>()
            .join(", ")
    }
}

fn mark() -> SupervisorMark {
    SupervisorMark::random().unwrap()
}

fn trial(fence: u64) -> RecordedTrial {
    RecordedTrial {
        run: RunNo(7),
        path: format!("s{fence}").into(),
        cpu_millis: 1_000,
    }
}

fn process(fence: u64) -> RecordedProcess {
    RecordedProcess {
        fence: Fence(fence),
        pid: 40,
        boot_us: 7,
    }
}

fn succeeded(fence: u64) -> Outcome {
    Outcome {
        fence: Fence(fence),
        status: TrialStatus::Succeeded,
        started_at: WallTime(5),
        duration: Span(9),
        outputs: Vec::new(),
        artifacts: Vec::new(),
        metadata: Default::default(),
        log: None,
        last_lines: "".into(),
        usage: None,
    }
}

#[test]
fn open_trials_are_recovered_from_records_truncated_at_any_byte() {
    let mut fixture = Fixture::new();
    fixture.request(1..=4);
    let records = &mut fixture.records;
    records.started(process(1));
    records.started(process(2));
    records.started(process(4));
    records.finished(&succeeded(4));
    records.acknowledged(Fence(1));

    // The process has ended, but the leader has not acknowledged it yet.
    records.process_gone(Fence(2));
    records.write().unwrap();
    assert_eq!(fixture.open_trials(), "2 began, 3, 4 Succeeded");

    let leftovers = Leftovers::read(&fixture.path()).unwrap();
    assert!(leftovers.has_records && leftovers.mark.is_some());
    let bytes = fs::read(fixture.path()).unwrap();

    // A daemon that dies before its first hello preserves the trials that it found.
    fixture.records = TrialRecords::create(&fixture.path(), &mark(), leftovers.open).unwrap();
    assert_eq!(fixture.open_trials(), "2, 3, 4 Succeeded");
    for length in 0..bytes.len() {
        Leftovers::replay(&bytes[..length], "boot").unwrap();
    }

    let header_length = fixture.records.header.len();
    assert!(
        !Leftovers::replay(&bytes[..header_length - 1], "boot")
            .unwrap()
            .has_records
    );
    assert!(
        Leftovers::replay(&bytes[header_length..], "boot").is_err(),
        "no head"
    );

    for bit in 0..bytes.len() * 8 {
        let mut damaged = bytes.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert!(
            Leftovers::replay(&damaged, "boot").is_err(),
            "bit {bit} is not detected"
        );
    }
}

/// After a loss of power the files that a step wrote may be gone, so it runs again.
#[test]
fn outcomes_count_only_until_the_host_restarts() {
    let mut fixture = Fixture::new();
    fixture.request([1]);
    fixture.records.finished(&succeeded(1));
    fixture.records.write().unwrap();
    let bytes = fs::read(fixture.path()).unwrap();
    let leftovers = Leftovers::replay(&bytes, "another boot").unwrap();
    assert_eq!(
        (leftovers.mark, leftovers.open[&Fence(1)].outcome.clone()),
        (None, None)
    );
}

#[test]
fn a_long_file_is_compacted() {
    let mut fixture = Fixture::new();
    fixture.request([1, 2]);
    fixture.records.started(process(1));
    fixture.records.finished(&succeeded(2));
    fixture.records.write().unwrap();
    let mut fence = 3;
    while fixture.records.length <= FILE_BYTES_MAX {
        fixture.request(fence..fence + 1_000);
        for fence in fence..fence + 1_000 {
            fixture.records.acknowledged(Fence(fence));
        }
        fence += 1_000;
        fixture.records.write().unwrap();
    }

    fixture.request([fence]);
    fixture.records.write().unwrap();
    assert!(fs::metadata(fixture.path()).unwrap().len() < 1_000);
    assert_eq!(
        fixture.open_trials(),
        format!("1 began, 2 Succeeded, {fence}")
    );
}

#[test]
fn truncation_of_durable_records_is_detected() {
    let mut fixture = Fixture::new();
    let path = fixture.path();
    fixture.request([1]);
    fixture.records.write().unwrap();
    fixture.records.sync(false).unwrap();
    fixture.request([2]);
    fixture.records.write().unwrap();
    fixture.records.sync(true).unwrap();
    let durable = fixture.records.length as usize;
    fixture.request([3]);
    fixture.records.write().unwrap();
    let bytes = fs::read(&path).unwrap();
    let watermark = fixture.directory.path().join("records.synced");
    let watermark_bytes = fs::read(&watermark).unwrap();
    for length in 0..bytes.len() {
        fs::write(&path, &bytes[..length]).unwrap();
        let is_accepted = Leftovers::read(&path).is_ok_and(|leftovers| leftovers.has_records);
        assert_eq!(
            is_accepted,
            length >= durable,
            "cut to {length} of {durable}"
        );
    }

    fs::write(&path, &bytes[..durable - 1]).unwrap();
    for bit in 0..watermark_bytes.len() * 8 {
        let mut damaged = watermark_bytes.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        fs::write(&watermark, damaged).unwrap();
        assert!(
            Leftovers::read(&path).is_err(),
            "bit {bit} of the watermark hides the truncation"
        );
    }

    // The watermark belongs to the old file, not to the shorter one of the next daemon.
    fs::write(&watermark, watermark_bytes).unwrap();
    fs::write(&path, &bytes).unwrap();
    recreate(&path, &[Fence(2)]).unwrap();
    assert_eq!(fixture.open_trials(), "2");
}

#[test]
fn compaction_is_not_mistaken_for_truncation() {
    let mut fixture = Fixture::new();
    fixture.request(1..=100);
    for fence in 1..=100 {
        fixture.records.acknowledged(Fence(fence));
    }
    fixture.records.write().unwrap();
    fixture.records.sync(true).unwrap();
    fixture.records.compact().unwrap();
    assert!(fixture.records.length < 200);
    assert_eq!(fixture.open_trials(), "");
}

#[test]
fn records_of_a_running_supervisor_can_shrink_repeatedly() {
    let directory = TempDir::new().unwrap();
    let path = directory.path().join(FILE);
    let mark = mark();
    let mut records = TrialRecords::create(&path, &mark, SortedMap::new()).unwrap();
    for fence in 1..=20 {
        records.requested(Fence(fence), trial(fence));
    }

    records.write().unwrap();
    records.sync(true).unwrap();
    for _ in 0..2 {
        // Each daemon takes over the open trials of the one before, of which there are fewer.
        let mut leftovers = Leftovers::read(&path).unwrap().open;
        leftovers.pop_last();
        TrialRecords::resume(&path, &mark, leftovers).unwrap();
    }
    assert_eq!(Leftovers::read(&path).unwrap().open.len(), 18);
}

#[test]
fn a_long_file_of_open_trials_is_appended_to() {
    let mut fixture = Fixture::new();
    for fence in 1..=FILE_BYTES_MAX / 1_000 {
        let long = RecordedTrial {
            path: "s".repeat(1_000).into(),
            ..trial(fence)
        };
        fixture.records.requested(Fence(fence), long);
    }
    fixture.records.write().unwrap();
    fixture.records.compact().unwrap();
    let compacted = fixture.records.length;
    assert!(compacted > FILE_BYTES_MAX);

    // Another compaction would drop the first trial, and shorten the file.
    fixture.records.acknowledged(Fence(1));
    fixture.records.started(process(2));
    fixture.records.write().unwrap();
    assert!(fixture.records.length > compacted);
}

#[test]
fn after_a_reboot_only_damage_to_synced_records_is_an_error() {
    let mut fixture = Fixture::new();
    let path = fixture.path();
    fixture.request([1]);
    fixture.records.write().unwrap();
    fixture.records.sync(true).unwrap();
    let synced = fixture.records.length as usize;
    fixture.request([2]);
    fixture.records.write().unwrap();

    let intact = fs::read(&path).unwrap();
    for start in 0..intact.len() {
        let mut bytes = intact.clone();
        bytes[start..].fill(0);
        bytes.extend([0; 64]);
        fs::write(&path, &bytes).unwrap();
        assert!(Leftovers::read(&path).is_err(), "zeros from {start}");

        let after_reboot = Leftovers::read_in_boot(&path, "another boot");
        if bytes[..synced] == intact[..synced] {
            assert!(after_reboot.unwrap().open.contains_key(&Fence(1)));
        } else {
            assert!(after_reboot.is_err(), "zeros from {start}");
        }
    }
}

#[test]
fn records_that_were_never_synced_may_be_all_zeros() {
    let fixture = Fixture::new();
    fs::write(fixture.path(), [0; 200]).unwrap();
    assert!(!Leftovers::read(&fixture.path()).unwrap().has_records);
}
