//! `token revoke` affects exactly the intended member, including all of its streams.

use dagmar_proto::v1;
use dagmar_proto::v1::run_service_client::RunServiceClient;
use serde_json::Value as Json;
use tonic::Code;

use crate::cluster::stalled_clients::{GrpcClient, address_of, create_viewer_token, with_token};
use crate::support::assertions::assert_success;
use crate::support::cluster::{Cluster, IDLE_PIPELINE};
use crate::support::dev_cluster::DevCluster;
use crate::support::project::{CommandOutput, RunningCommand, wait_until};

#[track_caller]
fn assert_refused(output: CommandOutput, reason: &str) {
    assert!(output.code != Some(0) && output.err.contains(reason), "{output:?}");
}

#[test]
fn coordinators_cannot_be_revoked() {
    let cluster = DevCluster::with("steps: {a: {command: echo}}");
    let follower = address_of(&cluster, "follower");
    let revoked = cluster.dagmar(&["token", "revoke", "coordinator"], &follower);
    assert_refused(revoked, "coordinators cannot be revoked");
    assert_success(cluster.dagmar(&["run"], &follower));
}

#[test]
fn the_names_of_coordinators_and_workers_are_reserved() {
    let cluster = Cluster::with(IDLE_PIPELINE);
    cluster.project.write("join", &cluster.dagmar(&["token", "create", "viewer", "--quiet"]).out);
    let join = |name: &str| {
        let add = ["context", "add", "c", &cluster.address, "--token-file", "join", "--as", name];
        let mut command = cluster.project.command(&add);
        command.env("XDG_CONFIG_HOME", cluster.project.path("home"));
        RunningCommand::start(command).wait()
    };
    for name in ["coordinator", "Coordinator", "authority", &"c0ffee00".repeat(4)] {
        assert_refused(join(name), "reserved");
        assert_refused(cluster.dagmar(&["token", "create", "viewer", "--for", name]), "reserved");
    }
    // The refusals have not used the token up.
    assert_success(join("anna"));
}

#[test]
fn a_name_shared_by_a_worker_and_a_client_is_ambiguous() {
    let cluster = Cluster::with(IDLE_PIPELINE);
    let _worker = cluster.spawn_worker(&["--data", "other", "--name", "ci"]);
    let id = wait_until("the worker has joined", || {
        let listed = cluster.dagmar(&["worker", "ls", "-o", "json"]).out;
        let workers: Vec<Json> = serde_json::from_str(&listed).ok()?;
        Some(workers.iter().find(|it| it["name"] == "ci")?["id"].as_str()?.to_owned())
    });
    let (grpc, token) =
        (GrpcClient::new(&cluster.address), create_viewer_token(|line| cluster.dagmar(line), "ci"));
    let mut runs = RunServiceClient::new(with_token(&grpc.connect(), &token));
    for name in ["ci", &id[..4]] {
        assert_refused(
            cluster.dagmar(&["token", "revoke", name]),
            "may also be a user or API client",
        );
    }
    assert_success(cluster.dagmar(&["token", "revoke", "--worker", "ci"]));
    grpc.block_on(runs.list_runs(v1::ListRunsRequest::default()))
        .expect("the program was not meant");
    assert_success(cluster.dagmar(&["token", "revoke", "--client", "ci"]));
    grpc.block_on(runs.list_runs(v1::ListRunsRequest::default())).expect_err("now it was");
}

#[test]
fn revocation_ends_exactly_the_streams_of_its_token_on_a_shared_connection() {
    let cluster = DevCluster::with(IDLE_PIPELINE);
    let [leader, follower] = ["leader", "follower"].map(|role| address_of(&cluster, role));
    let dagmar = |line: &[&str]| cluster.dagmar(line, &leader);
    assert_success(dagmar(&["run", "--detach", "--run-id", "r"]));
    let [anna, eve] = ["anna", "eve"].map(|name| create_viewer_token(dagmar, name));
    let clients = [&leader, &follower].map(|address| GrpcClient::new(address));
    let (mut unaffected, mut revoked) = (Vec::new(), Vec::new());
    for grpc in &clients {
        for order in [[&anna, &eve], [&eve, &anna]] {
            let channel = grpc.connect();
            for token in order {
                let streams = if *token == eve { &mut revoked } else { &mut unaffected };
                streams.push((grpc, grpc.watch(with_token(&channel, token))));
            }
        }
    }
    assert_success(dagmar(&["token", "revoke", "eve"]));
    for (grpc, stream) in revoked {
        let status = grpc.drain(stream).expect_err("the stream is ended");
        assert_eq!(status.code(), Code::PermissionDenied, "{status:?}");
    }
    assert_success(dagmar(&["approve", "r/ask"]));
    for (grpc, stream) in unaffected {
        grpc.drain(stream).expect("the stream has lasted until the end of the run");
    }
}
