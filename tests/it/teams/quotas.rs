//! Managing namespaces, and their quotas.

use serde_json::{Value as Json, json};

use super::{add_member, as_member};
use crate::support::assertions::{assert_exit, assert_success};
use crate::support::cluster::{Cluster, ClusterSettings};
use crate::support::project::{TestProject, wait_until};
use crate::support::workers::{wait_for_status, without_workers};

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
    assert!(
        dagmar("why two")
            .out
            .contains("has reached its quota of 1 run\n  one is active")
    );

    let listed: Json = serde_json::from_str(&dagmar("namespace ls -o json").out).unwrap();
    assert_eq!(
        listed[0]["quota"],
        json!({"cpus": 0.5, "gpus": null, "memory": null, "runs": 1})
    );
    assert_eq!(
        [&listed[0]["usage"]["runs"], &listed[0]["queued_runs"]],
        [1, 1]
    );
    assert_success(dagmar("namespace set default --cpus unlimited"));
    assert_success(dagmar("wait one two"));
}

#[test]
fn a_runaway_run_fails_at_the_state_limit_and_the_cluster_continues() {
    let mut steps = "{s: {type: stub}}".to_owned();
    for level in 0..4 {
        steps = format!(
            "{{m: {{type: map, iterate_on: xs, iterate_as: x{level}, branch: {{steps: {steps}}}}}}}"
        );
    }

    let runaway = format!(
        "parameters: {{xs: {:?}}}\nsteps: {steps}",
        Vec::from_iter(0..1_000)
    );
    let project = TestProject::with(PIPELINE);
    project.write("runaway.yaml", &runaway);
    let variables = vec![("DAGMAR_STATE_LIMIT".to_owned(), "1MB".to_owned())];
    let settings = ClusterSettings {
        variables,
        ..ClusterSettings::default()
    };
    let cluster = Cluster::with_settings(project, settings);
    let dagmar = |line: &str| cluster.dagmar(&Vec::from_iter(line.split(' ')));

    assert_success(dagmar("namespace create ml"));
    let failed = dagmar("run runaway.yaml --namespace ml");
    assert_exit(failed, 1, &["exceeded the state limit of 1.0 MB"]);
    assert_success(dagmar("run"));

    let tasks = (0..1_000).map(|number| format!("  s{number}: {{command: 'echo {number}'}}\n"));
    cluster.project.write(
        "large.yaml",
        &format!("steps:\n{}", String::from_iter(tasks)),
    );
    assert_exit(
        dagmar("run large.yaml"),
        2,
        &["too large for the state limit", "--state-limit"],
    );
}

#[test]
fn a_local_run_refuses_a_namespace() {
    let project = TestProject::with(PIPELINE);
    assert_exit(
        project.dagmar(&["run", "--namespace", "ml"]),
        2,
        &["needs a cluster"],
    );
    assert_success(project.dagmar(&["run", "--namespace", "default"]));
}

#[test]
fn a_member_sees_neither_the_workers_nor_the_queue_of_another_namespace() {
    let cluster = Cluster::with("steps: {fit: {command: 'true', resources: {rigs: 1}}}");
    let admin = |line: &str| cluster.dagmar(&Vec::from_iter(line.split(' ')));
    let _workers = ["ml", "canary"].map(|name| {
        assert_success(admin(&format!("namespace create {name}")));
        assert_success(admin(&format!(
            "run --run-id r --detach --namespace {name}"
        )));
        let host = format!("{name}-host");
        let worker = cluster.spawn_worker(&["--data", &host, "--name", &host, "--namespace", name]);
        wait_until("it has joined", || {
            admin("worker ls").out.contains(&host).then_some(())
        });
        worker
    });
    assert!(admin("top --once").out.contains("in namespace canary"));
    assert!(
        admin("show other --namespace ml")
            .err
            .contains("dagmar --namespace ml ls")
    );

    add_member(&cluster, "anna", "admin", "ml");
    for (line, own) in [
        ("namespace ls", "ml"),
        ("worker ls -o json", "ml-host"),
        ("top --once", "in namespace ml"),
        ("why r", "ml-host"),
    ] {
        let output = as_member(&cluster, "anna", line);
        assert!(
            output.out.contains(own) && !output.out.contains("canary"),
            "{line}: {output:?}"
        );
    }

    assert!(
        as_member(&cluster, "anna", "namespace set ml --weight 9")
            .err
            .contains("E0401")
    );
}

#[test]
fn only_its_namespace_and_admins_see_why_a_worker_is_excluded() {
    let cluster = without_workers("steps: {fit: {command: 'echo canary; exit 1'}}");
    let admin = |line: &str| cluster.dagmar(&Vec::from_iter(line.split(' ')));
    assert_success(admin("namespace create ml"));
    let _workers = ["one", "two"].map(|name| {
        let worker = cluster.spawn_worker(&["--data", name, "--name", name, "--mix-namespaces"]);
        wait_for_status(&cluster, name, "ready");
        worker
    });
    for _ in 0..3 {
        assert_exit(admin("run"), 1, &[]);
    }
    add_member(&cluster, "anna", "admin", "ml");
    add_member(&cluster, "ben", "viewer", "default");

    assert!(admin("worker ls").out.contains("canary"));
    assert!(
        as_member(&cluster, "ben", "worker ls")
            .out
            .contains("canary")
    );
    let other = as_member(&cluster, "anna", "worker ls").out;
    assert!(
        other.contains("one") && !other.contains("excluded"),
        "{other}"
    );
}
