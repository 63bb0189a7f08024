//! A tracker that never answers delays only the runs that use it.
//!
//! These tests must finish before the coordinator gives up on the tracker, after 10 seconds. They
//! are not in `tests/it`, which must pass on a machine of any speed.

use std::net::TcpListener;

use crate::support::assertions::assert_success;
use crate::support::cluster::cluster_with_config;
use crate::support::project::{TestProject, wait_until};

const DAILY: &str = "partition: {day: {every: day, from: 2026-01-01}}\n";
const SUCCEEDS: &str = "steps: {a: {command: 'true'}}";

#[test]
fn other_pipelines_start_during_a_backfill_whose_tracker_hangs() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = silent.local_addr().expect("it is bound");
    let config = format!("tracker.lab = 'http://{address}'");
    let project = TestProject::with(&format!("{DAILY}{SUCCEEDS}"));
    project.write("tracked.yaml", "experiment_tracker: {name: lab}");
    let cluster = cluster_with_config(project, &config, &[]);
    let dagmar = |line: &str| cluster.dagmar(&Vec::from_iter(line.split(' ')));
    assert_success(dagmar("deploy --name tracked -c tracked.yaml"));
    assert_success(dagmar("deploy --name other"));

    assert_success(dagmar("backfill tracked 2026-01-01..2026-01-08 --max 8"));
    silent.set_nonblocking(true).expect("it is open");
    let _request = wait_until("the first launch waits", || silent.accept().ok());
    assert_success(dagmar("backfill other 2026-01-01..2026-01-01 --wait"));
    assert_ne!(dagmar("show tracked-2026-01-08").code, Some(0));
}

#[test]
fn a_removal_does_not_wait_for_a_start_whose_tracker_hangs() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = silent.local_addr().expect("it is bound");
    let config = format!("tracker.lab = 'http://{address}'");
    let cluster = cluster_with_config(TestProject::with(SUCCEEDS), &config, &[]);
    let dagmar = |line: &str| cluster.dagmar(&Vec::from_iter(line.split(' ')));
    assert_success(dagmar("run --run-id old"));
    let project = &cluster.project;
    project.write("pipeline.yaml", &format!("{DAILY}{SUCCEEDS}"));
    project.write("tracked.yaml", "experiment_tracker: {name: lab}");
    assert_success(dagmar("deploy --name tracked -c tracked.yaml"));

    assert_success(dagmar("backfill tracked 2026-01-01..2026-01-01"));
    silent.set_nonblocking(true).expect("it is open");
    let _request = wait_until("the launch waits", || silent.accept().ok());
    assert_success(dagmar("rm old"));
    assert_ne!(dagmar("show tracked-2026-01-01").code, Some(0));
}
