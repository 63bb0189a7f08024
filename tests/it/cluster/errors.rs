//! Configuration errors and host faults in a cluster: each has a one-line message and a hint.

use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpListener;

use dagmar_api::client::connection::{self, AddressList, Credentials, LocalToken};
use dagmar_proto::convert::from_status;
use dagmar_proto::v1;
use dagmar_proto::v1::worker_service_client::WorkerServiceClient;
use dagmar_types::error::Code;
use rustix::process::Signal;

use crate::support::assertions::assert_fails_with;
use crate::support::cluster::Cluster;
use crate::support::project::{RunningCommand, TestProject, wait_until};

const ECHO: &str = "steps:\n  one: {command: 'echo said'}\n";

/// A server that responds to each connection with `response`, or stays silent if there is none.
fn fake_server(response: Option<&'static str>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("loopback has ports");
    let address = listener.local_addr().expect("it is bound").to_string();
    std::thread::spawn(move || {
        let mut open = Vec::new();
        for mut client in listener.incoming().flatten() {
            if let Some(response) = response {
                // A client that is gone needs no answer.
                let _ = client
                    .read(&mut [0; 64])
                    .and_then(|_| client.write_all(response.as_bytes()));
            } else {
                open.push(client);
            }
        }
    });
    address
}

#[test]
fn an_address_without_a_coordinator_is_reported() {
    let project = TestProject::with(ECHO);
    project.write("token", "0123456789\n");
    let ls = |address: &str| project.dagmar(&["ls", "--on", address, "--token-file", "token"]);
    let no_coordinator = "cannot connect to a coordinator at 127.0.0.1:9";
    assert_fails_with(
        || ls("127.0.0.1:9"),
        no_coordinator,
        "coordinator --data DIR --listen 127.0.0.1:9",
    );
    assert_fails_with(
        || project.dagmar(&["ls", "--on", "127.0.0.1:9"]),
        no_coordinator,
        "coordinator --data DIR",
    );

    let other = fake_server(Some("HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n"));
    assert_fails_with(
        || ls(&other),
        &format!("the server at {other} is not a coordinator"),
        "check the port",
    );

    let other = fake_server(None);
    assert_fails_with(
        || ls(&other),
        &format!("{other} accepts connections but does not respond"),
        "port",
    );
}

/// Starts a worker that is expected to report an error, and waits for its message and its hint.
#[track_caller]
fn assert_worker_reports(project: &TestProject, arguments: &[&str], parts: [&str; 2]) {
    let mut command = project.command(&[&["worker"], arguments].concat());
    command.stderr(File::create(project.path("said")).expect("the directory is writable"));
    let worker = RunningCommand::start(command);
    wait_until(&format!("the worker reports {parts:?}"), || {
        let output = project.read("said");
        parts.iter().all(|part| output.contains(part)).then_some(())
    });
    worker.signal(Signal::KILL);
    worker.wait();
}

#[test]
fn a_worker_reports_why_it_cannot_join() {
    let cluster = Cluster::with(ECHO);
    let project = &cluster.project;
    let address = &*cluster.address;
    project.write("other", "0123456789\n");
    let no_coordinator = [
        "cannot connect to a coordinator at 127.0.0.1:9",
        "coordinator --data DIR",
    ];
    assert_worker_reports(
        project,
        &["--join", "127.0.0.1:9", "--data", "x"],
        no_coordinator,
    );

    let token = ["--token-file", "other"];
    let refused = ["the token does not match the server", "--token-file FILE"];
    assert_worker_reports(
        project,
        &[&["--join", address, "--data", "y"], &token[..]].concat(),
        refused,
    );

    project.write("program", "dagmar-program.viewer.1.2.grafana.0\n");
    let with_api_token = ["ls", "--on", address, "--token-file", "program"];
    assert_fails_with(
        || project.dagmar(&with_api_token),
        "is an API token",
        "without `--for`",
    );
}

#[test]
fn a_worker_of_another_version_is_rejected_with_the_required_version() {
    let cluster = Cluster::with(ECHO);
    let addresses = AddressList::parse(&cluster.address).expect("it has an address");
    let token = LocalToken::read(&cluster.project.path("c/token")).expect("it has a token");
    let hello = v1::Hello {
        worker_id: vec![7; 16],
        binary_version: "0.0.1".to_owned(),
        ..v1::Hello::default()
    };
    let hello = v1::lease_request::Message::Hello(hello);
    let request = v1::LeaseRequest {
        message: Some(hello),
        ..v1::LeaseRequest::default()
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let refused = runtime.expect("a runtime").block_on(async {
        let connection = connection::connect(&addresses, &Credentials::Token(token)).await;
        let mut service = WorkerServiceClient::new(connection.expect("it answers"));
        // The stream stays open, as that of a worker does.
        let requests = tokio_stream::StreamExt::chain(
            tokio_stream::once(request),
            tokio_stream::pending::<v1::LeaseRequest>(),
        );
        let responses = service.lease(requests).await.expect("the stream opens");
        responses
            .into_inner()
            .message()
            .await
            .expect_err("another version")
    });
    let error = from_status(&refused);
    assert_eq!(error.code, Code::Newer, "{error:?}");
    assert_eq!(
        error.message,
        "a worker of version 0.0.1 is incompatible with this coordinator"
    );
    assert!(error.help[0].starts_with("install dagmar "), "{error:?}");
}

#[test]
fn an_unusable_store_is_reported_at_startup() {
    let project = TestProject::with(ECHO);
    let keys = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| (name, "x"));
    let start = |store: &str, endpoint: &str| {
        let arguments = [
            "coordinator",
            "--data",
            "c",
            "--listen",
            "127.0.0.1:0",
            "--store",
            store,
        ];
        let mut command = project.command(&arguments);
        command.envs(keys).env("AWS_ENDPOINT_URL", endpoint);
        RunningCommand::start(command).wait()
    };

    let nowhere = "http://127.0.0.1:9";
    assert_fails_with(
        || start("s3://files", nowhere),
        "error while writing objects in s3://files",
        "AWS_ENDPOINT_URL",
    );
    assert_fails_with(
        || start("file:///nowhere", nowhere),
        "directory /nowhere",
        "mount the store",
    );
    assert_fails_with(
        || start("ftp://files", nowhere),
        "unsupported store URL",
        "s3://BUCKET",
    );
}
