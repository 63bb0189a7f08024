//! A client that uses only the generated stubs, like those in `examples/clients`.

use dagmar_api::client::connection::{Connection, LocalToken, authorized};
use dagmar_proto::v1;
use dagmar_proto::v1::get_run_response::Part;
use dagmar_proto::v1::run_service_client::RunServiceClient;
use tokio::runtime::Runtime;
use tonic::transport::Endpoint;

use crate::support::cluster::Cluster;
use crate::support::project::TIMEOUT;

const PIPELINE: &str = "
parameters: {name: world}
result: $length
steps:
  greet: {command: 'echo hello $name; length=${#name}', returns: [length]}
";

fn block_on<T>(calls: impl Future<Output = T>) -> T {
    let bounded = async { tokio::time::timeout(TIMEOUT, calls).await };
    let result = Runtime::new().unwrap().block_on(bounded);
    result.expect("the coordinator answers")
}

async fn connect(cluster: &Cluster) -> Connection {
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.address)).unwrap();
    let token = LocalToken::new(cluster.project.read("c/token").trim());
    authorized(endpoint.connect().await.unwrap(), token)
}

/// A request whose id is the same in each call.
fn new_request() -> v1::SubmitRunRequest {
    v1::SubmitRunRequest {
        request_id: vec![7; 16],
        parameters: vec![v1::NamedValue {
            name: "name".to_owned(),
            json: "\"Ada\"".to_owned(),
            ..<_>::default()
        }],
        ..<_>::default()
    }
}

/// Submits a run, follows its output to the end, and checks its result. Returns its id.
async fn run_to_the_end(cluster: &Cluster, request: v1::SubmitRunRequest) -> String {
    let mut service = RunServiceClient::new(connect(cluster).await);
    let submitted = service.submit_run(request).await.unwrap();
    let run_id = submitted.into_inner().run_id;

    let request = v1::ReadLogsRequest {
        run_id: run_id.clone(),
        follow: true,
        ..<_>::default()
    };
    let mut logs = service.read_logs(request).await.unwrap().into_inner();
    let mut output = Vec::new();
    while let Some(chunk) = logs.message().await.unwrap() {
        output.extend(chunk.data);
    }
    assert_eq!(String::from_utf8_lossy(&output), "hello Ada\n");

    let request = v1::GetRunRequest {
        run_id: run_id.clone(),
    };
    let mut parts = service.get_run(request).await.unwrap().into_inner();
    let Some(Part::Record(record)) = parts.message().await.unwrap().unwrap().part else {
        panic!("the record comes first");
    };
    assert_eq!(record.summary.unwrap().status(), v1::RunStatus::Succeeded);
    assert_eq!(record.result_json.as_deref(), Some("3"));
    run_id
}

#[test]
fn a_compiled_graph_is_submitted_and_followed() {
    let cluster = Cluster::with(PIPELINE);
    let compile = ["graph", "pipeline.yaml", "-o", "proto"];
    let compiled = cluster.project.command(&compile).output().unwrap();
    let request = v1::SubmitRunRequest {
        graph: compiled.stdout.into(),
        ..new_request()
    };
    block_on(run_to_the_end(&cluster, request));
}

#[test]
fn a_repeated_submission_returns_the_same_run() {
    let cluster = Cluster::with(PIPELINE);
    let request = v1::SubmitRunRequest {
        pipeline: PIPELINE.to_owned(),
        ..new_request()
    };
    let first = block_on(run_to_the_end(&cluster, request.clone()));
    let second = block_on(run_to_the_end(&cluster, request));
    assert_eq!(first, second);
}

#[test]
fn a_result_that_is_stored_as_a_large_value_arrives_as_json() {
    let pipeline = "{steps: {a: {command: 'r=$(seq -s, 9000)', returns: [r]}}, result: $r}";
    let cluster = Cluster::with(pipeline);
    assert_eq!(cluster.dagmar(&["run", "--run-id", "r"]).code, Some(0));

    let first = block_on(async {
        let request = v1::GetRunRequest {
            run_id: "r".to_owned(),
        };
        let mut service = RunServiceClient::new(connect(&cluster).await);
        let mut parts = service.get_run(request).await.unwrap().into_inner();
        parts.message().await.unwrap().unwrap()
    });
    let Some(Part::Record(record)) = first.part else {
        panic!("the record comes first");
    };
    assert!(record.result_json.unwrap().ends_with(",8999,9000\""));
}
