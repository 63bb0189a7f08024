//! Corruption of a run's files: it is reported or harmless, and never yields wrong data.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value as Json, json};
use walkdir::WalkDir;

use crate::support::project::{CommandOutput, TWO_STEPS, TestProject};

/// A different seed damages different offsets.
const SEED: u64 = 20_261_121;
/// Number of offsets for each kind of damage in each file.
const FLIPS: usize = 2;
/// The size of a sector.
const ZEROED: usize = 512;
/// The page size of redb, which may panic if two pages are swapped.
const PAGE: usize = 4_096;
/// The log of a short run fits in this many pages; the rest of the file is empty.
const PAGES_IN_USE: usize = 12;

/// One way in which a disk, a file system or a person damages a file.
#[derive(Clone, Copy, Debug)]
enum FileCorruption {
    Flipped {
        at: usize,
        by: u8,
    },
    Zeroed {
        at: usize,
    },
    Cut {
        to: usize,
    },
    Longer {
        by: usize,
    },
    /// Two whole pages are swapped.
    Swapped {
        one: usize,
        other: usize,
    },
    Gone,
}

impl FileCorruption {
    /// Chooses some damage of each kind, spread over a file of `length` bytes.
    fn sample(random: &mut u64, length: usize) -> Vec<FileCorruption> {
        let mut below = |bound: usize| {
            *random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (*random >> 33) as usize % bound.max(1)
        };
        let mut harms: Vec<FileCorruption> = (0..FLIPS)
            .map(|part| (part * length + below(length)) / FLIPS)
            .map(|at| FileCorruption::Flipped { at, by: 1 << (at % 8) })
            .collect();
        harms.push(FileCorruption::Zeroed { at: below(length) / ZEROED * ZEROED });
        harms.push(FileCorruption::Cut { to: below(length) });
        harms.push(FileCorruption::Longer { by: 1 + below(ZEROED) });
        harms.push(FileCorruption::Gone);
        let pages = (length / PAGE).min(PAGES_IN_USE);
        harms.extend((0..pages).map(|one| FileCorruption::Swapped { one, other: below(pages) }));
        harms
    }

    fn inflict(self, file: &Path) {
        let mut bytes = fs::read(file).expect("the file is there");
        let length = bytes.len();
        match self {
            FileCorruption::Flipped { at, by } => bytes[at.min(length - 1)] ^= by,
            FileCorruption::Zeroed { at } => bytes[at..(at + ZEROED).min(length)].fill(0),
            FileCorruption::Cut { to } => bytes.truncate(to),
            FileCorruption::Longer { by } => bytes.resize(length + by, b'x'),
            FileCorruption::Swapped { one, other } => {
                let (low, high) = (one.min(other), one.max(other) * PAGE);
                let (front, back) = bytes.split_at_mut(high);
                if low < high / PAGE {
                    front[low * PAGE..][..PAGE].swap_with_slice(&mut back[..PAGE]);
                }
            }
            FileCorruption::Gone => return fs::remove_file(file).expect("the file can be removed"),
        }
        // A new file is needed, since files of an archive can be hard links to files of another
        // run.
        fs::remove_file(file).expect("the file can be removed");
        fs::write(file, bytes).expect("the file can be written");
    }
}

/// Damages every file under `dir`, one at a time, and repairs it after each check.
fn corrupt_each_file(
    project: &TestProject,
    dir: &str,
    check: impl Fn(FileCorruption, &str, &Path),
) {
    let (dagmar, kept) = (project.path(".dagmar"), project.path("kept"));
    copy(&dagmar, &kept);
    let mut random = SEED;
    for file in files(&project.path(dir)) {
        let length = fs::metadata(&file).map_or(0, |found| found.len() as usize);
        // A task's input files are rewritten for each attempt, and a lock has no content.
        let is_read =
            !file.ends_with("log/lock") && !file.components().any(|it| it.as_os_str() == "tasks");
        if length == 0 || !is_read {
            continue;
        }
        for harm in FileCorruption::sample(&mut random, length) {
            harm.inflict(&file);
            check(harm, &format!("{harm:?} in {}, seed {SEED}", file.display()), &file);
            project.until_nothing_runs();
            fs::remove_dir_all(&dagmar).expect("it can be removed");
            copy(&kept, &dagmar);
        }
    }
}

/// True if the command produced a result; otherwise it must have reported the damage.
fn is_answer(said: &CommandOutput, what: &str) -> bool {
    assert!(!said.err.contains("panicked"), "{what}: {}", said.err);
    let Some(code) = said.code else { panic!("{what}: a signal: {said:?}") };
    if code != 0 {
        assert_eq!(code, 1, "{what}: {said:?}");
        let is_told = said.err.contains("E0901") || said.err.contains("E0902");
        assert!(is_told || said.err.contains("E0903"), "{what}: {said:?}");
        let is_placed = said.err.contains(".dagmar/");
        assert!(is_placed, "{what}: which file? {said:?}");
    }
    code == 0
}

/// Damage to one run leaves all others visible.
fn check_others(project: &TestProject, what: &str) {
    let ls = project.dagmar(&["ls"]);
    assert_eq!(ls.code, Some(0), "{what}: {ls:?}");
    assert!(ls.out.contains("\nother "), "{what}: {ls:?}");
    assert!((ls.out.clone() + &ls.err).contains("\nr "), "{what}: {ls:?}");
}

fn outputs(said: &CommandOutput, what: &str) -> Json {
    let record: Json = serde_json::from_str(&said.out).expect(what);
    record["steps"]["one"]["outputs"].clone()
}

#[test]
fn damage_to_an_interrupted_run_is_reported_and_affects_no_other() {
    let project = TestProject::interrupted(TWO_STEPS);
    let expected = json!({"value": "first"});
    corrupt_each_file(&project, ".dagmar/live/r", |harm, what, file| {
        let show = project.dagmar(&["show", "r", "-o", "json"]);
        let is_shown = is_answer(&show, what);
        if is_shown {
            assert_eq!(outputs(&show, what), expected, "{what}");
        }
        if matches!(harm, FileCorruption::Swapped { .. }) {
            return;
        }
        check_others(&project, what);
        let logs = project.dagmar(&["logs", "r/one"]);
        if is_answer(&logs, what) {
            assert_eq!(logs.out, "said by one\n", "{what}");
        }
        let resume = project.dagmar(&["resume", "r"]);
        if is_answer(&resume, what) {
            assert!(is_shown, "{what}: {show:?}");
            let end = project.dagmar(&["show", "r", "-o", "json"]);
            assert_eq!(outputs(&end, what), expected, "{what}");
            assert_eq!(project.live(), [""; 0], "{what}");
        } else {
            assert!(file.exists() || project.live() == ["r"], "{what}: it is lost");
        }
    });
    // After the repair, the run can be resumed.
    let resumed = project.dagmar(&["resume", "r"]);
    assert_eq!(resumed.code, Some(0), "{}", resumed.err);
}

#[test]
fn damaged_records_are_reported_by_every_command() {
    let project =
        TestProject::interrupted(&TWO_STEPS.replace("two: {", "two: {idempotent: false, "));
    let (dagmar, kept) = (project.path(".dagmar"), project.path("kept"));
    copy(&dagmar, &kept);
    let file = project.path(".dagmar/live/r/records");
    let cuts = [0, 100, 150].map(|to| FileCorruption::Cut { to });
    for harm in
        [FileCorruption::Flipped { at: 100, by: 1 }, FileCorruption::Gone].into_iter().chain(cuts)
    {
        harm.inflict(&file);
        for command in [&["show", "r"][..], &["why", "r/two"], &["logs", "r"], &["resume", "r"]] {
            let said = project.dagmar(command);
            assert!(!is_answer(&said, "damage"), "{harm:?} {command:?}: {said:?}");
            assert!(said.err.contains("E0901"), "{harm:?} {command:?}: {said:?}");
            assert!(said.err.contains(".dagmar/live/r/records"), "{command:?}: {said:?}");
        }
        assert_eq!(project.read("ran"), "two\n", "{harm:?}");
        // Removing the file, as the help says, lets the run continue.
        match file.exists() {
            true => fs::rename(&file, file.with_extension("damaged")).expect("it can be moved"),
            false => fs::write(file.with_extension("damaged"), "").expect("it can be made"),
        }
        // The step may have started, so it must not start again.
        let said = project.dagmar(&["resume", "r"]);
        assert_eq!(said.code, Some(1), "{harm:?}: {said:?}");
        assert!(said.err.contains("may not be started twice"), "{harm:?}: {said:?}");
        assert_eq!(project.read("ran"), "two\n", "{harm:?}");
        fs::remove_dir_all(&dagmar).expect("it can be removed");
        copy(&kept, &dagmar);
    }
    // Without a readable note, the run continues.
    let note = project.path(".dagmar/live/r/records.synced");
    FileCorruption::Flipped { at: 30, by: 1 }.inflict(&note);
    let said = project.dagmar(&["resume", "r"]);
    assert!(said.err.contains("E0901") && said.err.contains("records.synced"), "{said:?}");
    fs::remove_file(&note).expect("as the help says");
    let why = project.dagmar(&["why", "r/two"]);
    assert!(why.out.contains("may not be started twice"), "{why:?}");
    // After the repair, no step runs twice.
    assert_eq!(project.dagmar(&["resume", "r"]).code, Some(1));
    assert_eq!(project.read("ran"), "two\n");
}

#[test]
fn damage_to_an_archive_is_reported_and_affects_no_other() {
    let project = TestProject::with(TWO_STEPS);
    project.write("go", "");
    for run in ["other", "r"] {
        assert_eq!(project.dagmar(&["run", "--run-id", run]).code, Some(0));
    }
    let truth = project.dagmar(&["show", "r", "-o", "json"]);
    corrupt_each_file(&project, ".dagmar/runs/r/0", |_, what, _| {
        check_others(&project, what);
        let show = project.dagmar(&["show", "r", "-o", "json"]);
        if is_answer(&show, what) {
            assert_eq!(show.out, truth.out, "{what}");
        }
        let logs = project.dagmar(&["logs", "r/one"]);
        if is_answer(&logs, what) {
            assert_eq!(logs.out, "said by one\n", "{what}");
        }
        let again = project.dagmar(&["run", "--run-id", "r"]);
        assert!(again.err.contains("E0301"), "{what}: its name is free: {again:?}");
    });
    assert_eq!(project.dagmar(&["show", "r", "-o", "json"]).out, truth.out);
}

#[test]
fn damage_to_the_index_loses_nothing() {
    let project = TestProject::with("steps:\n  one: {command: 'true'}\n");
    for run in ["other", "r"] {
        assert_eq!(project.dagmar(&["run", "--run-id", run]).code, Some(0));
    }
    let index = project.path(".dagmar/index");
    let whole = fs::read(&index).expect("there is an index");
    let mut random = SEED;
    for harm in FileCorruption::sample(&mut random, whole.len()) {
        harm.inflict(&index);
        check_others(&project, &format!("{harm:?}, seed {SEED}"));
        fs::write(&index, &whole).expect("the index can be written");
    }
}

#[test]
fn a_damaged_archive_is_written_again_while_its_log_exists() {
    let project = TestProject::interrupted(TWO_STEPS);
    // The state after an owner that died between writing its archive and removing the live
    // directory.
    fs::create_dir_all(project.path(".dagmar/runs/r/0")).expect("it can be made");
    project.write(".dagmar/runs/r/0/manifest", "this is no manifest");
    let resumed = project.dagmar(&["resume", "r"]);
    assert_eq!(resumed.code, Some(0), "{}", resumed.err);
    let record = project.record("r").expect("there is an archive");
    assert_eq!(record["status"], "SUCCESS");
    let aside = project.read(".dagmar/runs/r/0.damaged-0/manifest");
    assert_eq!(aside, "this is no manifest", "nothing is thrown away");
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = WalkDir::new(dir).sort_by_file_name().into_iter().flatten();
    entries.map(|entry| entry.into_path()).filter(|path| path.is_file()).collect()
}

fn copy(from: &Path, to: &Path) {
    for file in files(from) {
        let target = to.join(file.strip_prefix(from).expect("it lies in it"));
        fs::create_dir_all(target.parent().expect("it lies in something")).expect("can be made");
        fs::copy(&file, &target).expect("it can be copied");
    }
}

#[test]
fn a_retry_with_a_damaged_value_fails_at_once_with_a_recovery_hint() {
    let large = "printf 'words=\"%020000d\"\\n' 0 >> \"$DAGMAR_OUTPUT\"";
    let project = TestProject::with(&format!(
        "
steps:
  count: {{command: {large:?}}}
  tell: {{needs: [count], command: 'echo ${{#words}}; test -e ok'}}
"
    ));
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));
    let texts = files(&project.path(".dagmar/catalog"));
    let text = texts.iter().find(|file| fs::metadata(file).is_ok_and(|it| it.len() > 20_000));
    FileCorruption::Flipped { at: 9, by: 1 }.inflict(text.expect("the value has a file"));
    project.write("ok", "");
    let failed = project.dagmar(&["retry", "r"]);
    assert_eq!(failed.code, Some(1), "{failed:?}");
    assert!(failed.err.contains("its parameter `words` is lost"), "{failed:?}");
    assert!(failed.err.contains("dagmar retry r --step NAME"), "{failed:?}");
    let refused = project.dagmar(&["retry", "r"]);
    assert!(refused.err.contains("dagmar retry r --step count"), "{refused:?}");
    let healed = project.dagmar(&["retry", "r", "--step", "count"]);
    assert_eq!(healed.code, Some(0), "{healed:?}");
}
