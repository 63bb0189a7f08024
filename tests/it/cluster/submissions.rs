//! What the coordinator validates and records when a run is submitted.

use std::process::Command;

use serde_json::{Value as Json, json};

use crate::integrations::destinations::{assert_refused, call};
use crate::support::assertions::stdout_of;
use crate::support::cluster::{Cluster, join};

const PIPELINE: &str = "
steps:
  greet: {command: 'echo hello from a client; echo greeting=hi >> $DAGMAR_OUTPUT'}
";

#[test]
fn an_invalid_run_context_is_refused() {
    let cluster = Cluster::with(PIPELINE);
    for (context, expected) in [
        (json!({"pipelineFlie": "a.yaml"}), "pipelineFlie"),
        (
            json!({"codeSnapshot": {"sha256": "AAAA"}}),
            "a digest must have 32 bytes",
        ),
        (
            json!({"notifier": {"failuresOnly": true}}),
            "`notifier.target` is missing",
        ),
        (
            json!({"pipelineName": "x".repeat(5_000)}),
            "`pipeline_name` is longer",
        ),
        (
            json!({"explicitParameters": ["x".repeat(1 << 20)]}),
            "at most 1048576 bytes",
        ),
    ] {
        assert_refused(&cluster, &context, expected);
    }
}

#[test]
fn the_coordinator_records_the_authenticated_submitter_of_each_generation() {
    let cluster = Cluster::with(PIPELINE);
    let submitter = || {
        let log = cluster.dagmar(&["show", "r", "-o", "json"]).out;
        serde_json::from_str::<Json>(&log).unwrap()["run_config"]["submitter"].clone()
    };
    let request = json!({
        "requestId": "AAECAwQFBgcICQoLDA0ODw==",
        "runId": "r",
        "pipeline": "steps: {a: {command: 'false'}}",
        "context": {"submitter": {"name": "mallory", "role": "admin"}},
    });
    let response = call(&cluster, "RunService/SubmitRun", &request);
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");

    cluster.dagmar(&["wait", "r"]);
    let user = stdout_of(&Command::new("id").arg("-un").output().unwrap());
    assert_eq!(submitter(), json!({"name": user.trim(), "role": null}));

    join(&cluster, "operator");
    let mut retry = cluster.project.command(&["retry", "r", "--on", "operator"]);
    retry
        .env("XDG_CONFIG_HOME", cluster.project.path("home"))
        .output()
        .unwrap();
    assert_eq!(submitter()["role"], "operator");
    assert!(cluster.dagmar(&["show", "r"]).out.contains(" (operator)\n"));
}

#[test]
fn the_working_tree_never_replaces_the_code_of_another_user() {
    let cluster = Cluster::with("steps: {a: {command: sh a.sh}}");
    cluster.project.write("a.sh", "exit 1");
    assert_eq!(cluster.dagmar(&["run", "--run-id", "r"]).code, Some(1));

    cluster.project.write("a.sh", "exit 0");
    join(&cluster, "operator");
    // Retrying a run does not make it one's own.
    for (flags, code) in [(&[][..], 1), (&[], 1), (&["-p", "x=1"], 2)] {
        let mut retry = cluster.project.command(&["retry", "r", "--on", "operator"]);
        retry
            .args(flags)
            .env("XDG_CONFIG_HOME", cluster.project.path("home"));
        let output = retry.output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(code) && stderr.contains("r belongs to"),
            "{stderr}"
        );
    }
    assert_eq!(cluster.dagmar(&["retry", "r"]).code, Some(0));
}
