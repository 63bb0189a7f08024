//! Limits of exported runs: timeouts, and secrets that cannot be uploaded.

use crate::support::argo_controller::{Controller, Phase};
use crate::support::export::{export, project};

#[test]
fn a_workflow_fails_at_its_time_limit_and_runs_failure_handlers() {
    let project = project(
        "
time_limit: 1h
steps:
  a: {command: 'true'}
  tell: {command: 'echo $DAGMAR_STATE', when: failure()}
",
    );
    export(&project);
    let mut controller = Controller::submit(&project, "workflow.yaml", "r", &[]);
    controller.unlucky.push("a".to_owned());
    assert_eq!(controller.run(), Phase::Failed);
    project.dagmar(&["import", "-c", "argo.yaml"]);
    assert_eq!(project.dagmar(&["logs", "r/tell"]).out, "failed\n", "{:#?}", controller.pods);
}

#[test]
fn a_file_of_secrets_that_no_pod_gets_is_refused() {
    let project = project("secrets: {type: dotenv}\nsteps: {a: {command: 'true', secrets: [KEY]}}");
    project.write(".env", "KEY=canary-12345\n");
    let said =
        project.dagmar(&["compile", "--to", "argo", "-c", "argo.yaml", "-o", "workflow.yaml"]);
    assert!(said.code == Some(2) && said.err.contains("secrets: {type: env}"), "{said:?}");
    let in_image =
        project.read("pipeline.yaml").replace("dotenv", "dotenv, location: /etc/app.env");
    project.write("pipeline.yaml", &in_image);
    export(&project);
}
