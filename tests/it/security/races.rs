//! Requests that are allowed when they arrive, and no longer when the log applies them.

use std::io::{Read, Write};
use std::net::TcpStream;

use dagmar_api::client::connection::{LocalToken, authorized};
use dagmar_proto::convert::lease_request;
use dagmar_proto::v1::lease_response::Message;
use dagmar_proto::v1::worker_service_client::WorkerServiceClient;
use dagmar_types::ids::{Fence, WorkerId};
use dagmar_types::lease::{FromWorker, Hello, Outcome, PROTOCOL_VERSION, Sequenced, TrialStatus};
use dagmar_types::namespace::NamespaceSet;
use dagmar_types::time::{Span, WallTime};
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::members::succeed;
use crate::cluster::stalled_clients::GrpcClient;
use crate::support::cluster::{Cluster, IDLE_PIPELINE};

const FAILING_ITEMS: &str = "
parameters: {items: {default: [1, 2, 3, 4, 5, 6, 7, 8, 9, 10]}}
steps:
  each:
    type: map
    iterate_on: items
    iterate_as: item
    max_parallel: 1
    branch: {steps: {check: {command: exit 1}}}
";

fn forged_successes() -> FromWorker {
    let success = |fence| Outcome {
        fence: Fence(fence),
        status: TrialStatus::Succeeded,
        started_at: WallTime(0),
        duration: Span(1),
        outputs: Vec::new(),
        artifacts: Vec::new(),
        metadata: Default::default(),
        log: None,
        last_lines: "".into(),
        usage: None,
    };
    FromWorker::Outcomes((1..=10).map(success).collect())
}

#[test]
fn a_worker_of_another_namespace_cannot_report_fences_before_they_are_granted() {
    let cluster = Cluster::with(FAILING_ITEMS);
    let grpc = GrpcClient::new(&cluster.address);
    let token = LocalToken::read(&cluster.project.path("c/token")).expect("it has a token");
    let mut service = WorkerServiceClient::new(authorized(grpc.connect(), Some(token)));

    let (sender, requests) = tokio::sync::mpsc::unbounded_channel();
    let mut sequences = 0..;
    let mut send = |message| {
        let sequence = sequences.next().expect("it is endless");
        sender
            .send(lease_request(Sequenced { sequence, message }))
            .expect("the stream is open");
    };

    send(FromWorker::Hello(Box::new(Hello {
        worker: WorkerId(0xbad),
        protocol_version: PROTOCOL_VERSION,
        namespaces: NamespaceSet::single("red".parse().unwrap()),
        ..Hello::default()
    })));
    let opened = grpc.block_on(service.lease(UnboundedReceiverStream::new(requests)));
    let mut responses = opened.expect("the stream opens").into_inner();

    // Each answer triggers another forgery, so that one is always on its way to the log.
    std::thread::scope(|scope| {
        let run = scope.spawn(|| cluster.dagmar(&["run", "--run-id", "r"]));
        while !run.is_finished() {
            send(forged_successes());
            let response = grpc
                .block_on(responses.message())
                .expect("the stream stays open");
            let Some(answer) = response.and_then(|response| response.message) else {
                break;
            };
            assert!(!matches!(answer, Message::Recorded(_)), "{answer:?}");
        }
    });

    let shown = cluster.dagmar(&["show", "r", "-o", "json"]).out;
    assert!(
        shown.contains("FAIL") && !shown.contains("SUCCESS"),
        "{shown}"
    );
}

#[test]
fn an_admin_who_is_revoked_during_a_request_creates_no_token() {
    let cluster = Cluster::with(IDLE_PIPELINE);
    let token = succeed(&cluster, "token create admin --for eve --quiet");
    let body = r#"{"role": "ROLE_ADMIN", "name": "backdoor", "apiToken": true}"#;
    let head = format!(
        "POST /dagmar.v1.AccessService/CreateToken HTTP/1.1\r\nhost: {}\r\n\
         connection: close\r\ncontent-type: application/json\r\nexpect: 100-continue\r\n\
         authorization: Bearer {}\r\ncontent-length: {}\r\n\r\n",
        cluster.address,
        token.trim(),
        body.len()
    );

    // The server asks for the body after it has admitted the call.
    let mut stream = TcpStream::connect(&cluster.address).expect("the server listens");
    stream.write_all(head.as_bytes()).expect("the server reads");
    let mut status = [0; 25];
    stream.read_exact(&mut status).expect("the server answers");
    assert_eq!(&status, b"HTTP/1.1 100 Continue\r\n\r\n");

    succeed(&cluster, "token revoke eve");
    // The server may have noticed the revocation, and closed the connection.
    let _ = stream.write_all(body.as_bytes());
    let _ = stream.read_to_end(&mut Vec::new());

    let members = succeed(&cluster, "member ls");
    assert!(!members.contains("backdoor"), "{members}");
}
