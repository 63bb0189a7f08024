//! Limits of exported runs: their time, and secrets that cannot travel.

use super::controller::{Controller, Phase};
use super::{export, room};

#[test]
fn a_workflow_fails_at_its_time_limit_and_calls_the_steps_for_failures() {
    let room = room(
        "
time_limit: 1h
steps:
  a: {command: 'true'}
  tell: {command: 'echo $DAGMAR_STATE', when: failure()}
",
    );
    export(&room);
    let mut controller = Controller::submit(&room, "workflow.yaml", "r", &[]);
    controller.unlucky.push("a".to_owned());
    assert_eq!(controller.run(), Phase::Failed);
    room.dagmar(&["fetch", "-c", "argo.yaml"]);
    assert_eq!(room.dagmar(&["logs", "r/tell"]).out, "failed\n", "{:#?}", controller.pods);
}

#[test]
fn a_file_of_secrets_that_no_pod_gets_is_refused() {
    let room = room("secrets: {type: dotenv}\nsteps: {a: {command: 'true', secrets: [KEY]}}");
    room.write(".env", "KEY=canary-12345\n");
    let said = room.dagmar(&["compile", "--to", "argo", "-c", "argo.yaml", "-o", "workflow.yaml"]);
    assert!(said.code == Some(2) && said.err.contains("secrets: {type: env}"), "{said:?}");
    let in_image = room.read("pipeline.yaml").replace("dotenv", "dotenv, location: /etc/app.env");
    room.write("pipeline.yaml", &in_image);
    export(&room);
}
