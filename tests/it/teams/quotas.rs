//! Managing namespaces, and their quotas.

use serde_json::{Value as Json, json};

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::cluster::Cluster;
use crate::support::project::TestProject;

const PIPELINE: &str = "steps: {fit: {command: 'true'}}";

#[test]
fn a_quota_holds_steps_and_runs_until_it_is_raised() {
    let cluster = Cluster::with(PIPELINE);
    let dagmar = |line: &str| cluster.dagmar(&Vec::from_iter(line.split(' ')));
    assert_success(dagmar("run"));
    assert_success(dagmar("namespace set default --cpus 0.5 --runs 1"));
    let too_large = "needs 1 CPU, but namespace default has a quota of 0.5 CPUs";
    assert_exit(dagmar("run --run-id one --detach"), 0, &[too_large]);
    assert_success(dagmar("run --run-id two --detach"));
    assert!(dagmar("why one").out.contains(too_large));
    assert!(dagmar("why two").out.contains("has reached its quota of 1 run\n  one is active"));

    let listed: Json = serde_json::from_str(&dagmar("namespace ls -o json").out).unwrap();
    assert_eq!(listed[0]["quota"], json!({"cpus": 0.5, "gpus": null, "memory": null, "runs": 1}));
    assert_eq!([&listed[0]["usage"]["runs"], &listed[0]["queued_runs"]], [1, 1]);
    assert_success(dagmar("namespace set default --cpus unlimited"));
    assert_success(dagmar("wait one two"));
}

#[test]
fn a_local_run_refuses_a_namespace() {
    let project = TestProject::with(PIPELINE);
    assert_exit(project.dagmar(&["run", "--namespace", "ml"]), 2, &["needs a cluster"]);
    assert_success(project.dagmar(&["run", "--namespace", "default"]));
}
