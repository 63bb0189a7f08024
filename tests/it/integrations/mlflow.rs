//! How runs start with an experiment tracker. `tests/system` has tests with a real MLflow server.

use serde_json::json;

use super::destinations::{RecordingServer, call};
use crate::support::cluster::cluster_with_config;
use crate::support::project::TestProject;

#[test]
fn a_run_continues_without_its_tracker() {
    let project = TestProject::with("steps: {a: {command: 'export DAGMAR_TRACK_loss=1'}}\n");
    project.write(
        "tracked.yaml",
        "experiment_tracker: {type: mlflow, server_url: 'http://127.0.0.1:1'}",
    );
    let output = project.dagmar(&["run", "--run-id", "r", "-c", "tracked.yaml"]);
    assert_eq!(output.code, Some(0), "{}", output.err);
    let expected = "cannot send metrics to MLflow: http://127.0.0.1:1: Connection refused";
    assert!(output.err.contains(expected), "{}", output.err);
    assert!(project.dagmar(&["metrics", "r"]).out.contains("loss"));
}

#[test]
fn a_named_tracker_ignores_submitted_ids_and_keeps_its_credentials() {
    let server = RecordingServer::start();
    let with_password = server.url.replace("://", "://user:hunter2@");
    let config = format!("tracker.lab = '{with_password}'");
    let cluster = cluster_with_config(TestProject::new(), &config, &[]);
    let forged = "f".repeat(32);
    let submission = json!({
        "requestId": "AAECAwQFBgcICQoLDA0ODw==",
        "runId": "r",
        "pipeline": "steps: {a: {command: env}}",
        "context": {"tracker": {
            "target": {"name": "lab"},
            "mlflowRunId": forged,
            "runKey": forged,
            "variables": {"OTHER": forged},
        }},
    });
    let response = call(&cluster, "RunService/SubmitRun", &submission);
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    server.wait_for(&["dagmar.status"]);

    let variables = cluster.dagmar(&["logs", "r/a"]).out;
    let address = format!("MLFLOW_TRACKING_URI={}\n", server.url);
    assert!(variables.contains(&address), "{variables}");
    assert!(variables.contains("MLFLOW_RUN_ID=new\n"), "{variables}");
    assert!(!variables.contains("hunter2") && !variables.contains(&forged));
    assert_eq!(server.matching(&[&forged]), [""; 0]);
    assert_eq!(server.matching(&["runs/delete"]), [""; 0]);

    // A request that starts no run leaves none in MLflow.
    call(&cluster, "RunService/SubmitRun", &submission);
    assert_eq!(server.matching(&["runs/delete"]).len(), 1);
}
