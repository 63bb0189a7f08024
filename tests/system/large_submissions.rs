//! Submissions that are larger than a message travel as blobs.

use dagmar_proto::REQUEST_MESSAGE_BYTES_MAX;

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::cluster::Cluster;

#[test]
fn a_large_pipeline_can_be_planned_run_retried_and_deployed() {
    let pipeline = |command: &str| {
        let text = "x".repeat(REQUEST_MESSAGE_BYTES_MAX);
        format!("parameters: {{text: {text}}}\nsteps: {{a: {{command: '{command}'}}}}")
    };
    let cluster = Cluster::with(&pipeline("false"));

    assert_success(cluster.dagmar(&["run", "--dry-run"]));
    assert_exit(cluster.dagmar(&["run", "--run-id", "r"]), 1, &[]);

    cluster.project.write("pipeline.yaml", &pipeline("true"));
    assert_success(cluster.dagmar(&["retry", "r"]));
    assert!(cluster.dagmar(&["show", "r", "-o", "json"]).out.len() > REQUEST_MESSAGE_BYTES_MAX);
    assert_success(cluster.dagmar(&["deploy", "--name", "large"]));
}
