//! Steps that kill the process running them: they fail after five crashes, and other steps succeed.

use crate::support::project::TestProject;

/// `victim` names the process that the step kills. Each start is logged, and then the step waits to
/// be killed.
fn killer_pipeline(victim: &str) -> String {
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

fn crash_count(project: &TestProject) -> usize {
    project
        .read("ran")
        .lines()
        .filter(|line| *line == "kills")
        .count()
}

#[track_caller]
fn assert_only_killer_failed(project: &TestProject) {
    assert_eq!(crash_count(project), 5);
    let record = project.run_log("r").expect("the run has ended");
    assert_eq!(record["steps"]["beside"]["status"], "SUCCESS", "{record}");
    assert_eq!(record["steps"]["kills"]["status"], "FAIL", "{record}");
    let shown = project.dagmar(&["show", "r"]).out;
    assert!(shown.contains("crash limit"), "{shown}");
}

#[test]
fn a_step_that_kills_its_supervisor_fails_after_five_crashes() {
    let project = TestProject::with(&killer_pipeline("$PPID"));
    let output = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(output.code, Some(1), "{}", output.err);
    assert_only_killer_failed(&project);
}

#[test]
fn a_step_that_kills_its_owner_fails_after_five_crashes() {
    // The owner is the parent of the supervisor, which is the parent of the step.
    let project = TestProject::with(&killer_pipeline(
        "$(sed 's/.*) . \\([0-9]*\\) .*/\\1/' /proc/$PPID/stat)",
    ));
    let mut output = project.dagmar(&["run", "--run-id", "r"]);
    for crashes in 1..=5 {
        assert_eq!(
            (output.code, crash_count(&project)),
            (None, crashes),
            "{}",
            output.err
        );
        project.wait_until_idle();
        output = project.dagmar(&["resume", "r"]);
    }
    assert_eq!(output.code, Some(1), "{}", output.err);
    assert_only_killer_failed(&project);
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
    let output = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(output.code, Some(0), "{}", output.err);
    assert_eq!(project.read("ran"), "after\n");

    let record = project.run_log("r").expect("the run has ended");
    let attempts = record["steps"]["after"]["attempts"]
        .as_array()
        .map(Vec::len);
    assert_eq!(attempts, Some(1), "no attempt was spent: {record}");
}
