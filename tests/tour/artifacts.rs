//! Artifacts that steps pass through the catalog, locally and on a cluster.

use std::fs::File;
use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::support::artifacts::{PIPELINE, check_artifact_flow};
use crate::support::cluster::Cluster;
use crate::support::project::{TestProject, wait_until};

#[test]
fn artifacts_pass_between_steps_in_place() {
    let project = TestProject::with(PIPELINE);
    check_artifact_flow(&|arguments| project.dagmar(arguments));
}

#[test]
fn artifacts_pass_between_steps_on_a_cluster() {
    let cluster = Cluster::with(PIPELINE);
    check_artifact_flow(&|arguments| cluster.dagmar(arguments));
    assert!(
        !cluster.project.path("data").exists(),
        "steps write into workspaces alone"
    );

    wait_until("no workspace is left", || {
        cluster
            .project
            .list("w/workspaces")
            .is_empty()
            .then_some(())
    });
}

#[test]
fn artifacts_pass_between_isolated_steps() {
    let project = TestProject::with(PIPELINE);
    check_artifact_flow(&|arguments| match arguments {
        ["run", rest @ ..] => project.dagmar(&[&["run", "--isolated"], rest].concat()),
        other => project.dagmar(other),
    });
    assert!(
        !project.path("data").exists(),
        "steps write into workspaces alone"
    );
}

#[test]
fn a_project_is_sent_while_one_of_its_files_grows() {
    let cluster = Cluster::with("steps: {a: {command: '[ -s log ]'}}");
    cluster.project.write("log", "begun\n");
    let log = cluster.project.path("log");
    let is_done = AtomicBool::new(false);
    let output = std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut log = File::options()
                .append(true)
                .open(log)
                .expect("it was written");
            while !is_done.load(Ordering::Relaxed) {
                log.write_all(b"more\n").expect("the file is writable");
            }
        });
        let output = cluster.dagmar(&["run"]);
        is_done.store(true, Ordering::Relaxed);
        output
    });
    assert_eq!(output.code, Some(0), "{output:?}");
}

#[test]
fn files_that_a_step_does_not_store_are_reported() {
    let steps = "
steps:
  make: {command: cat words > kept; cat words words > gone, catalog: {put: [kept]}}
  look: {needs: [make], command: test ! -e gone}
";
    let cluster = Cluster::with(steps);
    let project = TestProject::with(steps);
    cluster.project.write("words", "first\n");
    project.write("words", "first\n");
    for output in [
        project.dagmar(&["run", "--run-id", "r", "--isolated"]),
        cluster.dagmar(&["run", "--run-id", "r"]),
    ] {
        assert_eq!(output.code, Some(0), "{output:?}");
        assert!(
            output
                .err
                .contains("not stored: make wrote gone (12 bytes)\n"),
            "{output:?}"
        );
    }

    let shown = project.dagmar(&["show", "r"]);
    assert!(
        shown.out.contains("make  kept (6 bytes)  gone (12 bytes)"),
        "{shown:?}"
    );
}

#[test]
fn an_isolated_run_is_retried_with_the_current_files() {
    let project = TestProject::with("steps: {one: {command: cat words}}");
    let output = project.dagmar(&["run", "--run-id", "r", "--isolated"]);
    assert_eq!(output.code, Some(1), "{output:?}");
    project.write("words", "there\n");
    assert_eq!(project.dagmar(&["retry", "r"]).code, Some(0));
    assert_eq!(project.dagmar(&["logs", "r/one:2"]).out, "there\n");
}

#[test]
fn a_missing_file_fails_its_step_and_lists_the_available_ones() {
    let steps = "
steps:
  make: {command: echo 1 > a, catalog: {put: [a]}}
  use: {needs: [make], command: echo never, catalog: {get: [b]}}
  lazy: {command: 'true', catalog: {put: [c]}}
  pipe: {command: mkfifo d, catalog: {put: [d]}}
";
    let cluster = Cluster::with(steps);
    let project = TestProject::with(steps);
    let run = ["run", "--run-id", "r"];
    for output in [project.dagmar(&run), cluster.dagmar(&run)] {
        assert_eq!(output.code, Some(1), "{output:?}");
        let texts = [
            "artifact `b` not found",
            "artifacts of earlier steps: a",
            "did not write `c`",
            "`d` is a pipe, socket or device",
        ];
        for text in texts {
            assert!(output.err.contains(text), "{text}: {output:?}");
        }
    }
}

#[test]
fn a_handler_sees_what_the_failed_step_wrote() {
    let project = TestProject::with(
        "
start_at: work
steps:
  work:
    command: echo half > report; echo value=1 >> $DAGMAR_OUTPUT; exit 3
    retry: {max_attempts: 2}
    catalog: {put: [report, more]}
    on_failure: tell
  tell: {command: 'cat report; echo ${value-unset}', catalog: {get: [report]}, next: success}
",
    );
    let output = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(output.code, Some(0), "{output:?}");
    assert_eq!(project.dagmar(&["logs", "r/tell"]).out, "half\nunset\n");
}

#[test]
fn files_of_an_earlier_run_in_the_project_hide_no_new_ones() {
    let project = TestProject::with(
        "
parameters: {day: mon, names: [x, y]}
steps:
  a:
    command: mkdir -p out; echo a $day > out/a
    catalog: {put: [out]}
  m:
    type: map
    needs: [a]
    iterate_on: names
    iterate_as: i
    branch:
      steps:
        s:
          command: mkdir -p out; echo $i $day > out/$i
          catalog: {put: [out]}
  r: {needs: [m], command: cat out/a out/x out/y, catalog: {get: [out]}}
",
    );
    assert_eq!(project.dagmar(&["run", "--run-id", "first"]).code, Some(0));

    for (run, flags) in [("here", &[][..]), ("apart", &["--isolated"])] {
        project.write("out/a", "a mon\n");
        let run = [&["run", "--run-id", run, "-p", "day=tue"], flags].concat();
        assert_eq!(project.dagmar(&run).code, Some(0));
        let read = project.dagmar(&["logs", &format!("{}/r", run[2])]).out;
        assert_eq!(read, "a tue\nx tue\ny tue\n", "{run:?}");
    }
}

/// A daemon without its step's markers lives as long as `other` runs. The items let it write.
const DAEMON: &str = r#"
parameters: {xs: [1, 2, 3]}
steps:
  other: {command: 'touch DIR/.other; until test -e DIR/.looked; do sleep 0.01; done'}
  starts:
    command: |
      until test -e DIR/.other; do sleep 0.01; done
      env -i setsid sh -c 'echo >DIR/.began; until test -e DIR/.go; do sleep 0.01; done
        echo >stray; echo >DIR/.written' >/dev/null 2>&1 &
      until test -e DIR/.began; do sleep 0.01; done
  each:
    needs: [starts]
    type: map
    iterate_on: xs
    iterate_as: x
    branch:
      steps:
        look:
          command: |
            touch DIR/.go; until test -e DIR/.written; do sleep 0.01; done
            test ! -e stray
  end: {command: touch DIR/.looked, needs: [each]}
fail_fast: true
"#;

#[test]
fn a_daemon_that_outlives_its_step_cannot_write_to_another_workspace() {
    let project = TestProject::new();
    project.write(
        "pipeline.yaml",
        &DAEMON.replace("DIR", &project.path("").to_string_lossy()),
    );
    let run = project.dagmar(&["run", "--isolated", "--jobs", "4"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
}
