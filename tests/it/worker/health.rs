//! Broken workers: full disks, staging failures, and retries on other workers.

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
