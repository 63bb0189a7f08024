//! One namespace is full of canaries, and members of another look for them with every method.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use dagmar_api::client::connection::{self, AddressList, Credentials};
use dagmar_proto::rules::METHODS;
use dagmar_proto::v1;
use dagmar_proto::v1::blob_service_client::BlobServiceClient;
use dagmar_types::namespace::Namespace;

use crate::cluster::stalled_clients::GrpcClient;
use crate::support::assertions::assert_success;
use crate::support::cluster::Cluster;
use crate::support::project::wait_until;

const PIPELINE: &str = "
name: canary-pipeline
parameters: {word: canary-value}
steps:
  canary-writes: {command: echo $word | tee canary.txt, catalog: {put: [canary.txt]}}
  canary-runs: {needs: [canary-writes], command: echo started; sleep 600, pool: canary-pool}
  canary-waits: {command: 'true', resources: {cpus: 999}}
  canary-asks: {type: approval}
";

/// Requests that fit most methods. None contains a canary, which an error might repeat.
const REQUESTS: [&str; 4] = [
    "{}",
    r#"{"runId": "r"}"#,
    r#"{"reference": "@latest"}"#,
    r#"{"runIds": ["r"]}"#,
];

#[track_caller]
fn succeed(cluster: &Cluster, line: &str) -> String {
    let output = cluster.dagmar(&Vec::from_iter(line.split(' ')));
    assert_eq!(output.code, Some(0), "{line}: {output:?}");
    output.out.trim().to_owned()
}

/// Run `r` of `canary-team` is live on a worker whose token is for all namespaces.
fn cluster_with_canaries() -> Cluster {
    let cluster = Cluster::with(PIPELINE);
    succeed(&cluster, "namespace create canary-team");
    succeed(&cluster, "namespace create etl");
    cluster.project.write(
        "join",
        &succeed(&cluster, "token create worker --name canary-fleet -q"),
    );
    let worker = "--data w2 --name canary-worker --namespace canary-team --token-file join";
    cluster.spawn_worker(&Vec::from_iter(worker.split(' ')));
    let in_team = |line| succeed(&cluster, &format!("{line} --namespace canary-team"));
    in_team("token create viewer --for canary-member");
    in_team("pool set canary-pool 1");
    in_team("deploy pipeline.yaml");
    in_team("run pipeline.yaml --run-id r --tag canary-tag --detach");
    wait_until("a step runs", || {
        in_team("logs r").contains("started").then_some(())
    });
    cluster
}

fn call(cluster: &Cluster, token: &str, namespace: &str, path: &str, body: &str) -> String {
    let mut stream = TcpStream::connect(&cluster.address).unwrap();
    let request = format!(
        "POST {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\
         authorization: Bearer {token}\r\ndagmar-namespace: {namespace}\r\n\
         content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

#[test]
fn no_method_shows_or_changes_another_namespace() {
    let cluster = cluster_with_canaries();
    let token = succeed(&cluster, "token create admin --for eve --namespace etl -q");
    for (rule, body) in METHODS
        .iter()
        // This call has no content, and stays open until its client ends it.
        .filter(|rule| !rule.path.ends_with("/HoldPins"))
        .flat_map(|rule| REQUESTS.map(|body| (rule, body)))
    {
        let at_home = call(&cluster, &token, "etl", rule.path, body);
        assert!(
            !at_home.contains("canary"),
            "{} {body}: {at_home}",
            rule.path
        );
        let abroad = call(&cluster, &token, "canary-team", rule.path, body);
        assert!(
            !abroad.replace("canary-team", "").contains("canary"),
            "{}: {abroad}",
            rule.path
        );
    }

    // The same calls do find the canaries with a role.
    succeed(&cluster, "member set eve viewer --namespace canary-team");
    let path = "/dagmar.v1.RunService/GetProgress";
    let progress = call(&cluster, &token, "canary-team", path, REQUESTS[1]);
    assert!(
        progress.contains("canary-tag") && progress.contains("RUNNING"),
        "{progress}"
    );
}

#[test]
fn a_worker_reaches_a_namespace_only_while_it_has_a_lease_there() {
    let cluster = cluster_with_canaries();
    let grpc = GrpcClient::new(&cluster.address);
    let credentials = Credentials::Certificate(cluster.project.path("w2/certificate.pem"));
    let addresses = AddressList::parse(&cluster.address).unwrap();
    let connection = grpc
        .block_on(connection::connect(&addresses, &credentials))
        .unwrap();
    let reaches = |namespace| {
        let connection = connection
            .clone()
            .in_namespace(&Namespace::parse(namespace).unwrap());
        let mut blobs = BlobServiceClient::new(connection);
        grpc.block_on(blobs.get_cache_salt(v1::GetCacheSaltRequest {}))
            .is_ok()
    };

    assert_eq!(
        ["canary-team", "etl", "default"].map(reaches),
        [true, false, false]
    );
    assert_success(cluster.dagmar(&["cancel", "r", "--namespace", "canary-team"]));

    wait_until("its access ends", || {
        (!reaches("canary-team")).then_some(())
    });
}
