//! Broken workers: full disks, failing health commands, staging failures, retries on other workers,
//! and exclusions.

use std::fs;

use serde_json::Value as Json;

use crate::support::cluster::Cluster;
use crate::support::project::{RunningCommand, wait_until};
use crate::support::workers::{
    attempts, ready_worker, wait_for_status, without_workers, worker_entry, workers_of,
};

const ONE_STEP: &str = "steps: {a: {command: 'true', idempotent: false}}";

/// A ready worker that cannot make workspaces.
fn broken_worker(cluster: &Cluster) -> RunningCommand {
    let worker = ready_worker(cluster, "broken");
    fs::remove_dir(cluster.project.path("broken/workspaces")).expect("it is empty");
    cluster.project.write("broken/workspaces", "");
    worker
}

#[test]
fn a_worker_low_on_disk_space_accepts_no_steps_and_reports_why() {
    let cluster = without_workers(ONE_STEP);
    let _full = cluster.spawn_worker(&[
        "--data",
        "f",
        "--name",
        "full",
        "--min-free-space",
        "9000TB",
    ]);
    wait_for_status(&cluster, "full", "unhealthy");
    let reason = worker_entry(&cluster, "full")["unhealthy_reason"].clone();
    let reason = reason.as_str().expect("there is a reason");
    assert!(
        reason.contains("free on the disk of") && reason.contains("--min-free-space"),
        "{reason}"
    );

    let table = cluster.dagmar(&["worker", "ls"]).out;
    assert!(
        table.contains("! unhealthy") && table.contains(reason),
        "{table}"
    );
    assert_eq!(
        cluster.dagmar(&["run", "--detach", "--run-id", "r"]).code,
        Some(0)
    );

    let why = cluster.dagmar(&["why", "r"]).out;
    assert!(why.contains(&format!("full: unhealthy: {reason}")), "{why}");
    assert!(cluster.dagmar(&["top"]).out.contains("1 unhealthy"));

    let _healthy = ready_worker(&cluster, "healthy");
    assert_eq!(cluster.dagmar(&["wait", "r"]).code, Some(0));
    assert_eq!(workers_of(&cluster, "r"), ["healthy"]);
}

#[test]
fn a_staging_failure_costs_no_attempt_and_the_step_moves() {
    let cluster = without_workers(ONE_STEP);
    let _broken = broken_worker(&cluster);
    let _healthy = ready_worker(&cluster, "healthy");
    assert_eq!(
        cluster.dagmar(&["run", "--detach", "--run-id", "r"]).code,
        Some(0)
    );
    wait_until("the step has run", || {
        cluster.dagmar(&["ls"]).out.find("✓ done")
    });
    assert_eq!(workers_of(&cluster, "r"), ["healthy"]);
}

#[test]
fn a_step_that_can_never_be_staged_fails_with_the_reason() {
    let cluster = without_workers("steps: {a: {command: 'true', retry: 3}}");
    let _broken = broken_worker(&cluster);
    assert_eq!(
        cluster.dagmar(&["run", "--detach", "--run-id", "r"]).code,
        Some(0)
    );

    wait_until("the step has failed", || {
        cluster.dagmar(&["ls"]).out.find("✗ failed")
    });
    let attempts = Json::from(attempts(&cluster, "r"));
    let text = attempts.to_string();
    assert!(
        text.contains("staging failed 6 times") && text.contains("workspaces"),
        "{text}"
    );
    assert!(attempts[1].is_null(), "{text}");
}

#[test]
fn an_artifact_that_was_never_stored_is_not_a_staging_failure() {
    let cluster = Cluster::with("steps: {a: {command: 'true', retry: 2, catalog: {get: [x]}}}");
    let output = cluster.dagmar(&["run", "--run-id", "r"]);
    assert!(
        output.code == Some(1) && output.err.contains("artifact `x` not found"),
        "{output:?}"
    );
    assert_eq!(attempts(&cluster, "r").len(), 2);
}

#[test]
fn a_retry_prefers_another_worker() {
    let cluster = without_workers("steps: {a: {command: 'false', retry: 3}}");
    let _workers = ["one", "two"].map(|name| ready_worker(&cluster, name));
    assert_eq!(cluster.dagmar(&["run", "--run-id", "r"]).code, Some(1));
    assert_eq!(workers_of(&cluster, "r"), ["one", "two", "one"]);
}

#[test]
fn a_worker_accepts_no_steps_while_its_health_command_fails() {
    let cluster = without_workers(ONE_STEP);
    let check = "test -e mounted || { echo /data is not mounted; exit 2; }";
    let _worker = cluster.spawn_worker(&["--data", "w", "--name", "w", "--health-command", check]);
    wait_for_status(&cluster, "w", "unhealthy");
    assert_eq!(
        worker_entry(&cluster, "w")["unhealthy_reason"],
        "the health command failed with exit 2: /data is not mounted"
    );

    cluster.project.write("mounted", "");
    assert_eq!(cluster.dagmar(&["run"]).code, Some(0));
}

#[test]
fn a_step_moves_if_its_interpreter_or_container_engine_is_missing() {
    let python = "command_type: python, command: steps.a";
    for (options, reason) in [
        (
            format!("{python}, idempotent: false"),
            "cannot start `python3`",
        ),
        (format!("{python}, cache: true"), "cannot start `python3`"),
        (
            format!("{python}, python: {{requirements: requirements.txt}}"),
            "cannot start python3",
        ),
        (
            "command: 'true', container: any".to_owned(),
            "cannot connect to a container engine",
        ),
    ] {
        let mut cluster = without_workers(&format!("steps: {{a: {{{options}}}}}"));
        cluster.project.write("steps.py", "def a(): pass");
        cluster.project.write("requirements.txt", "idna");
        let variables = [("PATH", "/nowhere"), ("DOCKER_HOST", "unix:///nowhere")];
        cluster.settings.variables = variables
            .map(|(name, value)| (name.into(), value.into()))
            .into();
        let _workers = ["one", "two"].map(|name| ready_worker(&cluster, name));
        let output = cluster.dagmar(&["run", "--run-id", "r"]);
        assert!(output.err.contains(reason), "{output:?}");
        // It has no second attempt, so only a move can have taken it there.
        assert_eq!(workers_of(&cluster, "r"), ["two"]);
    }
}

#[test]
fn the_exit_code_of_a_missing_program_does_not_move_a_step() {
    let cluster = without_workers("steps: {a: {command: no-such-program, cache: true}}");
    let _workers = ["one", "two"].map(|name| ready_worker(&cluster, name));
    assert_eq!(cluster.dagmar(&["run", "--run-id", "r"]).code, Some(1));
    assert_eq!(workers_of(&cluster, "r"), ["one"]);
}

#[test]
fn a_worker_that_fails_three_steps_in_a_row_is_excluded_and_says_why() {
    let cluster = without_workers(
        "steps: {a: {command: 'case $PWD in */lacking/*) echo no /data; exit 1;; esac'}}",
    );
    let _workers = ["lacking", "healthy"].map(|name| ready_worker(&cluster, name));
    for (run, code) in [("r1", 1), ("r2", 1), ("r3", 1), ("r4", 0)] {
        assert_eq!(cluster.dagmar(&["run", "--run-id", run]).code, Some(code));
    }

    let table = cluster.dagmar(&["worker", "ls"]).out;
    let footnote = "lacking is excluded from namespace default after 3 failures in a row; \
                    the last was r3/a: no /data";
    assert!(
        table.contains("! excluded") && table.contains(footnote),
        "{table}"
    );
    assert_eq!(
        worker_entry(&cluster, "lacking")["exclusions"][0]["failures"],
        3
    );
}
