//! Clients in another language: the example, and one that knows nothing but reflection.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value as Json;

use crate::support::assertions::stdout_of;
use crate::support::cluster::{Cluster, join};
use crate::support::docs::block;
use crate::support::python::{interpreter, python};
use crate::tools::{require_program, require_python};

const PIPELINE: &str = "
steps:
  greet: {command: 'echo hello from a client; echo greeting=hi >> $DAGMAR_OUTPUT'}
result: $greeting
";

fn repository_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .join(name)
}

#[test]
fn the_python_example_submits_a_pipeline_and_fetches_its_result() {
    let cluster = Cluster::with(PIPELINE);
    let project = &cluster.project;
    require_python("grpc, grpc_tools", "grpcio-tools");
    let repository = repository_path("").display().to_string();
    let script = block("api-python-stubs")
        .replace("path/to/dagmar/", &repository)
        .replace("python3", &interpreter());
    let mut shell = Command::new("sh");
    shell.args(["-ec", &script]).current_dir(project.path(""));
    stdout_of(&shell.output().expect("sh starts"));

    let example = repository_path("examples/clients/python/submit.py");
    let example = std::fs::read_to_string(example).expect("it exists");
    project.write("submit.py", &format!("from dagmar import task\n{example}"));
    // As `dagmar dev env` sets it for several coordinators.
    let addresses = format!("{0},{0}", cluster.address);
    let credentials = [
        ("DAGMAR_TOKEN_FILE", project.path("c/token")),
        ("DAGMAR_CERTIFICATE", join(&cluster, "submitter")),
    ];
    for (variable, path) in credentials {
        let mut outcome = python(project, &["submit.py", "pipeline.yaml"]);
        let outcome = outcome
            .env("DAGMAR_ADDR", &addresses)
            .env("PYTHONPATH", repository_path("sdk/python/src"))
            .env(variable, path)
            .output();
        let output = stdout_of(&outcome.expect("python runs"));
        assert_eq!(
            output, "hello from a client\nresult: \"hi\"\n",
            "{variable}"
        );
    }
}

#[test]
fn the_go_example_builds_a_graph_and_submits_it() {
    require_program("go", "golang-go");
    let cluster = Cluster::with(PIPELINE);
    let client = repository_path("examples/clients/go/submit.go");
    let mut command = Command::new("go");
    command
        .args(["run".as_ref(), client.as_os_str()])
        .current_dir(cluster.project.path(""));
    command.env("DAGMAR_ADDR", format!("{0},{0}", cluster.address));
    command.env("DAGMAR_TOKEN_FILE", cluster.project.path("c/token"));
    let response = stdout_of(&command.output().expect("go runs"));
    let response: Json = serde_json::from_str(&response).expect("the answer is JSON");
    let run = response["runId"].as_str().expect("the run has a name");
    assert_eq!(cluster.dagmar(&["wait", run]).code, Some(0));

    let logs = |step| cluster.dagmar(&["logs", &format!("{run}/{step}")]).out;
    assert_eq!(
        ["oslo", "rome", "report"].map(logs).concat(),
        "loaded oslo\nloaded rome\nreported\n"
    );
}

#[test]
fn a_reflection_only_client_finds_and_calls_every_method() {
    let cluster = Cluster::with(PIPELINE);
    let project = &cluster.project;
    require_python("grpc, grpc_reflection", "grpcio-reflection");
    let certificate = join(&cluster, "submitter").display().to_string();
    let client = repository_path("tests/system/api_clients/raw.py")
        .display()
        .to_string();
    let outcome = python(project, &[&client, &cluster.address, &certificate]).output();
    let output = stdout_of(&outcome.expect("python runs"));
    assert!(output.ends_with("all is well\n"), "{output}");
}

#[test]
fn the_documented_webhook_starts_one_run() {
    require_program("curl", "curl");
    let cluster = Cluster::with(
        "name: report\nparameters: {region: {type: string}}\nsteps: {a: {command: echo $region}}",
    );
    assert_eq!(cluster.dagmar(&["deploy"]).code, Some(0));

    let call = || {
        let mut command = Command::new("sh");
        command.args(["-c", &block("webhook-curl")]);
        command.env("DAGMAR_ADDR", format!("{0},{0}", cluster.address));
        command.env("DAGMAR_TOKEN_FILE", cluster.project.path("c/token"));
        serde_json::from_str::<Json>(&stdout_of(&command.output().expect("sh starts")))
            .expect("JSON")
    };

    let first = call();
    let second = call();
    assert!(
        first["runId"].is_string() && first["runId"] == second["runId"],
        "{first} {second}"
    );
}
