//! Broken workers: full disks, staging failures, and retries on other workers.

use std::fs;

use serde_json::Value as Json;

use crate::cluster::systemd::SmallDisk;
use crate::support::cluster::{Cluster, Settings};
use crate::support::project::{RunningCommand, TestProject, until};
use crate::support::strace::skip;

const ONE_STEP: &str = "steps: {a: {command: 'true', idempotent: false}}";

pub fn without_workers(pipeline: &str) -> Cluster {
    let (project, address) = (TestProject::with(pipeline), "127.0.0.1:0".to_owned());
    let settings = Settings::default();
    let mut cluster = Cluster { project, address, coordinator: None, worker: None, settings };
    cluster.start_coordinator();
    cluster
}

/// A worker as `worker ls` has it; null if it is not listed.
pub fn listed(cluster: &Cluster, name: &str) -> Json {
    let all = serde_json::from_str(&cluster.dagmar(&["worker", "ls", "-o", "json"]).out);
    let all: Vec<Json> = all.unwrap_or_default();
    all.into_iter().find(|worker| worker["name"] == name).unwrap_or_default()
}

fn until_status(cluster: &Cluster, name: &str, status: &str) {
    until(&format!("{name} is {status}"), || {
        (listed(cluster, name)["status"] == status).then_some(())
    });
}

/// A ready worker whose directory has its name.
fn ready_worker(cluster: &Cluster, name: &str) -> RunningCommand {
    let worker = cluster.worker(&["--data", name, "--name", name]);
    until_status(cluster, name, "ready");
    worker
}

/// A ready worker that cannot make workspaces.
fn broken_worker(cluster: &Cluster) -> RunningCommand {
    let worker = ready_worker(cluster, "broken");
    fs::remove_dir(cluster.project.path("broken/workspaces")).expect("it is empty");
    cluster.project.write("broken/workspaces", "");
    worker
}

/// The attempts of the step `a`.
fn attempts(cluster: &Cluster, run: &str) -> Vec<Json> {
    let log = cluster.dagmar(&["show", run, "-o", "json"]).out;
    let log: Json = serde_json::from_str(&log).expect("it is JSON");
    log["steps"]["a"]["attempts"].as_array().expect("it is a list").clone()
}

fn workers_of(cluster: &Cluster, run: &str) -> Vec<Json> {
    attempts(cluster, run).iter().map(|attempt| attempt["worker"].clone()).collect()
}

#[test]
fn a_worker_below_its_floor_takes_no_steps_and_says_why() {
    let cluster = without_workers(ONE_STEP);
    let _full = cluster.worker(&["--data", "f", "--name", "full", "--min-free-space", "9000TB"]);
    until_status(&cluster, "full", "unhealthy");
    let reason = listed(&cluster, "full")["unhealthy_reason"].clone();
    let reason = reason.as_str().expect("there is a reason");
    assert!(reason.contains("has less than") && reason.contains("--min-free-space"), "{reason}");
    let table = cluster.dagmar(&["worker", "ls"]).out;
    assert!(table.contains("! unhealthy") && table.contains(reason), "{table}");
    assert_eq!(cluster.dagmar(&["run", "--detach", "--run-id", "r"]).code, Some(0));
    let why = cluster.dagmar(&["why", "r"]).out;
    assert!(why.contains(&format!("full: unhealthy: {reason}")), "{why}");
    assert!(cluster.dagmar(&["queue"]).out.contains("1 unhealthy"));
    let _healthy = ready_worker(&cluster, "healthy");
    assert_eq!(cluster.dagmar(&["wait", "r"]).code, Some(0));
    assert_eq!(workers_of(&cluster, "r"), ["healthy"]);
}

#[test]
fn a_worker_with_a_full_disk_evicts_its_cache_and_recovers() {
    let cluster = without_workers(
        "steps: {a: {command: head -c 3000000 /dev/zero > big, catalog: {put: [big]}}}",
    );
    let project = &cluster.project;
    let Some(_disk) = SmallDisk::on(project.path("w"), 32) else {
        return skip("a test of full disks, since no disk can be mounted; run it as root");
    };
    let _worker = ready_worker(&cluster, "w");
    assert_eq!(cluster.dagmar(&["run"]).code, Some(0));
    assert!(!project.names("w/blobs").is_empty());
    let fill = |name| fs::write(project.path(name), vec![1; 32 << 20]).expect_err("it is too much");
    fill("w/filler");
    until("the cache is evicted", || project.names("w/blobs").is_empty().then_some(()));
    until("the worker is unhealthy", || {
        // A workspace or the cache may have been removed since.
        fill("w/more");
        (listed(&cluster, "w")["status"] == "unhealthy").then_some(())
    });
    assert_eq!(cluster.dagmar(&["run", "--detach", "--run-id", "r"]).code, Some(0));
    project.remove("w/filler");
    assert_eq!(cluster.dagmar(&["wait", "r"]).code, Some(0));
    assert_eq!(workers_of(&cluster, "r"), ["w"]);
}

#[test]
fn a_staging_failure_costs_no_attempt_and_the_step_moves() {
    let cluster = without_workers(ONE_STEP);
    let (_broken, _healthy) = (broken_worker(&cluster), ready_worker(&cluster, "healthy"));
    assert_eq!(cluster.dagmar(&["run", "--detach", "--run-id", "r"]).code, Some(0));
    until("the step has run", || cluster.dagmar(&["ls"]).out.find("✓ done"));
    assert_eq!(workers_of(&cluster, "r"), ["healthy"]);
}

#[test]
fn a_step_that_can_never_be_staged_fails_with_the_reason() {
    let cluster = without_workers("steps: {a: {command: 'true', retry: 3}}");
    let _broken = broken_worker(&cluster);
    assert_eq!(cluster.dagmar(&["run", "--detach", "--run-id", "r"]).code, Some(0));
    until("the step has failed", || cluster.dagmar(&["ls"]).out.find("✗ failed"));
    let attempts = Json::from(attempts(&cluster, "r"));
    let text = attempts.to_string();
    assert!(text.contains("staging failed 6 times") && text.contains("workspaces"), "{text}");
    assert!(attempts[1].is_null(), "{text}");
}

#[test]
fn a_file_that_nobody_has_put_is_no_staging_failure() {
    let cluster = Cluster::with("steps: {a: {command: 'true', retry: 2, catalog: {get: [x]}}}");
    let ran = cluster.dagmar(&["run", "--run-id", "r"]);
    assert!(ran.code == Some(1) && ran.err.contains("no earlier step has put `x`"), "{ran:?}");
    assert_eq!(attempts(&cluster, "r").len(), 2);
}

#[test]
fn a_retry_prefers_another_worker() {
    let cluster = without_workers("steps: {a: {command: 'false', retry: 3}}");
    let _workers = ["one", "two"].map(|name| ready_worker(&cluster, name));
    assert_eq!(cluster.dagmar(&["run", "--run-id", "r"]).code, Some(1));
    assert_eq!(workers_of(&cluster, "r"), ["one", "two", "one"]);
}
