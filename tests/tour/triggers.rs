//! Success triggers, and the queue of `max_runs`.

use serde_json::{Value as Json, json};

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::cluster::Cluster;
use crate::support::deployer::{DAILY, Deployer, of_partitions};
use crate::support::monitoring::Endpoint;

const NO_OP: &str = "steps: {a: {command: 'true'}}\n";

fn has_succeeded(pipeline: &Json) -> bool {
    pipeline["last_run"]["status"] == "succeeded"
}

#[track_caller]
fn assert_has_no_runs(pipeline: &Json) {
    assert!(
        pipeline["last_run"].is_null() && pipeline["queued_count"] == 0,
        "{pipeline}"
    );
}

#[test]
fn a_run_waits_for_the_success_of_all_upstream_pipelines() {
    let deployer = Deployer::new();
    let both = "on: {success: [a, b]}\nsteps: {a: {command: 'echo both >> DIR/log'}}";
    assert_ne!(deployer.deploy("both", both, &[])["warnings"], json!([]));

    deployer.deploy("a", NO_OP, &[]);
    deployer.deploy("b", NO_OP, &[]);
    assert_success(deployer.dagmar("run a"));

    let waiting = deployer.json("pipeline show both");
    assert_has_no_runs(&waiting);
    assert_eq!(waiting["waiting_for"], json!(["b"]));
    assert_success(deployer.dagmar("run b"));

    deployer.wait_for("both", has_succeeded);
    assert_eq!(deployer.take_log(), ["both"]);

    let cycle = deployer.try_deploy("a", &format!("on: {{success: both}}\n{NO_OP}"), &[]);
    assert_exit(cycle, 2, &["cycle", "both"]);
    let unchanged = deployer.json("pipeline show a");
    assert_eq!(
        (&unchanged["version"], &unchanged["downstream"]),
        (&json!(1), &json!(["both"]))
    );
}

#[test]
fn with_partitions_the_conditions_hold_for_each_partition_once() {
    let deployer = Deployer::new();
    for name in ["a", "b"] {
        deployer.deploy(name, &format!("{DAILY}{NO_OP}"), &[]);
    }
    let both = "on: {success: [a, b]}\nsteps: {a: {command: 'echo $day >> DIR/log'}}";
    deployer.deploy("both", &format!("{DAILY}{both}"), &[]);
    assert_success(deployer.dagmar("run a -p day=2026-01-01"));
    assert_success(deployer.dagmar("run b -p day=2026-01-02"));

    let range = "both --partitions 2026-01-01..2026-01-03";
    let waiting = deployer.json(&format!("pipeline show {range}"));
    assert_eq!(
        of_partitions(&waiting, "state"),
        ["waiting", "waiting", "missing"]
    );
    assert_eq!(
        waiting["partitions"][0]["waiting_for"],
        json!(["success of b"])
    );

    // A pause holds the run back, and does not drop it.
    assert_success(deployer.dagmar("pipeline pause both"));
    assert_success(deployer.dagmar("run b -p day=2026-01-01"));
    let paused = deployer.json(&format!("pipeline show {range}"));
    assert_eq!(of_partitions(&paused, "state")[0], "queued");
    assert_success(deployer.dagmar("pipeline resume both"));
    deployer.wait_for(range, has_succeeded);

    assert_success(deployer.dagmar("run a -p day=2026-01-01"));
    assert_success(deployer.dagmar("run b -p day=2026-01-01"));
    let end = deployer.json(&format!("pipeline show {range}"));
    assert_eq!(
        of_partitions(&end, "state"),
        ["stale", "waiting", "missing"]
    );
    assert_eq!(deployer.take_log(), ["2026-01-01"]);
}

#[test]
fn a_repair_is_stale_across_a_restart_until_refresh_rebuilds_it() {
    let mut deployer = Deployer::new();
    let report = format!("{DAILY}on: {{success: [load]}}\nrefresh: 7d\n{NO_OP}");
    deployer.deploy("load", &format!("{DAILY}{NO_OP}"), &[]);
    deployer.deploy("report", &report, &[]);
    assert_success(deployer.dagmar("run load --run-id first"));
    let built = deployer.wait_for("report", has_succeeded);

    assert_success(deployer.dagmar("pipeline pause report"));
    assert_success(deployer.dagmar("retry first --step a"));
    Cluster::kill(&mut deployer.cluster.coordinator);
    deployer.cluster.start_coordinator();
    let metrics = Endpoint::of(&deployer.cluster);
    let stale = r#"dagmar_pipeline_partitions{pipeline="report",state="stale"}"#;
    metrics.wait_for(stale, 1.0);

    assert_success(deployer.dagmar("pipeline resume report"));
    deployer.wait_for("report", |shown| {
        has_succeeded(shown) && shown["last_run"] != built["last_run"]
    });
    assert_eq!(metrics.value(stale), None);
}

#[test]
fn max_runs_queues_runs_in_order() {
    let deployer = Deployer::new();
    deployer.deploy("single", "max_runs: 1\nsteps: {ask: {type: approval}}", &[]);
    let runs = ["first", "second", "third"];
    for run in runs {
        assert_success(deployer.dagmar(&format!("run single --detach --run-id {run}")));
    }

    for (index, run) in runs.into_iter().enumerate() {
        let shown = deployer.json("pipeline show single");
        assert_eq!(shown["active_runs"], json!([run]));
        assert_eq!(shown["queued_count"], runs.len() - 1 - index);
        deployer.approve(run);
        assert_success(deployer.dagmar(&format!("wait {run}")));
    }
}

#[test]
fn a_child_gets_the_partition_and_the_arguments_of_its_parent() {
    let deployer = Deployer::new();
    let child = "parameters: {target: dev}\n\
                 steps: {a: {command: 'echo $day $target >> DIR/log; test $day != 2026-01-03'}}";
    let parent = "steps: {load: {type: run, pipeline: child, with: {target: prod}}}";
    deployer.deploy("child", &format!("{DAILY}{child}"), &[]);
    deployer.deploy("parent", &format!("{DAILY}{parent}"), &[]);

    assert_success(deployer.dagmar("run parent -p day=2026-01-02"));
    assert_eq!(deployer.take_log(), ["2026-01-02 prod"]);
    assert_eq!(
        deployer.json("show child-2026-01-02")["deployment"]["parent_run"],
        "parent-2026-01-02"
    );
    assert_exit(
        deployer.dagmar("run parent -p day=2026-01-03"),
        1,
        &["run child-2026-01-03 failed"],
    );

    let cycle = format!("{DAILY}steps: {{up: {{type: run, pipeline: parent}}}}");
    assert_exit(deployer.try_deploy("child", &cycle, &[]), 2, &["cycle"]);
}

#[test]
fn a_child_does_not_take_its_first_day_for_the_month_of_its_parent() {
    let deployer = Deployer::new();
    let child = "steps: {a: {command: 'echo $day >> DIR/log'}}";
    let parent = "partition: {month: {every: month, from: 2026-01-01}}
steps:
  chosen: {type: run, pipeline: child, with: {day: 2026-01-15}}
  inherited: {type: run, pipeline: child, needs: [chosen]}";
    deployer.deploy("child", &format!("{DAILY}{child}"), &[]);
    deployer.deploy("parent", parent, &[]);

    let refused = deployer.dagmar("run parent -p month=2026-01");
    assert_exit(refused, 1, &["one day, not one month"]);
    assert_eq!(deployer.take_log(), ["2026-01-15"]);
}
