//! Namespaces on a development cluster, whose worker has no task user.

use std::io::read_to_string;

use crate::cluster::stalled_clients::{address_of, post};
use crate::support::assertions::{assert_success, stdout_of};
use crate::support::dev_cluster::DevCluster;
use crate::support::project::{TestProject, wait_until};

#[test]
fn a_development_cluster_runs_the_steps_of_every_namespace() {
    let cluster = DevCluster::with("steps: {a: {command: 'mkdir $XDG_CACHE_HOME/once'}}");
    let (address, _) = cluster.coordinator("coordinator-1");
    assert_success(cluster.dagmar(&["namespace", "create", "ml"], &address));
    for namespace in ["ml", "default"] {
        assert_success(cluster.dagmar(&["run", "--namespace", namespace], &address));
    }
}

#[test]
fn a_development_cluster_offers_secrets_also_after_a_restart_of_its_worker() {
    let pipeline = "steps: {a: {command: 'test $API_TOKEN = canary', secrets: [API_TOKEN]}}";
    let cluster = DevCluster {
        project: TestProject::with(pipeline),
    };
    for start in [
        &["--secret", "API_TOKEN", "--detach"][..],
        &["start", "worker-1"],
    ] {
        let arguments = [&["dev"], start, &["--data", "d"]].concat();
        let refused = cluster.project.dagmar(&arguments);
        assert!(refused.err.contains("API_TOKEN is not set"), "{refused:?}");

        let mut command = cluster.project.command(&arguments);
        stdout_of(&command.env("API_TOKEN", "canary").output().unwrap());
        let (address, _) = cluster.coordinator("coordinator-1");
        assert_success(cluster.dagmar(&["run"], &address));
        cluster.dev(&["kill", "worker-1"]);
    }
    assert!(!cluster.project.read("d/cluster.json").contains("canary"));
}

#[test]
fn roles_and_revocations_apply_on_a_follower_and_after_a_restore() {
    let cluster = DevCluster::with("steps: {a: {type: approval}}");
    let (first, _) = cluster.coordinator("coordinator-1");
    cluster.wait_for_voters(&first);
    let follower = address_of(&cluster, "follower");
    let succeed = |line: &str| {
        let output = cluster.dagmar(&Vec::from_iter(line.split(' ')), &follower);
        assert_eq!(output.code, Some(0), "{line}: {output:?}");
        output.out.trim().to_owned()
    };

    succeed("namespace create ml");
    succeed("run --run-id canary --detach");
    let tokens = ["anna", "mia --namespace ml", "revoked"]
        .map(|member| succeed(&format!("token create viewer -q --for {member}")));
    succeed("token revoke revoked");
    let who_sees_the_run = |address: &str| {
        let list = |token: &str| read_to_string(post(address, token, "RunService/ListRuns", "{}"));
        tokens
            .each_ref()
            .map(|token| list(token).unwrap().contains("canary"))
    };
    assert_eq!(who_sees_the_run(&follower), [true, false, false]);

    succeed("cluster backup file");
    for name in ["coordinator-1", "coordinator-2", "coordinator-3"].iter() {
        cluster.destroy(name);
    }
    let restore = [
        "coordinator",
        "restore",
        "--take-over",
        "file",
        "--data",
        "d/coordinator-1",
    ];
    assert_success(cluster.project.dagmar(&restore));

    cluster.dev(&["start", "coordinator-1"]);
    wait_until("it serves", || {
        cluster.dagmar(&["ls"], &first).out.find("canary")
    });
    assert_eq!(who_sees_the_run(&first), [true, false, false]);
}
