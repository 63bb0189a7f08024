//! Configuration errors and host faults in a cluster: each has a one-line message and a hint.

use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpListener;

use dagmar_client::connection::{self, Credentials, Places, Token};
use dagmar_common::error::Code;
use dagmar_proto::convert::from_status;
use dagmar_proto::v1;
use dagmar_proto::v1::worker_service_client::WorkerServiceClient;
use rustix::process::Signal;

use crate::support::assertions::told;
use crate::support::cluster::Cluster;
use crate::support::project::{RunningCommand, TestProject, until};

const ECHO: &str = "steps:\n  one: {command: 'echo said'}\n";

/// A server that responds to each connection with `answer`, or stays silent if there is none.
fn stranger(answer: Option<&'static str>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("loopback has ports");
    let address = listener.local_addr().expect("it is bound").to_string();
    std::thread::spawn(move || {
        let mut open = Vec::new();
        for mut client in listener.incoming().flatten() {
            if let Some(answer) = answer {
                // A client that is gone needs no answer.
                let _ = client.read(&mut [0; 64]).and_then(|_| client.write_all(answer.as_bytes()));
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
    let nobody = "no coordinator answers at 127.0.0.1:9";
    told(|| ls("127.0.0.1:9"), nobody, "coordinator --data DIR --listen 127.0.0.1:9");
    told(|| project.dagmar(&["ls", "--on", "127.0.0.1:9"]), nobody, "coordinator --data DIR");
    let other = stranger(Some("HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n"));
    told(|| ls(&other), &format!("the program at {other} is no coordinator"), "`serves …`");
    let other = stranger(None);
    told(|| ls(&other), &format!("{other} accepts connections and does not answer"), "port");
}

/// Starts a worker that is expected to report an error, and waits for its message and its hint.
#[track_caller]
fn complains(project: &TestProject, arguments: &[&str], parts: [&str; 2]) {
    let mut command = project.command(&[&["worker"], arguments].concat());
    command.stderr(File::create(project.path("said")).expect("the room can be written"));
    let worker = RunningCommand::start(command);
    until(&format!("the worker says {parts:?}"), || {
        let said = project.read("said");
        parts.iter().all(|part| said.contains(part)).then_some(())
    });
    worker.signal(Signal::KILL);
    worker.end();
}

#[test]
fn a_worker_says_why_it_cannot_join() {
    let cluster = Cluster::with(ECHO);
    let (project, address) = (&cluster.project, &*cluster.address);
    project.write("other", "0123456789\n");
    let nobody = ["no coordinator answers at 127.0.0.1:9", "coordinator --data DIR"];
    complains(project, &["--join", "127.0.0.1:9", "--data", "x"], nobody);
    let token = ["--token-file", "other"];
    let refused = ["the token is not that of the program", "--token-file FILE"];
    complains(project, &[&["--join", address, "--data", "y"], &token[..]].concat(), refused);
    project.write("program", "dagmar-program.viewer.1.2.grafana.0\n");
    let of_program = ["ls", "--on", address, "--token-file", "program"];
    told(|| project.dagmar(&of_program), "is for programs that call by HTTP", "without `--for`");
}

#[test]
fn a_worker_of_another_version_is_told_which_one_it_needs() {
    let cluster = Cluster::with(ECHO);
    let places = Places::parse(&cluster.address).expect("it has an address");
    let token = Token::read(&cluster.project.path("c/token")).expect("it has a token");
    let hello = v1::Hello {
        worker_id: vec![7; 16],
        binary_version: "0.0.1".to_owned(),
        ..v1::Hello::default()
    };
    let hello = v1::lease_request::Message::Hello(hello);
    let request = v1::LeaseRequest { message: Some(hello), ..v1::LeaseRequest::default() };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let refused = runtime.expect("a runtime").block_on(async {
        let connection = connection::connect(&places, &Credentials::Token(token)).await;
        let mut service = WorkerServiceClient::new(connection.expect("it answers"));
        // The stream stays open, as that of a worker does.
        let requests = tokio_stream::StreamExt::chain(
            tokio_stream::once(request),
            tokio_stream::pending::<v1::LeaseRequest>(),
        );
        let answers = service.lease(requests).await.expect("the stream opens");
        answers.into_inner().message().await.expect_err("another version")
    });
    let error = from_status(&refused);
    assert_eq!(error.code, Code::Newer, "{error:?}");
    assert_eq!(error.message, "a worker of version 0.0.1 cannot work for this coordinator");
    assert!(error.help[0].starts_with("install dagmar "), "{error:?}");
}

#[test]
fn an_unusable_store_is_reported_at_startup() {
    let project = TestProject::with(ECHO);
    let keys = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| (name, "x"));
    let start = |store: &str, endpoint: &str| {
        let arguments = ["coordinator", "--data", "c", "--listen", "127.0.0.1:0", "--store", store];
        let mut command = project.command(&arguments);
        command.envs(keys).env("AWS_ENDPOINT_URL", endpoint);
        RunningCommand::start(command).end()
    };
    let nowhere = "http://127.0.0.1:9";
    told(|| start("s3://files", nowhere), "writing fails in s3://files", "AWS_ENDPOINT_URL");
    told(|| start("file:///nowhere", nowhere), "there is no directory /nowhere", "mount it");
    told(|| start("ftp://files", nowhere), "is not a supported store URL", "s3://BUCKET");
}
