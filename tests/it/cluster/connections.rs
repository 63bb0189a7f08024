//! How many connections a worker holds, and what a coordinator does at its limits.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use dagmar_api::client::connection::{
    self, AddressList, Credentials, LocalToken, WorkerConnections,
};
use dagmar_proto::convert::from_status;
use dagmar_proto::v1;
use dagmar_proto::v1::cluster_service_client::ClusterServiceClient;

use crate::support::cluster::{Cluster, join};
use crate::support::dev_cluster::DevCluster;
use crate::support::monitoring::{Endpoint, monitored_worker};
use crate::support::project::{RunningCommand, wait_until};
use crate::support::workers::without_workers;

const PIPELINE: &str = "steps: {a: {command: echo said | tee out, catalog: {put: [out]}}}";
const WORKERS: &str = r#"dagmar_connections{kind="worker"}"#;
const TRANSFERS: &str = r#"dagmar_connections{kind="transfer"}"#;
const HEALTH: &str = r#"dagmar_healthy{daemon="coordinator",check="connections"}"#;

#[test]
fn a_worker_keeps_one_connection_to_each_coordinator() {
    let cluster = DevCluster::with(PIPELINE);
    let [first, second, third] = ["coordinator-1", "coordinator-2", "coordinator-3"]
        .map(|name| Endpoint::of_member(&cluster, name));
    let run = || {
        let output = cluster.dagmar(&["run", "--logs"], &second.address);
        assert_eq!(output.code, Some(0), "{output:?}");
        assert!(output.out.contains("said"), "{output:?}");
    };

    run();
    for coordinator in [&first, &second, &third] {
        coordinator.wait_for(WORKERS, 1.0);
        coordinator.wait_for(TRANSFERS, 0.0);
    }

    cluster.dev(&["kill", "coordinator-1"]);
    run();
    for coordinator in [&second, &third] {
        coordinator.wait_for(WORKERS, 1.0);
    }
}

/// A coordinator that has room for 72 workers and 16 clients.
fn cluster_with_few_descriptors() -> Cluster {
    let mut cluster = without_workers(PIPELINE);
    Cluster::kill(&mut cluster.coordinator);
    let script = r#"ulimit -n 256 && exec "$0" coordinator --data c --listen "$1" 2>c.log"#;
    let program = env!("CARGO_BIN_EXE_test-dagmar");
    let mut command = Command::new("sh");
    command.args(["-c", script, program, &cluster.address]);
    command.current_dir(cluster.project.path(""));
    cluster.coordinator = Some(RunningCommand::start(command));
    wait_until("the coordinator serves", || {
        (cluster.dagmar(&["ls"]).code == Some(0)).then_some(())
    });
    cluster
}

#[test]
fn a_full_coordinator_says_why_and_still_serves_probes_and_admins() {
    let cluster = cluster_with_few_descriptors();
    let coordinator = Endpoint::of(&cluster);
    let addresses = AddressList::parse(&cluster.address).unwrap();
    let local = Credentials::Token(LocalToken::new(coordinator.token.trim()).unwrap());
    let viewer = Credentials::Certificate(join(&cluster, "viewer"));
    let submitter = Credentials::Certificate(join(&cluster, "submitter"));
    let runtime = dagmar_api::client::runtime().unwrap();

    let mut workers = Vec::new();
    for _ in 0..72 {
        let worker = WorkerConnections::new(addresses.clone(), local.clone());
        runtime.block_on(worker.find_leader()).unwrap();
        workers.push(worker);
    }
    let connect = |credentials: &Credentials| {
        let connection = runtime.block_on(connection::connect(&addresses, credentials));
        let mut service = ClusterServiceClient::new(connection.unwrap());
        match runtime.block_on(service.list_members(v1::ListMembersRequest {})) {
            Ok(_) => Ok(service),
            Err(status) => Err(from_status(&status).report()),
        }
    };
    let mut clients = vec![connect(&local).unwrap()];
    for _ in 0..15 {
        clients.push(connect(&viewer).unwrap());
    }
    clients.push(connect(&submitter).expect("one user cannot lock out another"));
    let refusal = loop {
        match connect(&submitter) {
            Ok(client) => clients.push(client),
            Err(refusal) => break refusal,
        }
    };
    assert!(
        refusal.contains("limit of 16 client connections"),
        "{refusal}"
    );

    let _refused_worker = monitored_worker(&cluster, "w", &[]);
    wait_until("the worker logs the reason", || {
        let log = cluster.project.read("w.log");
        log.find("limit of 72 worker connections")
    });
    coordinator.wait_for(HEALTH, 0.0);
    assert_eq!(coordinator.get("/livez").0, 200);
    assert_eq!(cluster.dagmar(&["ls"]).code, Some(0));

    // The refused worker takes the only free place, and can still transfer its files.
    workers.pop();
    let output = cluster.dagmar(&["run"]);
    assert_eq!(output.code, Some(0), "{output:?}");

    workers.clear();
    clients.clear();
    coordinator.wait_for(HEALTH, 1.0);
}

#[test]
fn a_coordinator_with_few_descriptors_serves_a_burst_of_new_connections() {
    let cluster = cluster_with_few_descriptors();
    let burst = [(); 40].map(|()| TcpStream::connect(&cluster.address).unwrap());
    // Connections are accepted in order, so after this answer all of them are counted.
    assert_eq!(Endpoint::of(&cluster).get("/livez").0, 200);

    for mut stream in burst {
        let request = b"GET /livez HTTP/1.0\r\nhost: localhost\r\n\r\n";
        stream.write_all(request).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.contains("200 OK"), "{response}");
    }
}
