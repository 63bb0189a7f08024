//! Approval steps, locally and on a cluster.

use std::process::Stdio;

use crate::support::cluster::Cluster;
use crate::support::project::{RunningCommand, TestProject, wait_until};

const DEPLOY: &str = "
parameters: {place: test}
steps:
  build: {command: echo built}
  sure: {type: approval, needs: [build], message: 'Deploy to production?'}
  deploy: {needs: [sure], command: echo deployed}
  back: {needs: [], when: 'steps.sure.state == \"failed\"', command: echo rolled back}
  late: {type: approval, needs: [build], when: 'params.place == \"live\"'}
";

/// Starts a run in the background, and waits until its step requests approval.
fn start_run(project: &TestProject, run: &str) -> RunningCommand {
    let mut command = project.command(&["run", "--run-id", run]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let process = RunningCommand::start(command);
    wait_until("the run waits", || {
        let why = project.dagmar(&["why", run]).out;
        why.contains("waiting for `dagmar approve r/sure`: Deploy to production?")
            .then_some(())
    });
    process
}

#[test]
fn a_run_continues_when_its_step_is_approved() {
    let project = TestProject::with(DEPLOY);
    let run = start_run(&project, "r");
    assert!(
        project
            .dagmar(&["show", "r"])
            .out
            .contains("dagmar approve r/sure")
    );

    wait_until("`ls` shows it", || {
        project
            .dagmar(&["ls"])
            .out
            .contains("waiting for approval: sure")
            .then_some(())
    });
    let wrong = project.dagmar(&["approve", "r/build"]);
    assert_eq!(wrong.code, Some(7), "{wrong:?}");
    assert!(wrong.err.contains("dagmar approve r/sure"), "{wrong:?}");

    let approved = project.dagmar(&["approve", "r", "-m", "looks good"]);
    assert_eq!(approved.out, "approved r/sure\n", "{approved:?}");
    let ended = run.wait();
    assert_eq!(ended.code, Some(0), "{ended:?}");
    assert!(ended.err.contains("WAITING"), "{ended:?}");

    let shown = project.dagmar(&["show", "r"]).out;
    assert!(
        shown.contains("approved") && shown.contains("looks good"),
        "{shown}"
    );
    assert_eq!(project.dagmar(&["logs", "r/deploy"]).out, "deployed\n");
    assert_eq!(project.dagmar(&["approve", "r"]).code, Some(7));
}

#[test]
fn a_rejected_step_fails() {
    let project = TestProject::with(DEPLOY);
    let run = start_run(&project, "r");
    let refused = project.dagmar(&["approve", "r/sure", "--reject"]);
    assert_eq!(refused.out, "rejected r/sure\n", "{refused:?}");
    assert_eq!(run.wait().code, Some(1));
    assert_eq!(project.dagmar(&["logs", "r/back"]).out, "rolled back\n");
    assert!(project.dagmar(&["show", "r"]).out.contains("rejected by "));
    let timeline = project.dagmar(&["graph", "--timeline", "r"]).out;
    assert!(timeline.contains("class=\"bar failed\""), "{timeline}");
}

#[test]
fn an_approval_outlives_the_coordinator_of_a_cluster() {
    let mut cluster = Cluster::with(DEPLOY);
    assert_eq!(
        cluster.dagmar(&["run", "--run-id", "r", "--detach"]).code,
        Some(0)
    );

    let wait_for_approval_request = |cluster: &Cluster| {
        wait_until("the run waits", || {
            cluster
                .dagmar(&["why", "r"])
                .out
                .contains("Deploy to production?")
                .then_some(())
        });
    };

    wait_for_approval_request(&cluster);
    Cluster::kill(&mut cluster.coordinator);
    cluster.start_coordinator();
    wait_for_approval_request(&cluster);
    let approved = cluster.dagmar(&["approve", "r"]);
    assert_eq!(approved.code, Some(0), "{approved:?}");
    assert_eq!(cluster.dagmar(&["wait", "r"]).code, Some(0));
}
