//! Clients in another language: the example, and one that knows nothing but reflection.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value as Json;

use crate::support::assertions::said;
use crate::support::cluster::{Cluster, join};
use crate::support::python::python;
use crate::tools::{require_program, require_python};

const PIPELINE: &str = "
steps:
  greet: {command: 'echo hello from a client; echo greeting=hi >> $DAGMAR_OUTPUT'}
";

fn file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(name)
}

#[test]
fn the_example_in_python_submits_a_pipeline_and_fetches_its_result() {
    let cluster = Cluster::with(PIPELINE);
    let project = &cluster.project;
    require_python("grpc, grpc_tools", "grpcio-tools");
    let protos = file("proto").display().to_string();
    let ours = ["-m", "grpc_tools.protoc", "-I", &protos, "--python_out=.", "--grpc_python_out=."];
    let files = std::fs::read_dir(file("proto/dagmar/v1")).expect("the API has files");
    let made = python(project, &ours).args(files.map(|it| it.expect("a file").path())).output();
    said(&made.expect("python runs"));
    let client = file("examples/clients/python/submit.py").display().to_string();
    let ways = [
        ("DAGMAR_TOKEN_FILE", project.path("c/token")),
        ("DAGMAR_CERTIFICATE", join(&cluster, "submitter")),
    ];
    for (variable, path) in ways {
        let mut ran = python(project, &[&client, "pipeline.yaml"]);
        let ran = ran.env("DAGMAR_ADDR", &cluster.address).env(variable, path).output();
        let output = said(&ran.expect("python runs"));
        assert_eq!(output, "hello from a client\ngreeting = \"hi\"\n", "{variable}");
    }
}

#[test]
fn the_example_in_go_builds_a_graph_and_submits_it() {
    require_program("go", "golang-go");
    let cluster = Cluster::with(PIPELINE);
    let client = file("examples/clients/go/submit.go");
    let mut command = Command::new("go");
    command.args(["run".as_ref(), client.as_os_str()]).current_dir(cluster.project.path(""));
    command.env("DAGMAR_ADDR", &cluster.address);
    command.env("DAGMAR_TOKEN_FILE", cluster.project.path("c/token"));
    let answer = said(&command.output().expect("go runs"));
    let answer: Json = serde_json::from_str(&answer).expect("the answer is JSON");
    let run = answer["runId"].as_str().expect("the run has a name");
    assert_eq!(cluster.dagmar(&["wait", run]).code, Some(0));
    let logs = |step| cluster.dagmar(&["logs", &format!("{run}/{step}")]).out;
    assert_eq!(
        ["oslo", "rome", "report"].map(logs).concat(),
        "loaded oslo\nloaded rome\nreported\n"
    );
}

#[test]
fn a_client_that_knows_only_reflection_finds_and_uses_every_method() {
    let cluster = Cluster::with(PIPELINE);
    let project = &cluster.project;
    require_python("grpc, grpc_reflection", "grpcio-reflection");
    let certificate = join(&cluster, "submitter").display().to_string();
    let client = file("tests/system/api_clients/raw.py").display().to_string();
    let ran = python(project, &[&client, &cluster.address, &certificate]).output();
    let output = said(&ran.expect("python runs"));
    assert!(output.ends_with("all is well\n"), "{output}");
}
