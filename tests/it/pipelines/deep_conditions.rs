//! Conditions that are nested too deeply: refused wherever they come from, and never a crash.

use std::io::{Read as _, Write as _};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use dagmar_types::envelope::{self, EnvelopeKind};
use dagmar_types::graph::encode;
use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::project::TestProject;

const REFUSAL: &str = "nested more than 100 levels deep";

fn deep_conditions() -> [String; 5] {
    [
        format!("params.x{}", "[0]".repeat(1_300)),
        format!("params{}", ".x".repeat(2_000)),
        format!("params.x{}", ".map(x,x)".repeat(400)),
        format!("1{}", " in[]".repeat(800)),
        format!("{}''{}", "(')'+".repeat(450), ")".repeat(450)),
    ]
}

fn pipeline(when: &str) -> String {
    json!({"steps": {"a": {"type": "stub", "when": when}}}).to_string()
}

/// A compiled graph with a condition that the compiler has not seen.
fn graph(when: &str) -> Vec<u8> {
    let compiled = dagmar_compiler::compile("p.yaml", &pipeline("params.x"));
    let mut graph = compiled.graph.expect("the pipeline is valid");
    graph.conditions[0].when = Some(when.to_owned());
    encode(&graph)
}

/// Calls a method as JSON over HTTP, and returns the whole response.
fn post(cluster: &Cluster, method: &str, request: &serde_json::Value) -> String {
    let body = request.to_string();
    let token = cluster.project.read("c/token");
    let head = format!(
        "POST /dagmar.v1.{method} HTTP/1.1\r\nhost: {}\r\nauthorization: Bearer {}\r\n\
         content-type: application/json\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
        cluster.address,
        token.trim(),
        body.len()
    );
    let mut stream = std::net::TcpStream::connect(&cluster.address).expect("it listens");
    stream
        .write_all((head + &body).as_bytes())
        .expect("it reads");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("it answers");
    response
}

#[test]
fn lint_refuses_a_deep_condition_in_a_pipeline_and_in_a_compiled_graph() {
    let project = TestProject::new();
    for when in deep_conditions() {
        project.write("pipeline.yaml", &pipeline(&when));
        let sealed = envelope::seal(EnvelopeKind::Graph, 2, &graph(&when));
        std::fs::write(project.path("compiled"), sealed).expect("the directory is writable");
        for command in [
            ["lint", "pipeline.yaml"],
            ["lint", "compiled"],
            ["run", "compiled"],
        ] {
            let output = project.dagmar(&command);
            // Long messages are wrapped.
            let words: Vec<&str> = [&output.out, &output.err]
                .into_iter()
                .flat_map(|text| text.split_whitespace())
                .collect();
            let is_refused = words.join(" ").contains(REFUSAL);
            assert!(
                is_refused && output.code.is_some_and(|code| code > 0),
                "{command:?}: {output:?}"
            );
        }
    }
}

#[test]
fn a_coordinator_refuses_a_deep_condition_in_every_kind_of_submission() {
    let cluster = Cluster::with(&pipeline("true"));
    for when in deep_conditions() {
        let graph = BASE64_STANDARD.encode(graph(&when));
        for run in [
            json!({"graph": graph}),
            json!({"pipeline": pipeline(&when)}),
        ] {
            let deploy = json!({"name": "s", "submission": run});
            let calls = [
                ("RunService/SubmitRun", run),
                ("PipelineService/DeployPipeline", deploy),
            ];
            for (method, request) in calls {
                let response = post(&cluster, method, &request);
                assert!(response.contains(REFUSAL), "{method}: {response}");
            }
        }
    }
    assert_eq!(cluster.dagmar(&["run"]).code, Some(0));
}

#[test]
fn a_deep_condition_in_a_written_section_fails_its_step() {
    let cluster = Cluster::with(
        "
steps:
  plan: {command: 'echo \"work=$(cat section)\" >> $DAGMAR_OUTPUT'}
  work: {type: section, from: work, needs: [plan]}
",
    );
    for (number, when) in deep_conditions().iter().enumerate() {
        cluster.project.write("section", &pipeline(when));
        let run = format!("r{number}");
        cluster.dagmar(&["run", "--detach", "--run-id", &run]);
        assert_eq!(cluster.dagmar(&["wait", &run]).code, Some(1));
        let why = cluster.dagmar(&["why", &run]);
        assert!(why.out.contains(REFUSAL), "{why:?}");
    }
}
