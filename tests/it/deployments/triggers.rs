//! Success triggers, and the queue of `max_runs`.

use serde_json::{Value as Json, json};

use super::{DAILY, Deployer, of_partitions};
use crate::support::assertions::{assert_exit, assert_success};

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
    let it = Deployer::new();
    let both = "on: {success: [a, b]}\nsteps: {a: {command: 'echo both >> DIR/log'}}";
    assert_ne!(it.deploy("both", both, &[])["warnings"], json!([]));

    it.deploy("a", NO_OP, &[]);
    it.deploy("b", NO_OP, &[]);
    assert_success(it.dagmar("run a"));

    let waiting = it.json("pipeline show both");
    assert_has_no_runs(&waiting);
    assert_eq!(waiting["waiting_for"], json!(["b"]));
    assert_success(it.dagmar("run b"));

    it.wait_for("both", has_succeeded);
    assert_eq!(it.take_log(), ["both"]);

    let cycle = it.try_deploy("a", &format!("on: {{success: both}}\n{NO_OP}"), &[]);
    assert_exit(cycle, 2, &["cycle", "both"]);
    let unchanged = it.json("pipeline show a");
    assert_eq!(
        (&unchanged["version"], &unchanged["downstream"]),
        (&json!(1), &json!(["both"]))
    );
}

#[test]
fn with_partitions_the_conditions_hold_for_each_partition_once() {
    let it = Deployer::new();
    for name in ["a", "b"] {
        it.deploy(name, &format!("{DAILY}{NO_OP}"), &[]);
    }
    let both = "on: {success: [a, b]}\nsteps: {a: {command: 'echo $day >> DIR/log'}}";
    it.deploy("both", &format!("{DAILY}{both}"), &[]);
    assert_success(it.dagmar("run a -p day=2026-01-01"));
    assert_success(it.dagmar("run b -p day=2026-01-02"));

    let range = "both --partitions 2026-01-01..2026-01-03";
    let waiting = it.json(&format!("pipeline show {range}"));
    assert_eq!(
        of_partitions(&waiting, "state"),
        ["waiting", "waiting", "missing"]
    );
    assert_eq!(
        waiting["partitions"][0]["waiting_for"],
        json!(["success of b"])
    );

    // A pause holds the run back, and does not drop it.
    assert_success(it.dagmar("pipeline pause both"));
    assert_success(it.dagmar("run b -p day=2026-01-01"));
    let paused = it.json(&format!("pipeline show {range}"));
    assert_eq!(of_partitions(&paused, "state")[0], "queued");
    assert_success(it.dagmar("pipeline resume both"));
    it.wait_for(range, has_succeeded);

    assert_success(it.dagmar("run a -p day=2026-01-01"));
    assert_success(it.dagmar("run b -p day=2026-01-01"));
    let end = it.json(&format!("pipeline show {range}"));
    assert_eq!(
        of_partitions(&end, "state"),
        ["succeeded", "waiting", "missing"]
    );
    assert_eq!(it.take_log(), ["2026-01-01"]);
}

#[test]
fn max_runs_queues_runs_in_order() {
    let it = Deployer::new();
    it.deploy("single", "max_runs: 1\nsteps: {ask: {type: approval}}", &[]);
    let runs = ["first", "second", "third"];
    for run in runs {
        assert_success(it.dagmar(&format!("run single --detach --run-id {run}")));
    }

    for (index, run) in runs.into_iter().enumerate() {
        let shown = it.json("pipeline show single");
        assert_eq!(shown["active_runs"], json!([run]));
        assert_eq!(shown["queued_count"], runs.len() - 1 - index);
        it.approve(run);
        assert_success(it.dagmar(&format!("wait {run}")));
    }
}

#[test]
fn a_child_gets_the_partition_and_the_arguments_of_its_parent() {
    let it = Deployer::new();
    let child = "parameters: {target: dev}\n\
                 steps: {a: {command: 'echo $day $target >> DIR/log; test $day != 2026-01-03'}}";
    let parent = "steps: {load: {type: run, pipeline: child, with: {target: prod}}}";
    it.deploy("child", &format!("{DAILY}{child}"), &[]);
    it.deploy("parent", &format!("{DAILY}{parent}"), &[]);

    assert_success(it.dagmar("run parent -p day=2026-01-02"));
    assert_eq!(it.take_log(), ["2026-01-02 prod"]);
    assert_eq!(
        it.json("show child-2026-01-02")["deployment"]["parent_run"],
        "parent-2026-01-02"
    );
    assert_exit(
        it.dagmar("run parent -p day=2026-01-03"),
        1,
        &["run child-2026-01-03 failed"],
    );

    let cycle = format!("{DAILY}steps: {{up: {{type: run, pipeline: parent}}}}");
    assert_exit(it.try_deploy("child", &cycle, &[]), 2, &["cycle"]);
}
