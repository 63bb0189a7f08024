//! `token revoke` affects exactly the intended member, including all of its streams.

use tonic::Code;

use super::members::assert_refused;
use crate::cluster::stalled_clients::{GrpcClient, address_of, create_viewer_token, with_token};
use crate::support::assertions::assert_success;
use crate::support::cluster::{Cluster, IDLE_PIPELINE};
use crate::support::dev_cluster::DevCluster;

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
    let owner = dagmar_daemon::user::name();
    for name in [
        owner,
        "coordinator",
        "Coordinator",
        "authority",
        &"c0ffee00".repeat(4),
    ] {
        assert_refused(
            cluster.dagmar(&["token", "create", "viewer", "--name", name]),
            "reserved",
        );
    }
}

#[test]
fn revocation_ends_exactly_the_streams_of_its_token_on_a_shared_connection() {
    let cluster = DevCluster::with(IDLE_PIPELINE);
    let [leader, follower] = ["leader", "follower"].map(|role| address_of(&cluster, role));
    let dagmar = |line: &[&str]| cluster.dagmar(line, &leader);
    assert_success(dagmar(&["run", "--detach", "--run-id", "r"]));

    let [anna, eve] = ["anna", "eve"].map(|name| create_viewer_token(dagmar, name));
    let clients = [&leader, &follower].map(|address| GrpcClient::new(address));
    let mut unaffected = Vec::new();
    let mut revoked = Vec::new();
    for grpc in &clients {
        for order in [[&anna, &eve], [&eve, &anna]] {
            let channel = grpc.connect();
            for token in order {
                let streams = if *token == eve {
                    &mut revoked
                } else {
                    &mut unaffected
                };
                streams.push((grpc, grpc.watch(with_token(&channel, token))));
            }
        }
    }

    let id = eve.split('.').nth(2).expect("a token contains its id");
    assert_success(dagmar(&["token", "revoke", id]));
    for (grpc, stream) in revoked {
        let status = grpc.drain(stream).expect_err("the stream is ended");
        assert_eq!(status.code(), Code::PermissionDenied, "{status:?}");
    }

    assert_success(dagmar(&["approve", "r/ask"]));
    for (grpc, stream) in unaffected {
        grpc.drain(stream)
            .expect("the stream has lasted until the end of the run");
    }
}
