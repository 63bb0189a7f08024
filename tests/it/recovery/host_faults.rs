//! Faults of the host during a run: steps wait until they can start, and lost output is reported.

use std::fs;

use crate::support::project::{TestProject, wait_until};

/// Each step waits for a file of its own name.
const WAITING: &str = "
steps:
  one:
    command: |
      echo one >> ran; until [ -e one ]; do sleep 0.01; done
      echo said; echo a=1 >> $DAGMAR_OUTPUT
  two: {needs: [one], command: 'echo two >> ran; until [ -e two ]; do sleep 0.01; done'}
";

/// Puts a plain file where the worker expects a directory, so that it cannot write there.
fn block(project: &TestProject, directory: &str) {
    fs::rename(project.path(directory), project.path("aside")).expect("the directory is there");
    project.write(directory, "");
}

fn unblock(project: &TestProject, directory: &str) {
    project.remove(directory);
    fs::rename(project.path("aside"), project.path(directory)).expect("the directory is writable");
}

#[test]
fn a_step_waits_while_its_host_cannot_start_it_and_why_says_so() {
    let project = TestProject::with(WAITING);
    let owner = project.start_run("r");
    wait_until("the first step runs", || {
        (project.read("ran") == "one\n").then_some(())
    });

    // Only new parameters are blocked: the first step's outputs are stored next to them.
    let tasks = ".dagmar/live/r/tasks";
    let parameters = format!("{tasks}/{}/parameters", project.list(tasks)[0]);
    block(&project, &parameters);
    project.write("one", "");
    wait_until("`why` names the fault", || {
        let why = project.dagmar(&["why", "r"]).out;
        why.contains("no step can start on this host: cannot write the parameter files")
            .then_some(())
    });
    unblock(&project, &parameters);
    project.write("two", "");
    let output = owner.wait();
    assert_eq!(output.code, Some(0), "{}", output.err);
    assert_eq!(project.read("ran"), "one\ntwo\n");
    assert!(
        output.err.contains("cannot start steps: cannot write"),
        "{}",
        output.err
    );
    assert!(
        output.err.contains("steps can start again"),
        "{}",
        output.err
    );
}

#[test]
fn output_that_cannot_be_written_is_reported_at_the_end() {
    let project = TestProject::with(WAITING);
    let owner = project.start_run("r");
    wait_until("the first step runs", || {
        (project.read("ran") == "one\n").then_some(())
    });
    let logs = ".dagmar/live/r/logs";
    block(&project, logs);
    project.write("one", "");
    wait_until("the second step runs", || {
        (project.read("ran") == "one\ntwo\n").then_some(())
    });
    unblock(&project, logs);
    project.write("two", "");
    let output = owner.wait();
    assert_eq!(output.code, Some(0), "{}", output.err);

    let warning = "warning: some step logs were lost: cannot write to";
    assert!(output.err.contains(warning), "{}", output.err);
}
