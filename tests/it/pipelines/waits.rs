//! Steps that wait for a duration, a time or a polled command.

use crate::support::cluster::Cluster;
use crate::support::project::{TestProject, wait_until};

#[test]
fn polls_are_not_failed_attempts() {
    let project = TestProject::with(
        "
steps:
  pause: {type: wait, for: 10ms}
  past: {type: wait, at: '2020-01-01T00:00:00+01:00'}
  third:
    type: wait
    needs: [pause, past]
    every: 10ms
    until: echo >> polls; n=$(($(wc -l < polls))); echo poll $n; test $n = 3
",
    );
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{run:?}");
    assert!(!run.err.contains("FAILED"), "{run:?}");
    assert_eq!(project.dagmar(&["logs", "r/third"]).out, "poll 3\n");

    let shown = project.dagmar(&["show", "r"]).out;
    assert!(
        shown.contains("waited until 2019-12-31T23:00:00Z"),
        "{shown}"
    );
}

#[test]
fn timeouts_fail_their_steps() {
    let project = TestProject::with(
        "
steps:
  never: {type: wait, until: exit 1, timeout: 200ms}
  nobody: {type: approval, timeout: 10ms}
",
    );
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));

    let shown = project.dagmar(&["show", "r"]).out;
    assert!(
        shown.contains("the command did not succeed within 200ms"),
        "{shown}"
    );
    assert!(shown.contains("not approved within 10ms"), "{shown}");
}

#[test]
fn a_retry_and_a_reproduction_do_not_wait_again() {
    let project = TestProject::with(
        "
steps:
  pause: {type: wait, for: 10ms}
  ready: {type: wait, until: test -e flag}
  load: {needs: [pause, ready], command: ls fixed}
",
    );
    project.write("flag", "");
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));

    project.write("fixed", "");
    let retry = project.dagmar(&["retry", "r"]);
    assert_eq!(retry.code, Some(0), "{retry:?}");
    assert!(!retry.err.contains("pause SUCCEEDED"), "{retry:?}");

    project.remove("flag");
    let reproduction = project.dagmar(&["reproduce", "r"]);
    assert_eq!(reproduction.code, Some(0), "{reproduction:?}");
}

#[test]
fn a_local_run_cannot_start_a_deployed_pipeline() {
    let project = TestProject::with("steps: {report: {type: run, pipeline: report}}");
    let run = project.dagmar(&["run"]);
    assert!(
        run.err.contains("has `type: run`") && run.err.contains("dagmar dev"),
        "{run:?}"
    );
    assert_eq!(project.live_runs(), [""; 0]);
}

#[test]
fn why_names_the_next_poll_on_a_cluster() {
    let cluster = Cluster::with("steps: {ready: {type: wait, until: exit 3, every: 1h}}");
    assert_eq!(
        cluster.dagmar(&["run", "--run-id", "r", "--detach"]).code,
        Some(0)
    );
    wait_until("the first poll has ended", || {
        let why = cluster.dagmar(&["why", "r"]).out;
        why.contains("not ready (exit 3); next poll at")
            .then_some(())
    });
    assert_eq!(cluster.dagmar(&["cancel", "r"]).code, Some(0));
}
