//! How runs start with an experiment tracker. `tests/system` has tests with a real MLflow server.

use std::net::TcpListener;

use serde_json::json;

use super::destinations::{RecordingServer, SUCCEEDS, call};
use crate::support::assertions::assert_success;
use crate::support::cluster::cluster_with_config;
use crate::support::project::{TestProject, wait_until};

const DAILY: &str = "partition: {day: {every: day, from: 2026-01-01}}\n";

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
    assert!(project.dagmar(&["show", "r"]).out.contains("loss"));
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

#[test]
fn other_pipelines_start_during_a_backfill_whose_tracker_hangs() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = silent.local_addr().expect("it is bound");
    let config = format!("tracker.lab = 'http://{address}'");
    let project = TestProject::with(&format!("{DAILY}{SUCCEEDS}"));
    project.write("tracked.yaml", "experiment_tracker: {name: lab}");
    let cluster = cluster_with_config(project, &config, &[]);
    let dagmar = |line: &str| cluster.dagmar(&Vec::from_iter(line.split(' ')));
    assert_success(dagmar("deploy --name tracked -c tracked.yaml"));
    assert_success(dagmar("deploy --name other"));

    assert_success(dagmar("backfill tracked 2026-01-01..2026-01-08 --max 8"));
    silent.set_nonblocking(true).expect("it is open");
    let _request = wait_until("the first launch waits", || silent.accept().ok());
    assert_success(dagmar("backfill other 2026-01-01..2026-01-01 --wait"));
    assert_ne!(dagmar("show tracked-2026-01-08").code, Some(0));
}

#[test]
fn a_removal_does_not_wait_for_a_start_whose_tracker_hangs() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = silent.local_addr().expect("it is bound");
    let config = format!("tracker.lab = 'http://{address}'");
    let cluster = cluster_with_config(TestProject::with(SUCCEEDS), &config, &[]);
    let dagmar = |line: &str| cluster.dagmar(&Vec::from_iter(line.split(' ')));
    assert_success(dagmar("run --run-id old"));
    let project = &cluster.project;
    project.write("pipeline.yaml", &format!("{DAILY}{SUCCEEDS}"));
    project.write("tracked.yaml", "experiment_tracker: {name: lab}");
    assert_success(dagmar("deploy --name tracked -c tracked.yaml"));

    assert_success(dagmar("backfill tracked 2026-01-01..2026-01-01"));
    silent.set_nonblocking(true).expect("it is open");
    let _request = wait_until("the launch waits", || silent.accept().ok());
    assert_success(dagmar("rm old"));
    assert_ne!(dagmar("show tracked-2026-01-01").code, Some(0));
}
