//! Approval steps, locally and on a cluster.

use std::process::Stdio;

use crate::support::cluster::Cluster;
use crate::support::project::{RunningCommand, TestProject, until};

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
fn begin(project: &TestProject, run: &str) -> RunningCommand {
    let mut command = project.command(&["run", "--run-id", run]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let working = RunningCommand::start(command);
    until("the run waits", || {
        let why = project.dagmar(&["why", run]).out;
        why.contains("waits for `dagmar approve r/sure`: Deploy to production?").then_some(())
    });
    working
}

#[test]
fn a_run_continues_when_its_step_is_approved() {
    let project = TestProject::with(DEPLOY);
    let run = begin(&project, "r");
    assert!(project.dagmar(&["show", "r"]).out.contains("dagmar approve r/sure"));
    until("the list tells it", || {
        project.dagmar(&["ls"]).out.contains("waits for approval: sure").then_some(())
    });
    let wrong = project.dagmar(&["approve", "r/build"]);
    assert_eq!(wrong.code, Some(7), "{wrong:?}");
    assert!(wrong.err.contains("dagmar approve r/sure"), "{wrong:?}");
    let approved = project.dagmar(&["approve", "r", "-m", "looks good"]);
    assert_eq!(approved.out, "r/sure is approved\n", "{approved:?}");
    let ended = run.end();
    assert_eq!(ended.code, Some(0), "{ended:?}");
    assert!(ended.err.contains("WAITING"), "{ended:?}");
    let shown = project.dagmar(&["show", "r"]).out;
    assert!(shown.contains("approved") && shown.contains("looks good"), "{shown}");
    assert_eq!(project.dagmar(&["logs", "r/deploy"]).out, "deployed\n");
    assert_eq!(project.dagmar(&["approve", "r"]).code, Some(7));
}

#[test]
fn a_refused_step_fails() {
    let project = TestProject::with(DEPLOY);
    let run = begin(&project, "r");
    let refused = project.dagmar(&["approve", "r/sure", "--refuse"]);
    assert_eq!(refused.out, "r/sure is refused\n", "{refused:?}");
    assert_eq!(run.end().code, Some(1));
    assert_eq!(project.dagmar(&["logs", "r/back"]).out, "rolled back\n");
    assert!(project.dagmar(&["show", "r"]).out.contains("refused by "));
    let timeline = project.dagmar(&["graph", "--timeline", "r"]).out;
    assert!(timeline.contains("class=\"bar failed\""), "{timeline}");
}

#[test]
fn an_approval_outlives_the_coordinator_of_a_cluster() {
    let mut cluster = Cluster::with(DEPLOY);
    assert_eq!(cluster.dagmar(&["run", "--run-id", "r", "--detach"]).code, Some(0));
    let waits = |cluster: &Cluster| {
        until("the run waits", || {
            cluster.dagmar(&["why", "r"]).out.contains("Deploy to production?").then_some(())
        });
    };
    waits(&cluster);
    Cluster::kill(&mut cluster.coordinator);
    cluster.start_coordinator();
    waits(&cluster);
    let approved = cluster.dagmar(&["approve", "r"]);
    assert_eq!(approved.code, Some(0), "{approved:?}");
    assert_eq!(cluster.dagmar(&["wait", "r"]).code, Some(0));
}
