//! `token revoke` affects exactly the intended member, including all of its streams.

use dagmar_proto::v1;
use dagmar_proto::v1::run_service_client::RunServiceClient;
use serde_json::Value as Json;
use tonic::Code;

use crate::cluster::stalled_clients::{Grpc, address_of, viewer, with_token};
use crate::support::assertions::succeeds;
use crate::support::cluster::Cluster;
use crate::support::cluster::IDLE;
use crate::support::dev_cluster::DevCluster;
use crate::support::project::{CommandOutput, RunningCommand, until};

#[track_caller]
fn refused(said: CommandOutput, reason: &str) {
    assert!(said.code != Some(0) && said.err.contains(reason), "{said:?}");
}

#[test]
fn coordinators_cannot_be_revoked() {
    let three = DevCluster::with("steps: {a: {command: echo}}");
    let follower = address_of(&three, "follower");
    let revoked = three.dagmar(&["token", "revoke", "coordinator"], &follower);
    refused(revoked, "coordinators cannot be revoked");
    succeeds(three.dagmar(&["run"], &follower));
}

#[test]
fn the_names_of_coordinators_and_workers_are_reserved() {
    let cluster = Cluster::with(IDLE);
    cluster.project.write("join", &cluster.dagmar(&["token", "create", "viewer", "--quiet"]).out);
    let join = |name: &str| {
        let add = ["context", "add", "c", &cluster.address, "--token-file", "join", "--as", name];
        let mut command = cluster.project.command(&add);
        command.env("XDG_CONFIG_HOME", cluster.project.path("home"));
        RunningCommand::start(command).end()
    };
    for name in ["coordinator", "Coordinator", "authority", &"c0ffee00".repeat(4)] {
        refused(join(name), "reserved");
        refused(cluster.dagmar(&["token", "create", "viewer", "--for", name]), "reserved");
    }
    // The refusals have not used the token up.
    succeeds(join("anna"));
}

#[test]
fn a_name_that_a_worker_shares_with_a_program_is_not_guessed() {
    let cluster = Cluster::with(IDLE);
    let _worker = cluster.worker(&["--data", "other", "--name", "ci"]);
    let id = until("the worker has joined", || {
        let listed = cluster.dagmar(&["worker", "ls", "-o", "json"]).out;
        let workers: Vec<Json> = serde_json::from_str(&listed).ok()?;
        Some(workers.iter().find(|it| it["name"] == "ci")?["id"].as_str()?.to_owned())
    });
    let (grpc, token) = (Grpc::at(&cluster.address), viewer(|line| cluster.dagmar(line), "ci"));
    let mut runs = RunServiceClient::new(with_token(&grpc.connect(), &token));
    for name in ["ci", &id[..4]] {
        refused(cluster.dagmar(&["token", "revoke", name]), "may also be a person or a program");
    }
    succeeds(cluster.dagmar(&["token", "revoke", "--worker", "ci"]));
    grpc.wait(runs.list_runs(v1::ListRunsRequest::default())).expect("the program was not meant");
    succeeds(cluster.dagmar(&["token", "revoke", "--client", "ci"]));
    grpc.wait(runs.list_runs(v1::ListRunsRequest::default())).expect_err("now it was");
}

#[test]
fn revocation_ends_exactly_the_streams_of_its_token_on_a_shared_connection() {
    let three = DevCluster::with(IDLE);
    let [leader, follower] = ["leader", "follower"].map(|role| address_of(&three, role));
    let dagmar = |line: &[&str]| three.dagmar(line, &leader);
    succeeds(dagmar(&["run", "--detach", "--run-id", "r"]));
    let [anna, eve] = ["anna", "eve"].map(|name| viewer(dagmar, name));
    let clients = [&leader, &follower].map(|address| Grpc::at(address));
    let (mut staying, mut ending) = (Vec::new(), Vec::new());
    for grpc in &clients {
        for order in [[&anna, &eve], [&eve, &anna]] {
            let channel = grpc.connect();
            for token in order {
                let streams = if *token == eve { &mut ending } else { &mut staying };
                streams.push((grpc, grpc.watch(with_token(&channel, token))));
            }
        }
    }
    succeeds(dagmar(&["token", "revoke", "eve"]));
    for (grpc, stream) in ending {
        let status = grpc.drain(stream).expect_err("the stream is ended");
        assert_eq!(status.code(), Code::PermissionDenied, "{status:?}");
    }
    succeeds(dagmar(&["approve", "r/ask"]));
    for (grpc, stream) in staying {
        grpc.drain(stream).expect("the stream has lasted until the end of the run");
    }
}
