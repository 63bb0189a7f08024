//! Steps that kill the process running them: they fail after five crashes, and other steps succeed.

use crate::support::project::TestProject;

/// `victim` names the process that the step kills. Each start is logged, and then the step waits to
/// be killed.
fn killer(victim: &str) -> String {
    format!(
        "
steps:
  beside: {{command: 'echo beside >> ran; sleep 0.2', resources: {{cpus: 0.1}}}}
  kills:
    resources: {{cpus: 0.1}}
    command: |
      until [ -s ran ]; do sleep 0.01; done
      echo kills >> ran
      kill -9 {victim}
      sleep 60
"
    )
}

fn deaths(project: &TestProject) -> usize {
    project.read("ran").lines().filter(|line| *line == "kills").count()
}

#[track_caller]
fn check_blame(project: &TestProject) {
    assert_eq!(deaths(project), 5);
    let record = project.record("r").expect("the run has ended");
    assert_eq!(record["steps"]["beside"]["status"], "SUCCESS", "{record}");
    assert_eq!(record["steps"]["kills"]["status"], "FAIL", "{record}");
    let shown = project.dagmar(&["show", "r"]).out;
    assert!(shown.contains("crash limit"), "{shown}");
}

#[test]
fn a_step_that_kills_its_supervisor_fails_at_the_fifth_death() {
    let project = TestProject::with(&killer("$PPID"));
    let done = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(done.code, Some(1), "{}", done.err);
    check_blame(&project);
}

#[test]
fn a_step_that_kills_its_owner_fails_at_the_fifth_death() {
    // The owner is the parent of the supervisor, which is the parent of the step.
    let project =
        TestProject::with(&killer("$(sed 's/.*) . \\([0-9]*\\) .*/\\1/' /proc/$PPID/stat)"));
    let mut done = project.dagmar(&["run", "--run-id", "r"]);
    for life in 1..=5 {
        assert_eq!((done.code, deaths(&project)), (None, life), "{}", done.err);
        project.until_nothing_runs();
        done = project.dagmar(&["resume", "r"]);
    }
    assert_eq!(done.code, Some(1), "{}", done.err);
    check_blame(&project);
}

/// The supervisor may open no more files for two seconds.
#[test]
fn a_step_that_the_host_cannot_start_is_tried_again() {
    let project = TestProject::with(
        "
steps:
  limit:
    resources: {cpus: 0.1}
    command: |
      prlimit --pid $PPID --nofile=3:4096
      touch limited
      sleep 2
      prlimit --pid $PPID --nofile=1024:4096
  gate: {command: 'until [ -e limited ]; do sleep 0.01; done', resources: {cpus: 0.1}}
  after: {command: 'echo after >> ran', needs: [gate]}
",
    );
    let done = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(done.code, Some(0), "{}", done.err);
    assert_eq!(project.read("ran"), "after\n");
    let record = project.record("r").expect("the run has ended");
    let attempts = record["steps"]["after"]["attempts"].as_array().map(Vec::len);
    assert_eq!(attempts, Some(1), "no attempt was spent: {record}");
}
