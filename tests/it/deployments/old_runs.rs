//! Retries and reproductions that would change the data of a partition behind its record.

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::deployer::{DAILY, Deployer, of_partitions};

const STEPS: &str = "steps:
  read: {command: 'true'}
  write: {command: 'test ! -e DIR/broken', needs: [read]}";

fn deploy(deployer: &Deployer, name: &str, settings: &str) {
    deployer.deploy(name, &format!("{DAILY}{settings}\n{STEPS}"), &[]);
}

fn set_broken(deployer: &Deployer, is_broken: bool) {
    let path = deployer.cluster.project.path("broken");
    if is_broken {
        std::fs::write(path, "").unwrap();
    } else {
        std::fs::remove_file(path).unwrap();
    }
}

#[track_caller]
fn assert_state(deployer: &Deployer, name: &str, state: &str) {
    let shown = deployer.json(&format!("pipeline show {name} --partitions 2026-01-01"));
    assert_eq!(of_partitions(&shown, "state"), [state]);
}

#[test]
fn a_retry_does_not_overwrite_a_repair_by_hand() {
    let deployer = Deployer::new();
    deploy(&deployer, "sales", "");
    set_broken(&deployer, true);
    assert_exit(deployer.dagmar("run sales -p day=2026-01-01"), 1, &[]);
    deployer.json("pipeline adopt sales 2026-01-01 --replace -m repaired");
    assert_exit(deployer.dagmar("retry sales-2026-01-01"), 2, &["adopted"]);
}

#[test]
fn a_retry_does_not_overwrite_a_partition_with_parameters_that_are_no_longer_deployed() {
    let deployer = Deployer::new();
    deploy(&deployer, "sales", "parameters: {vat: 20}");
    deployer.json("backfill sales 2026-01-01 --wait");
    deploy(&deployer, "sales", "parameters: {vat: 25}");
    let retry = deployer.dagmar("retry sales-2026-01-01 --step write");
    assert_exit(retry, 2, &["--latest"]);
    assert_success(deployer.dagmar("retry sales-2026-01-01 --step write --latest"));
    assert_state(&deployer, "sales", "succeeded");
}

#[test]
fn a_reproduction_that_fails_leaves_its_partition_stale() {
    let deployer = Deployer::new();
    deploy(&deployer, "sales", "");
    deployer.json("backfill sales 2026-01-01 --wait");
    set_broken(&deployer, true);
    deployer.dagmar("reproduce sales-2026-01-01 --overwrite");
    assert_state(&deployer, "sales", "stale");
}

#[test]
fn a_dependency_that_is_added_later_is_compared_with_the_steps_that_a_retry_has_kept() {
    let deployer = Deployer::new();
    deploy(&deployer, "sales", "");
    deploy(&deployer, "report", "");
    set_broken(&deployer, true);
    assert_exit(deployer.dagmar("run report -p day=2026-01-01"), 1, &[]);
    set_broken(&deployer, false);
    deployer.json("backfill sales 2026-01-01 --wait");
    assert_success(deployer.dagmar("retry report-2026-01-01"));

    deploy(&deployer, "report", "on: {success: sales}");
    assert_state(&deployer, "report", "stale");
}
