//! Which runs count as builds, and what a build may take over from an earlier one.

use serde_json::Value as Json;

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::deployer::{DAILY, Deployer};

const DAY: &str = "2026-01-02";

fn state(deployer: &Deployer, name: &str) -> Json {
    let shown = deployer.json(&format!("pipeline show {name} --partitions {DAY}"));
    shown["partitions"][0]["state"].clone()
}

/// Deploys `load`, and `report` with these steps after it. Only the test starts `report`.
fn load_and_report(steps: &str) -> Deployer {
    let deployer = Deployer::new();
    let load = "parameters: {target: prod}\nsteps: {work: {command: 'echo $target'}}";
    deployer.deploy("load", &format!("{DAILY}{load}"), &[]);
    let report = format!("{DAILY}on: {{success: [load]}}\nsteps: {steps}");
    deployer.deploy("report", &report, &[]);
    assert_success(deployer.dagmar("pipeline pause report"));
    deployer
}

#[track_caller]
fn build(deployer: &Deployer, name: &str) {
    assert_success(deployer.dagmar(&format!("run {name} -p day={DAY}")));
}

#[test]
fn only_a_run_with_the_deployed_parameters_counts() {
    let deployer = load_and_report("{work: {command: 'true'}}");
    let dev = deployer.dagmar(&format!("run load -p day={DAY} -p target=dev"));
    assert_exit(dev, 0, &["does not count"]);
    let retried = deployer.dagmar(&format!("retry load-{DAY} --latest --step work"));
    assert_exit(retried, 0, &["does not count"]);
    let shown = deployer.dagmar(&format!("show load-{DAY}")).out;
    assert!(shown.contains("does not count: its parameters"), "{shown}");
    assert_eq!(state(&deployer, "load"), "missing");

    assert_success(deployer.dagmar(&format!("run load -p day={DAY} -p target=prod")));
    assert_eq!(state(&deployer, "load"), "succeeded");

    // Older code still counts, as long as its parameters are the deployed ones.
    build(&deployer, "report");
    let load = "parameters: {target: prod}\nsteps: {work: {command: 'echo new $target'}}";
    deployer.deploy("load", &format!("{DAILY}{load}"), &[]);
    assert_success(deployer.dagmar(&format!("retry load-{DAY}-2 --step work")));
    assert_eq!(state(&deployer, "report"), "stale");
}

#[test]
fn a_retry_keeps_steps_only_while_the_inputs_are_the_same() {
    let deployer = load_and_report(
        "{read: {command: 'echo read >> DIR/log'},
          write: {needs: [read], command: 'echo write >> DIR/log; test -e DIR/fixed'}}",
    );
    let retry = format!("retry report-{DAY}");
    build(&deployer, "load");
    assert_exit(deployer.dagmar(&format!("run report -p day={DAY}")), 1, &[]);
    assert_exit(deployer.dagmar(&retry), 1, &[]);
    assert_eq!(deployer.take_log(), ["read", "write", "write"]);

    build(&deployer, "load");
    deployer.cluster.project.write("fixed", "");
    let plan = deployer.dagmar(&format!("{retry} --dry-run")).out;
    assert!(plan.contains("upstream data changed"), "{plan}");
    assert_success(deployer.dagmar(&retry));
    assert_eq!(deployer.take_log(), ["read", "write"]);
    assert_eq!(state(&deployer, "report"), "succeeded");
}

#[test]
fn new_inputs_do_not_repeat_a_non_idempotent_step_unasked() {
    let deployer = load_and_report("{send: {command: 'true', idempotent: false}}");
    for name in ["load", "report", "load"] {
        build(&deployer, name);
    }
    let refused = deployer.dagmar(&format!("retry report-{DAY}"));
    assert!(refused.err.contains("must not run twice"), "{refused:?}");
    assert_eq!(state(&deployer, "report"), "stale");
    assert_success(deployer.dagmar(&format!("retry report-{DAY} --step send")));
    assert_eq!(state(&deployer, "report"), "succeeded");
}

#[test]
fn the_cache_restores_no_result_that_was_made_from_other_inputs() {
    let deployer = load_and_report("{work: {command: 'echo $$', cache: true}}");
    let is_cached = |run: &str| {
        let shown = deployer.dagmar(&format!("show report-{DAY}-{run}"));
        shown.out.contains("cached")
    };
    for name in ["load", "report", "report", "load", "report"] {
        build(&deployer, name);
    }
    assert!(is_cached("2"));
    assert!(!is_cached("3"));
}

#[test]
fn a_repair_repeats_a_cached_query() {
    let deployer = Deployer::new();
    let steps = "steps:
      query: {command: 'echo query >> DIR/log', cache: {ttl: 1d, ignore: [DIR/log]}}
      pure: {command: 'echo pure >> DIR/log', cache: {ignore: [DIR/log]}}";
    deployer.deploy("load", &format!("{DAILY}{steps}"), &[]);
    build(&deployer, "load");
    deployer.take_log();

    build(&deployer, "load");
    assert_eq!(deployer.take_log(), ["query"]);
}

#[test]
fn a_backfill_of_one_step_uses_the_deployed_parameters() {
    let deployer = Deployer::new();
    let load =
        "parameters: {target: {type: text}}\nsteps: {work: {command: 'echo $target >> DIR/log'}}";
    let load = format!("{DAILY}{load}");
    assert_exit(
        deployer.try_deploy("load", &load, &[]),
        0,
        &["target has no value"],
    );
    assert_success(deployer.dagmar(&format!("run load -p day={DAY} -p target=old")));

    deployer.deploy("load", &load, &["-p", "target=new"]);
    assert_success(deployer.dagmar(&format!("backfill load {DAY} --step work --wait")));
    assert_eq!(deployer.take_log(), ["old", "new"]);
}
