//! Limits of exported runs: timeouts, and secrets that cannot be uploaded.

use crate::support::argo_controller::{FakeArgoController, Phase};
use crate::support::export::{argo_project, export};

#[test]
fn a_workflow_fails_at_its_time_limit_and_runs_failure_handlers() {
    let project = argo_project(
        "
time_limit: 1h
steps:
  a: {command: 'true'}
  tell: {command: 'echo $DAGMAR_STATE', when: failure()}
",
    );
    export(&project);
    let mut controller = FakeArgoController::submit(&project, "workflow.yaml", "r", &[]);
    controller.failing_pods.push("a".to_owned());
    assert_eq!(controller.run(), Phase::Failed);

    project.dagmar(&["import", "-c", "argo.yaml"]);
    assert_eq!(
        project.dagmar(&["logs", "r/tell"]).out,
        "failed\n",
        "{:#?}",
        controller.pods
    );
}

#[test]
fn a_file_of_secrets_that_no_pod_gets_is_refused() {
    let project =
        argo_project("secrets: {type: dotenv}\nsteps: {a: {command: 'true', secrets: [KEY]}}");
    project.write(".env", "KEY=canary-12345\n");
    let output = project.dagmar(&[
        "compile",
        "--to",
        "argo",
        "-c",
        "argo.yaml",
        "-o",
        "workflow.yaml",
    ]);
    assert!(
        output.code == Some(2) && output.err.contains("secrets: {type: env}"),
        "{output:?}"
    );

    let in_image = project
        .read("pipeline.yaml")
        .replace("dotenv", "dotenv, location: /etc/app.env");
    project.write("pipeline.yaml", &in_image);
    export(&project);
}
