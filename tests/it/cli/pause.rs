//! `dagmar pause`: running steps finish, and no others start before `dagmar resume`.

use rustix::process::Signal;

use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, TestProject, wait_until};

/// The first step ends when there is a file `go`.
const STEPS: &str = "
parameters: {dir: .}
steps:
  one: {command: 'echo one >> $dir/ran; until [ -e $dir/go ]; do sleep 0.01; done'}
  two: {needs: [one], command: 'echo two >> $dir/ran'}
";

/// Pauses the run during its first step, and returns when that has ended.
fn pause(project: &TestProject, dagmar: &dyn Fn(&[&str]) -> CommandOutput) {
    wait_until("the first step runs", || {
        project.path("ran").exists().then_some(())
    });
    let paused = dagmar(&["pause", "r"]);
    assert_eq!(paused.code, Some(0), "{paused:?}");

    project.write("go", "");
    wait_until("the first step has ended", || {
        dagmar(&["show", "r/one"])
            .out
            .contains("✓ done")
            .then_some(())
    });
    let why = dagmar(&["why", "r"]).out;
    assert!(why.contains("the run is paused"), "{why}");
    assert!(
        why.contains("r/two  ready, waiting for the run to be resumed"),
        "{why}"
    );
    assert!(dagmar(&["ls"]).out.contains("paused"));
    assert_eq!(project.read("ran"), "one\n");
}

#[test]
fn a_paused_run_continues_on_resume() {
    let project = TestProject::with(STEPS);
    let run = project.start(&["run", "--run-id", "r"]);
    pause(&project, &|arguments| project.dagmar(arguments));
    let resumed = project.dagmar(&["resume", "r"]);
    assert_eq!(
        (resumed.code, &*resumed.out),
        (Some(0), "resumed r\n"),
        "{resumed:?}"
    );
    assert_eq!(run.wait().code, Some(0));
    assert_eq!(project.read("ran"), "one\ntwo\n");

    let ended = project.dagmar(&["pause", "r"]);
    assert!(ended.err.contains("r has ended"), "{ended:?}");
}

#[test]
fn a_run_that_was_killed_in_a_pause_is_resumed_once() {
    let project = TestProject::with(STEPS);
    let run = project.start(&["run", "--run-id", "r"]);
    pause(&project, &|arguments| project.dagmar(arguments));
    run.signal(Signal::KILL);
    run.wait();
    assert_eq!(project.dagmar(&["resume", "r"]).code, Some(0));
    assert_eq!(project.read("ran"), "one\ntwo\n");
}

#[test]
fn a_paused_run_continues_with_a_changed_pipeline() {
    let project = TestProject::with(STEPS);
    let run = project.start(&["run", "--run-id", "r"]);
    pause(&project, &|arguments| project.dagmar(arguments));
    assert_eq!(project.dagmar(&["retry", "r", "none.yaml"]).code, Some(2));
    assert!(
        !project.dagmar(&["ls"]).out.contains("cancelled"),
        "a refusal changes nothing"
    );

    project.write("pipeline.yaml", &STEPS.replace("echo two", "echo changed"));
    let retried = project.dagmar(&["retry", "r"]);
    assert_eq!(retried.code, Some(0), "{retried:?}");
    assert_eq!(
        run.wait().code,
        Some(3),
        "its first process reports the cancellation"
    );
    assert_eq!(project.read("ran"), "one\nchanged\n");
}

#[test]
fn closing_steps_wait_for_the_end_of_the_retried_run() {
    let steps = format!("{STEPS}  close: {{when: always(), command: 'echo close >> $dir/ran'}}\n");
    let changed = steps.replace("echo two", "echo changed");
    let retry = |project: &TestProject, dagmar: &dyn Fn(&[&str]) -> CommandOutput| {
        pause(project, dagmar);
        project.write("pipeline.yaml", &changed);
        let planned = dagmar(&["retry", "r", "--dry-run"]);
        assert!(planned.out.contains("two    runs: command"), "{planned:?}");

        project.write("pipeline.yaml", "steps: {one: {comand: 'true'}}");
        let refused = dagmar(&["retry", "r"]);
        assert_eq!(refused.code, Some(2), "{refused:?}");
        assert!(
            dagmar(&["why", "r"]).out.contains("the run is paused"),
            "{refused:?}"
        );

        project.write("pipeline.yaml", &changed);
        let retried = dagmar(&["retry", "r"]);
        assert_eq!(retried.code, Some(0), "{retried:?}");
        assert!(!retried.err.contains("was cancelled"), "{retried:?}");
        assert_eq!(project.read("ran"), "one\nchanged\nclose\n");
    };

    let project = TestProject::with(&steps);
    let run = project.start(&["run", "--run-id", "r"]);
    retry(&project, &|arguments| project.dagmar(arguments));
    run.wait();

    let cluster = Cluster::with(&steps);
    let dir_param = format!("dir={}", cluster.project.path("").display());
    let started = cluster.dagmar(&["run", "--detach", "--run-id", "r", "-p", &dir_param]);
    assert_eq!(started.code, Some(0), "{started:?}");
    retry(&cluster.project, &|arguments| cluster.dagmar(arguments));
}

#[test]
fn a_run_on_a_cluster_is_paused_too() {
    let cluster = Cluster::with(STEPS);
    let dir_param = format!("dir={}", cluster.project.path("").display());
    let started = cluster.dagmar(&["run", "--detach", "--run-id", "r", "-p", &dir_param]);
    assert_eq!(started.code, Some(0), "{started:?}");
    pause(&cluster.project, &|arguments| cluster.dagmar(arguments));
    assert_eq!(cluster.dagmar(&["resume", "r"]).out, "resumed r\n");
    assert_eq!(cluster.dagmar(&["wait", "r"]).code, Some(0));
    assert_eq!(cluster.project.read("ran"), "one\ntwo\n");
    let refused = cluster.dagmar(&["resume", "r"]);
    assert_ne!(refused.code, Some(0), "{refused:?}");
}

#[test]
fn a_paused_run_that_is_sent_continues_in_only_one_place() {
    let project = TestProject::with(STEPS);
    let cluster = Cluster::in_project(TestProject::new());
    let dir_param = format!("dir={}", project.path("").display());
    let run = project.start(&["run", "--run-id", "r", "-p", &dir_param]);
    pause(&project, &|arguments| project.dagmar(arguments));
    std::fs::File::create(project.path("large"))
        .unwrap()
        .set_len(1 << 30)
        .unwrap();
    let refused = project.dagmar(&["send", "r", &cluster.address]);
    assert!(refused.err.contains("E0155"), "{refused:?}");
    assert!(
        project
            .dagmar(&["why", "r"])
            .out
            .contains("the run is paused")
    );

    project.remove("large");
    let sent = project.dagmar(&["send", "r", &cluster.address]);
    assert_eq!(sent.code, Some(0), "{sent:?}");

    run.wait();
    let sent_to = format!("sent to {}", cluster.address);
    assert!(project.dagmar(&["ls"]).out.contains(&sent_to));

    let refused = project.dagmar(&["retry", "r"]);
    assert!(refused.err.contains(&sent_to), "{refused:?}");
    assert_eq!(project.read("ran"), "one\ntwo\n");
}
