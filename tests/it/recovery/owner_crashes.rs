//! Owners that die while finalizing an ended run: the result is never lost.

use std::fs;
use std::path::{Path, PathBuf};

use rustix::process::Signal;
use walkdir::WalkDir;

use crate::support::project::{TWO_STEPS, TestProject, wait_until};

const PIPELINE: &str = "
steps:
  one: {command: 'echo one >> ran; echo value=first >> $DAGMAR_OUTPUT'}
  two:
    needs: [one]
    command: |
      until [ -e go ]; do sleep 0.01; done
      echo two >> ran
      echo said by two
";
/// Kills per finalization step. The exact timing depends on the scheduler, so more kills test more.
const KILLS: usize = 3;

/// Asserts that the result of run `r` stays, that nothing runs again, and that leftovers go away.
#[track_caller]
fn check(project: &TestProject, context: &str) {
    let has_archive = project.path(".dagmar/runs/r/0").exists();
    let shown = project
        .run_log("r")
        .unwrap_or_else(|| panic!("{context}: it is lost"));

    // The result is not reported before the archive exists.
    let is_known = shown["status"] == "SUCCESS" || !has_archive;
    assert!(is_known, "{context}: {}", shown["status"]);
    let resumed = project.dagmar(&["resume", "r"]);
    let has_ended = resumed.code == Some(0) || resumed.err.contains("E0302");
    assert!(has_ended, "{context}: {resumed:?}");
    assert_eq!(project.live_runs(), [""; 0], "{context}");
    assert_eq!(
        project.read("ran"),
        "one\ntwo\n",
        "{context}: a step ran again"
    );

    let record = project
        .run_log("r")
        .unwrap_or_else(|| panic!("{context}: its end is lost"));
    assert_eq!(record["status"], "SUCCESS", "{context}");
    assert_eq!(
        record["steps"]["one"]["outputs"]["value"], "first",
        "{context}"
    );
    assert!(
        !has_archive || record == shown,
        "{context}: the run log changed"
    );

    let ls = project.dagmar(&["ls"]);
    assert_eq!(ls.code, Some(0), "{context}: {ls:?}");
    let lines = ls.out.lines().filter(|line| line.starts_with("r ")).count();
    assert_eq!(lines, 1, "{context}: {ls:?}");
    assert_eq!(
        project.dagmar(&["logs", "r/two"]).out,
        "said by two\n",
        "{context}"
    );
    project.wait_until_idle();
}

/// Builds every intermediate state of finalization from a run that could not be archived at first.
#[test]
fn interrupted_finalization_is_completed_from_every_step() {
    let project = TestProject::with(PIPELINE);
    let owner = project.start_run("r");
    let dagmar = project.path(".dagmar");
    fs::create_dir_all(dagmar.join("runs")).expect("it can be made");
    fs::write(dagmar.join("runs/r"), "in the way").expect("it can be written");
    project.write("go", "");
    let refused = owner.wait();
    assert_eq!(
        refused.code,
        Some(1),
        "it could not be archived: {refused:?}"
    );

    project.wait_until_idle();
    fs::remove_file(dagmar.join("runs/r")).expect("it exists");
    let ended = project.path("ended");
    let finalized = project.path("done");
    copy(&dagmar, &ended);
    check(&project, "nothing was in the way any more");
    copy(&dagmar, &finalized);

    let live = |name: &str| copy(&ended.join("live/r"), &dagmar.join("live").join(name));
    let archive = |part: &str, name: &str| {
        copy(
            &finalized.join("runs/r/0").join(part),
            &dagmar.join("runs/r").join(name).join(part),
        );
    };

    let index = |quarters: usize| {
        let content = fs::read(finalized.join("index")).expect("there is an index");
        fs::write(
            dagmar.join("index"),
            &content[..content.len() * quarters / 4],
        )
        .expect("it is written");
    };

    let states: [(&str, &dyn Fn()); 7] = [
        ("nothing of the archive is there", &|| live("r")),
        ("half of the archive is there", &|| {
            live("r");
            archive("segments", ".0.new");
        }),
        ("the archive is there, without its name", &|| {
            live("r");
            archive("", ".0.new");
        }),
        ("the archive is there, and the index does not know", &|| {
            live("r");
            archive("", "0");
        }),
        ("the index is torn", &|| {
            live("r");
            archive("", "0");
            index(2);
        }),
        ("the index knows, and the live directory is there", &|| {
            live("r");
            archive("", "0");
            index(4);
        }),
        ("half of the live directory is gone", &|| {
            live(".ended-r");
            let log = dagmar.join("live/.ended-r/log/log.redb");
            fs::remove_file(log).expect("it exists");
            archive("", "0");
            index(4);
        }),
    ];
    for (context, set_up) in states {
        fs::remove_dir_all(&dagmar).expect("it can be removed");
        fs::create_dir_all(dagmar.join("live")).expect("it can be made");
        set_up();
        check(&project, context);
    }
}

/// A condition on the directory that becomes true at one step of finalization.
type Condition = fn(&TestProject) -> bool;
const FINALIZATION_STEPS: [(&str, Condition); 4] = [
    ("its archive is being written", |project| {
        project.path(".dagmar/runs/r").exists()
    }),
    ("its archive is there", |project| {
        project.path(".dagmar/runs/r/0").exists()
    }),
    ("the index is being written", |project| {
        fs::metadata(project.path(".dagmar/index")).is_ok_and(|index| index.len() > 0)
    }),
    ("its live directory goes away", |project| {
        !project.path(".dagmar/live/r").exists()
    }),
];

#[test]
fn an_owner_killed_at_any_step_of_finalization_loses_nothing() {
    for round in 0..KILLS {
        for (context, is_reached) in FINALIZATION_STEPS {
            let project = TestProject::with(PIPELINE);
            let mut owner = project.start_run("r");
            project.write("go", "");
            // No pause here: some steps take only as long as an fsync.
            while !is_reached(&project) && !owner.has_exited() {}
            owner.signal(Signal::KILL);
            owner.wait();
            project.wait_until_idle();
            check(&project, &format!("round {round}, killed when {context}"));
        }
    }
}

/// The message must not promise a record, since that was removed with the directory.
#[test]
fn a_run_whose_directory_was_removed_reports_its_record_as_lost() {
    let project = TestProject::with(TWO_STEPS);
    let owner = project.start_run("r");
    wait_until("the second step runs", || {
        project.path("ran").exists().then_some(())
    });

    // The removal fails if the run creates a file concurrently.
    wait_until("its directory is gone", || {
        fs::remove_dir_all(project.path(".dagmar")).ok()
    });
    project.write("go", "");
    let output = owner.wait();
    assert_eq!(output.code, Some(1), "{output:?}");
    assert!(output.err.contains("r SUCCEEDED"), "{output:?}");
    assert!(
        output
            .err
            .contains("the directory was deleted while r was running"),
        "{output:?}"
    );
    assert!(!output.err.contains("dagmar resume"), "{output:?}");
}

fn copy(from: &Path, to: &Path) {
    for entry in WalkDir::new(from).follow_links(true) {
        let entry = entry.expect("it can be read");
        // `join` would add a slash if `from` is a file.
        let target: PathBuf = to
            .iter()
            .chain(entry.path().iter().skip(from.iter().count()))
            .collect();
        if entry.file_type().is_dir() {
            fs::create_dir_all(target).expect("it can be created");
        } else if entry.file_type().is_file() {
            fs::copy(entry.path(), target).expect("it can be copied");
        }
    }
}
