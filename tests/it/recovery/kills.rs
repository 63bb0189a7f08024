//! Killed owners and supervisors: their processes end, and no result is lost.

use std::process::Command;

use rustix::process::Signal;
use serde_json::Value as Json;

use crate::support::project::{RunningCommand, TestProject, signal, wait_until};

/// Number of rounds, each of which kills the owner at a different time.
const ROUNDS: u64 = 12;

/// A chain and a map in parallel. Each step writes a line to `ran` when it starts.
const STEPS: &str = "
parameters:
  items: [a, b, c]
steps:
  one: {command: 'echo one >> ran; sleep 0.03'}
  two: {needs: [one], command: 'echo two >> ran; sleep 0.03'}
  many:
    type: map
    needs: [one]
    iterate_on: items
    iterate_as: item
    branch:
      steps:
        work: {command: 'echo many.$item >> ran; sleep 0.03'}
  three: {needs: [two, many], command: 'echo three >> ran; sleep 0.03'}
  four: {needs: [three], command: 'echo four >> ran'}
";
const STEP_NAMES: [&str; 7] = ["one", "two", "many.a", "many.b", "many.c", "three", "four"];

#[test]
fn an_owner_killed_at_any_moment_loses_nothing() {
    for round in 0..ROUNDS {
        let project = TestProject::with(STEPS);
        let mut owner = project.start(&["run", "--run-id", "r"]);
        // The first kill hits the run, the second one its `resume`.
        for kill_at in [round * 20 + 5, round * 13 % 100 + 10] {
            std::thread::sleep(std::time::Duration::from_millis(kill_at));
            owner.signal(Signal::KILL);
            owner.wait();
            project.wait_until_idle();
            record_finished(&project, round);
            owner = project.start(&["resume", "r"]);
        }
        let resumed = owner.wait();
        check_end(&project, round, resumed.code, &resumed.err);
    }
}

/// Records how often each finished step had started. The end of the test checks that the number has
/// not grown.
fn record_finished(project: &TestProject, round: u64) {
    let mut finished = Vec::new();
    if let Some(record) = project.run_log("r") {
        for (name, step) in steps(&record) {
            if step["status"] == "SUCCESS" {
                finished.push(name);
            }
        }
    }

    let starts_log = project.read("ran");
    let mut known = project.read("finished");
    for name in &finished {
        let starts = count_starts(&starts_log, name);
        assert!(
            starts >= 1,
            "round {round}: {name} is recorded; ran:\n{starts_log}"
        );
        known.push_str(&format!("{name} {starts}\n"));
    }
    project.write("finished", &known);
}

fn check_end(project: &TestProject, round: u64, code: Option<i32>, err: &str) {
    if project.run_log("r").is_none() {
        // The kill came before any acknowledgement: the run does not exist, and its name is free.
        assert_eq!(code, Some(7), "round {round}: {err}");
        assert_eq!(project.read("ran"), "", "round {round}");
        let rerun = project.dagmar(&["run", "--run-id", "r"]);
        assert_eq!(rerun.code, Some(0), "round {round}: {}", rerun.err);
    } else if code != Some(0) {
        // The run had ended before the last kill, and its archive exists.
        assert!(err.contains("E0302"), "round {round}: {code:?} {err}");
    }

    let record = project.run_log("r").expect("it has ended");
    assert_eq!(record["status"], "SUCCESS", "round {round}: {err}");
    let starts_log = project.read("ran");
    let finished = project.read("finished");
    for name in STEP_NAMES {
        let starts = count_starts(&starts_log, name);
        assert!(starts >= 1, "round {round}: {name} never ran");
        let recorded = finished.lines().filter_map(|line| line.rsplit_once(' '));
        for (_, before) in recorded.filter(|(recorded, _)| *recorded == name) {
            assert_eq!(
                before,
                starts.to_string(),
                "round {round}: {name} ran again:\n{starts_log}"
            );
        }
    }

    for (name, step) in steps(&record) {
        let attempts = step["attempts"].as_array().expect("it was tried");
        let recorded_attempts = attempts
            .iter()
            .filter(|attempt| attempt["status"] != "CANCELLED")
            .count();
        let starts = count_starts(&starts_log, &name);
        assert!(
            recorded_attempts >= starts,
            "round {round}: {name} began {starts} times: {attempts:?}\n{starts_log}"
        );
    }
    assert_eq!(project.live_runs(), [""; 0], "round {round}");
    project.wait_until_idle();
}

fn count_starts(starts_log: &str, name: &str) -> usize {
    starts_log.lines().filter(|line| *line == name).count()
}

/// The steps of a run log that run commands, under the names that they write.
fn steps(record: &Json) -> Vec<(String, &Json)> {
    let mut found = Vec::new();
    for (name, step) in record["steps"].as_object().into_iter().flatten() {
        if step["step_type"] != "map" {
            found.push((name.clone(), step));
        }
        for (_, branch) in step["branches"].as_object().into_iter().flatten() {
            let item = branch["label"].as_str().unwrap_or_default();
            let inner = branch["steps"].as_object().into_iter().flatten();
            found.extend(inner.map(|(_, step)| (format!("{name}.{item}"), step)));
        }
    }
    found
}

/// Steps that are shorter than a log write, so that many outcomes are in flight when the owner
/// dies. Each writes its number when it runs.
const SHORT_STEPS: u32 = 400;
/// Steps that may run at the moment of a kill, or whose exit the owner has not yet read.
const RUNNING_MAX: usize = 8;

#[test]
fn finished_short_steps_do_not_run_again() {
    check_short_steps(
        &["run", "--run-id", "r"],
        RUNNING_MAX,
        TestProject::wait_until_idle,
    );
}

/// The supervisor may still be reaping the killed owner's steps when the next owner starts.
#[test]
fn a_resume_right_after_a_kill_repeats_only_the_step_that_ran() {
    check_short_steps(&["run", "--run-id", "r", "-j", "1"], 1, |_| ());
}

/// Kills a run of many steps three times. Each kill may repeat some steps, and loses none.
fn check_short_steps(run: &[&str], repeats_max: usize, before_resume: fn(&TestProject)) {
    let items: Vec<String> = (0..SHORT_STEPS).map(|item| item.to_string()).collect();
    let project = TestProject::with(&format!(
        "
parameters:
  items: [{}]
steps:
  all:
    type: map
    iterate_on: items
    iterate_as: item
    branch:
      steps:
        work:
          command: |
            echo $item >> ran
            echo written=$item >> $DAGMAR_OUTPUT
            export DAGMAR_PRM_exported=$item
",
        items.join(", ")
    ));
    let mut owner = project.start(run);
    let mut kills = 0;
    for kill_at in [60, 170, 300] {
        let has_run = || project.read("ran").lines().count() >= kill_at;
        wait_until("enough steps ran", || has_run().then_some(()));
        owner.signal(Signal::KILL);
        owner.wait();
        before_resume(&project);
        kills += 1;
        owner = project.start(&["resume", "r"]);
    }

    let resumed = owner.wait();
    assert_eq!(resumed.code, Some(0), "{}", resumed.err);
    let starts_log = project.read("ran");
    let repeated: Vec<&String> = items
        .iter()
        .filter(|item| count_starts(&starts_log, item) != 1)
        .collect();
    assert!(
        items
            .iter()
            .all(|item| count_starts(&starts_log, item) >= 1)
    );
    assert!(
        repeated.len() <= kills * repeats_max,
        "{} steps ran again: {repeated:?}",
        repeated.len()
    );
}

const HELD: &str = "
steps:
  hold:
    command: |
      echo hold >> ran
      until [ -e go ]; do sleep 0.01; done
      echo held
  after: {needs: [hold], command: 'echo after >> ran'}
";

fn start_held(project: &TestProject) -> RunningCommand {
    let owner = project.start_run("r");
    wait_until("the step runs", || {
        (project.read("ran") == "hold\n").then_some(())
    });
    owner
}

#[test]
fn a_step_whose_supervisor_is_killed_runs_again() {
    let project = TestProject::with(HELD);
    let owner = start_held(&project);
    let supervisors = project.processes_of("__supervisor");
    assert_eq!(supervisors.len(), 1);

    signal(supervisors[0], Signal::KILL);
    wait_until("it runs again", || {
        (project.read("ran") == "hold\nhold\n").then_some(())
    });
    project.write("go", "");
    let output = owner.wait();
    assert_eq!(output.code, Some(0), "{}", output.err);
    assert_eq!(project.read("ran"), "hold\nhold\nafter\n");

    let record = project.run_log("r").expect("it has ended");
    check_attempts(&record, "hold", &[("LOST", 1), ("SUCCESS", 1)]);
    let logs = project.dagmar(&["logs", "r/hold"]);
    assert_eq!(logs.out, "held\n", "{}", logs.err);

    let shown = project.dagmar(&["show", "r"]);
    assert!(shown.out.contains("lost once"), "{}", shown.out);
    project.wait_until_idle();
    let warnings = output.err.matches("the supervisor process died").count();
    assert_eq!(warnings, 1, "{}", output.err);
}

#[test]
fn a_failure_before_a_lost_attempt_is_recorded_once() {
    let failing = HELD
        .replace("  hold:\n", "  hold:\n    max_attempts: 3\n")
        .replace(
            "hold >> ran\n",
            "hold >> ran; [ -e failed ] || { touch failed; exit 4; }\n",
        );
    let project = TestProject::with(&failing);
    let owner = project.start_run("r");
    wait_until("it is tried again", || {
        (project.read("ran") == "hold\nhold\n").then_some(())
    });
    signal(project.processes_of("__supervisor")[0], Signal::KILL);
    wait_until("it runs again", || {
        (project.read("ran") == "hold\n".repeat(3)).then_some(())
    });
    project.write("go", "");
    let output = owner.wait();
    assert_eq!(output.code, Some(0), "{}", output.err);
    assert_eq!(
        output.err.matches(" hold:1 FAILED ").count(),
        1,
        "{}",
        output.err
    );
}

#[test]
fn steps_of_a_killed_owner_are_recorded_as_lost() {
    let project = TestProject::with(HELD);
    let mut owner = start_held(&project);
    for starts in 2..4 {
        owner.signal(Signal::KILL);
        owner.wait();
        project.wait_until_idle();
        owner = project.start(&["resume", "r"]);
        let lines = "hold\n".repeat(starts);
        wait_until("it runs again", || {
            (project.read("ran") == lines).then_some(())
        });
    }

    project.write("go", "");
    let output = owner.wait();
    assert_eq!(output.code, Some(0), "{}", output.err);

    let record = project.run_log("r").expect("it has ended");
    check_attempts(&record, "hold", &[("LOST", 1), ("LOST", 1), ("SUCCESS", 1)]);
    check_attempts(&record, "after", &[("SUCCESS", 1)]);
    assert!(project.dagmar(&["show", "r"]).out.contains("lost 2 times"));
}

/// Checks status and number of each attempt, the oldest first.
fn check_attempts(record: &Json, step: &str, expected: &[(&str, u64)]) {
    let attempts = record["steps"][step]["attempts"]
        .as_array()
        .expect("it was tried");
    let found: Vec<_> = attempts
        .iter()
        .map(|attempt| {
            (
                attempt["status"].as_str().unwrap_or(""),
                attempt["attempt_number"].as_u64(),
            )
        })
        .collect();
    let expected: Vec<_> = expected
        .iter()
        .map(|(status, number)| (*status, Some(*number)))
        .collect();
    assert_eq!(found, expected, "{step}: {attempts:?}");
}

#[test]
fn the_first_interrupt_cancels_and_leaves_an_archive() {
    let project = TestProject::with(HELD);
    let owner = start_held(&project);
    owner.signal(Signal::INT);
    let output = owner.wait();
    assert_eq!(output.code, Some(3), "{}", output.err);
    check_cancelled(&project);
}

#[test]
fn the_second_interrupt_kills_and_resume_records_the_end() {
    // This step ignores TERM, so a graceful end would take its whole grace period.
    let stubborn = HELD.replace("echo hold >>", "trap '' TERM; echo hold >>");
    let project = TestProject::with(&stubborn);
    let mut owner = start_held(&project);
    owner.signal(Signal::INT);
    wait_until("the cancel is durable", || {
        project
            .dagmar(&["show", "r"])
            .out
            .contains("cancel")
            .then_some(())
    });
    assert!(!owner.has_exited(), "the step exited on TERM");

    owner.signal(Signal::INT);
    let output = owner.wait();
    assert!(output.code.is_some_and(|code| code != 0), "{output:?}");
    assert!(output.err.contains("dagmar resume r"), "{}", output.err);

    project.wait_until_idle();
    assert_eq!(project.live_runs(), ["r"]);
    let resumed = project.dagmar(&["resume", "r"]);
    assert_eq!(resumed.code, Some(3), "{}", resumed.err);
    check_cancelled(&project);
}

fn check_cancelled(project: &TestProject) {
    assert_eq!(project.read("ran"), "hold\n");
    assert_eq!(project.live_runs(), [""; 0]);
    project.wait_until_idle();
    let record = project.run_log("r").expect("there is an archive");
    assert_eq!(record["status"], "CANCELLED");
    assert_eq!(record["steps"]["hold"]["status"], "CANCELLED");
    assert_eq!(
        record["steps"]["after"]["message"],
        "upstream cancelled: hold"
    );
}

/// A step's process starts before Dagmar can open a handle to it.
#[test]
fn a_lack_of_open_files_starts_no_step_twice() {
    let project = TestProject::with(
        "
parameters: {items: [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16]}
steps:
  all:
    type: map
    iterate_on: items
    iterate_as: item
    branch: {steps: {pay: {idempotent: false, command: 'echo $item >> ran; sleep 0.05'}}}
",
    );
    for limit in (26..38).step_by(2) {
        project.write("ran", "");
        let run = format!("ulimit -n {limit}; exec \"$0\" run -q -j 16");
        let mut shell = Command::new("/bin/sh");
        shell
            .args(["-c", &run])
            .arg(env!("CARGO_BIN_EXE_test-dagmar"));
        let output = shell
            .current_dir(project.path(""))
            .output()
            .expect("there is a shell");
        let starts_log = project.read("ran");
        let mut items: Vec<&str> = starts_log.lines().collect();
        let all = items.len();
        items.sort_unstable();
        items.dedup();
        assert_eq!(
            items.len(),
            all,
            "{limit} files: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
}

#[test]
fn a_cancel_reaches_the_steps_of_a_stopped_supervisor() {
    let project = TestProject::with(HELD);
    let owner = start_held(&project);
    signal(project.processes_of("__supervisor")[0], Signal::STOP);
    assert_eq!(project.dagmar(&["cancel", "r"]).code, Some(0));
    assert_eq!(owner.wait().code, Some(3), "the run is cancelled");
}
