//! Messages about a live run: running and waiting steps, impossible ones, and debug output.

use std::thread::available_parallelism;

use serde_json::Value as Json;

use crate::support::project::{TestProject, wait_until};

/// Finishing this many quick items leaves more items granted than can run at once.
const ITEMS: usize = 48;

fn pipeline() -> String {
    let items: Vec<usize> = (0..ITEMS).collect();
    format!(
        "parameters: {{items: {items:?}}}
steps:
  quick:
    type: map
    iterate_on: items
    iterate_as: x
    branch: {{steps: {{w: {{command: ['true']}}}}}}
  slow:
    type: map
    needs: [quick]
    iterate_on: items
    iterate_as: x
    branch: {{steps: {{w: {{command: 'until [ -e go ]; do sleep 0.01; done'}}}}}}
"
    )
}

/// The number of active items of `slow`, and of those whose attempt has started.
fn active_items(record: &Json) -> (usize, usize) {
    let none = serde_json::Map::new();
    let branches = record["steps"]["slow"]["branches"]
        .as_object()
        .unwrap_or(&none);
    let steps = branches
        .iter()
        .map(|(name, branch)| &branch["steps"][format!("{name}.w")]);
    let running: Vec<&Json> = steps
        .filter(|step| step["status"] == "PROCESSING")
        .collect();
    let started = running
        .iter()
        .filter(|step| !step["attempts"][0]["start_time"].is_null());
    (running.len(), started.count())
}

#[test]
fn only_started_steps_are_shown_as_running() {
    let project = TestProject::with(&pipeline());
    let cpus = available_parallelism().map_or(1, usize::from).min(ITEMS);
    let owner = project.start_run("r");
    let record = wait_until("every CPU is busy", || {
        let record = project.run_log("r").expect("its owner answers");
        (active_items(&record).0 >= cpus).then_some(record)
    });
    assert_eq!(active_items(&record), (cpus, cpus), "{record:#}");
    assert_eq!(
        record["counts"]["active"],
        cpus + 1,
        "and the map itself: {record:#}"
    );

    let show = project.dagmar(&["show", "r"]);
    assert_eq!(
        show.out.matches("● running").count(),
        cpus + 2,
        "with the run: {}",
        show.out
    );
    assert!(
        show.out.contains(&format!("{} running", cpus + 1)),
        "{}",
        show.out
    );

    project.write("go", "");
    assert_eq!(owner.wait().code, Some(0));
}

#[test]
fn a_step_that_no_worker_can_run_is_reported_at_once() {
    let project = TestProject::with("steps:\n  fit: {command: 'true', resources: {cpus: 4000}}\n");
    let lint = project.dagmar(&["lint"]);
    assert_eq!(
        (lint.code, lint.err.as_str()),
        (Some(0), ""),
        "nothing is wrong with the file"
    );

    let run = project.dagmar(&["run", "--detach", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    for part in [
        "warning[E0217]: the step requests 4000 CPUs",
        "pipeline.yaml:2:",
        "request at most ",
    ] {
        assert!(run.err.contains(part), "no {part:?} in {}", run.err);
    }

    let why = project.dagmar(&["why", "r/fit"]);
    for part in ["r/fit  no worker has 4000 CPUs (E0217)", "local: has "] {
        assert!(why.out.contains(part), "no {part:?} in {}", why.out);
    }
    let cancel = project.dagmar(&["cancel", "r"]);
    assert_eq!(cancel.code, Some(0), "{}", cancel.err);
}

#[test]
fn debug_output_is_printed_on_request() {
    let project = TestProject::with("steps:\n  one: {command: 'true'}\n");
    let run_quietly = |is_debug: bool, run: &str| {
        let mut command = project.command(&["run", "-q", "--run-id", run]);
        let command = if is_debug {
            command.env("DAGMAR_LOG", "debug")
        } else {
            &mut command
        };
        let output = command.output().expect("the program starts");
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("it is text");
        (text(output.stdout), text(output.stderr))
    };

    assert_eq!(
        run_quietly(false, "quiet"),
        ("quiet\n".to_owned(), String::new())
    );

    let (out, err) = run_quietly(true, "open");
    assert_eq!(out, "open\n");
    assert!(!err.contains('\u{1b}'), "no colours in a pipe: {err}");

    let expected = [
        "locked the run",
        "started a supervisor",
        "log write is durable",
        "applied entry",
        "sending start requests to the supervisor",
        "process started",
        "process exited",
        "archived the run",
    ];
    for part in expected {
        assert!(err.contains(part), "no {part:?} in {err}");
    }
}

#[test]
fn the_log_of_a_worker_names_the_namespace_run_and_step() {
    let project = TestProject::with("steps:\n  one: {command: 'true'}\n");
    let mut command = project.command(&["run", "-q", "--run-id", "r"]);
    command.env("DAGMAR_LOG", "dagmar_agent=debug");
    let output = command.output().expect("the program starts");

    let log = String::from_utf8_lossy(&output.stderr);
    for message in ["process started", "process exited"] {
        let line = log.lines().find(|line| line.contains(message));
        let fields = "trial{namespace=default run=r step=one}";
        assert!(line.is_some_and(|line| line.contains(fields)), "{log}");
    }
}

#[test]
fn a_closed_stderr_does_not_stop_a_run() {
    let project = TestProject::with("steps:\n  one: {command: 'true'}\n");
    let mut command = project.command(&["run", "--run-id", "r"]);
    let mut run = command
        .env("DAGMAR_LOG", "debug")
        .spawn()
        .expect("the program starts");
    drop(run.stderr.take());
    let output = run.wait_with_output().expect("it is our child");
    assert_eq!(
        output.status.code(),
        Some(0),
        "{}",
        String::from_utf8_lossy(&output.stdout)
    );
}

#[test]
fn a_failed_item_is_named_by_its_text() {
    let project = TestProject::with(
        "
parameters: {files: [north.csv, south.csv]}
steps:
  load:
    type: map
    iterate_on: files
    iterate_as: file
    branch: {steps: {parse: {command: 'test $file = north.csv'}}}
",
    );
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert!(
        run.err.contains("load[1].parse (south.csv)  exit 1"),
        "{}",
        run.err
    );

    let show = project.dagmar(&["show", "r"]);
    assert!(
        show.out.contains("load[1].parse (south.csv)  ✗ failed"),
        "{}",
        show.out
    );

    let why = project.dagmar(&["why", "r/load[1].parse"]);
    assert!(why.out.contains("item value: south.csv"), "{}", why.out);
}

#[test]
fn a_failure_after_a_nested_map_names_its_own_item() {
    let project = TestProject::with(
        "
parameters: {files: [south.csv], parts: [head]}
steps:
  load:
    type: map
    iterate_on: files
    iterate_as: file
    branch:
      steps:
        fetch:
          type: map
          iterate_on: parts
          iterate_as: part
          branch: {steps: {get: {command: 'true'}}}
        parse: {needs: [fetch], command: 'false'}
",
    );
    project.dagmar(&["run", "--run-id", "r"]);

    let why = project.dagmar(&["why", "r/load[0].parse"]);
    assert!(why.out.contains("item value: south.csv"), "{why:?}");
}

#[test]
fn a_step_that_is_not_found_suggests_one_with_the_same_name() {
    let project = TestProject::with(
        "parameters: {items: [a]}
steps:
  each: {type: map, iterate_on: items, iterate_as: item, branch: {steps: {fit: {command: echo}}}}",
    );
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(0));

    for command in ["logs", "show"] {
        let output = project.dagmar(&[command, "r/fit"]);
        assert!(
            output.err.contains("did you mean `each[0].fit`?"),
            "{output:?}"
        );
    }

    assert!(
        project.dagmar(&["graph"]).out.contains("each"),
        "the default is pipeline.yaml"
    );
}
