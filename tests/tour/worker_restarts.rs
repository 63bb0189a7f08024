//! Worker daemons that are killed, restarted or stopped while a step runs.

use rustix::process::Signal;

use crate::support::cluster::Cluster;
use crate::support::project::{TestProject, wait_until};

/// The first step leaves a marker in the directory `dir` whenever it starts, and waits there
/// for a file `go`.
const LONG: &str = r#"
steps:
  long:
    command: |
      echo began >> $dir/marks
      echo before
      until [ -e $dir/go ]; do sleep 0.01; done
      export DAGMAR_PRM_exported=8
      echo result=7 >> $DAGMAR_OUTPUT
      echo 9 > made
      echo after
      touch $dir/over
    catalog: {put: [made]}
  next: {needs: [long], command: 'echo $result $exported $(cat made)', catalog: {get: [made]}}
"#;

fn start_run(cluster: &Cluster) {
    let dir_param = format!("dir={}", cluster.project.path("").display());
    let output = cluster.dagmar(&["run", "--run-id", "r", "--detach", "-p", &dir_param]);
    assert_eq!(output.code, Some(0), "{output:?}");
    wait_until("the step runs", || {
        (cluster.project.read("marks") == "began\n").then_some(())
    });
}

#[track_caller]
fn assert_completes_once(cluster: &Cluster) {
    let followed = cluster.dagmar(&["logs", "-f", "r"]);
    assert_eq!(followed.code, Some(0), "{followed:?}");
    assert_eq!(cluster.dagmar(&["logs", "r/long"]).out, "before\nafter\n");
    assert_eq!(cluster.dagmar(&["logs", "r/next"]).out, "7 8 9\n");
    assert_eq!(
        cluster.project.read("marks"),
        "began\n",
        "the step ran once"
    );
}

#[test]
fn a_killed_worker_continues_its_steps_after_a_restart() {
    let mut cluster = Cluster::with(LONG);
    start_run(&cluster);
    Cluster::kill(&mut cluster.worker);
    cluster.start_worker();
    cluster.project.write("go", "");
    assert_completes_once(&cluster);
    let workspaces = || cluster.project.list("w/workspaces");
    wait_until("no workspace is left", || {
        workspaces().is_empty().then_some(())
    });
}

#[test]
fn a_step_may_end_while_its_worker_is_restarted() {
    let mut cluster = Cluster::with(LONG);
    start_run(&cluster);
    let worker = cluster.worker.take().expect("it runs");
    worker.signal(Signal::TERM);
    assert_eq!(worker.wait().code, Some(0));
    cluster.project.write("go", "");
    wait_until("the step is over", || {
        cluster.project.path("over").exists().then_some(())
    });
    cluster.start_worker();
    assert_completes_once(&cluster);
}

#[test]
fn an_at_most_once_step_survives_a_worker_that_had_not_started_it() {
    let mut cluster =
        Cluster::with("steps: {once: {command: 'echo began >> $dir/marks', idempotent: false}}");
    // Without its first answer, a worker has no steps to forget.
    assert_eq!(
        cluster
            .dagmar(&["run", "--run-id", "first", "-p", "dir=."])
            .code,
        Some(0)
    );

    cluster
        .worker
        .as_ref()
        .expect("it runs")
        .signal(Signal::STOP);
    let dir_param = format!("dir={}", cluster.project.path("").display());
    let result = cluster.dagmar(&["run", "--run-id", "r", "--detach", "-p", &dir_param]);
    assert_eq!(result.code, Some(0), "{result:?}");

    wait_until("the frozen worker has the step", || {
        let workers = cluster.dagmar(&["worker", "ls", "-o", "json"]);
        workers.out.contains("\"steps\": 1").then_some(())
    });
    Cluster::kill(&mut cluster.worker);
    cluster.start_worker();
    let output = cluster.dagmar(&["wait", "r"]);
    assert_eq!(
        output.code,
        Some(0),
        "{output:?} {:?}",
        cluster.dagmar(&["why", "r"])
    );
    assert_eq!(cluster.project.read("marks"), "began\n");
}

#[test]
fn a_step_on_a_silent_worker_is_shown_as_running_by_a_new_coordinator() {
    let mut cluster = Cluster::with(LONG);
    start_run(&cluster);
    let worker = cluster.worker.as_ref().expect("it runs");
    worker.signal(Signal::STOP);
    Cluster::kill(&mut cluster.coordinator);
    cluster.start_coordinator();
    let why = cluster.dagmar(&["why", "r/long"]);
    assert!(
        why.out.contains("attempt 1 is running on worker"),
        "{why:?}"
    );

    cluster
        .worker
        .as_ref()
        .expect("it exists")
        .signal(Signal::CONT);
    cluster.project.write("go", "");
    assert_completes_once(&cluster);
}

#[test]
fn a_worker_that_is_interrupted_ends_its_steps() {
    let mut cluster = Cluster::with(LONG);
    start_run(&cluster);
    let worker = cluster.worker.take().expect("it runs");
    worker.signal(Signal::INT);
    assert_eq!(worker.wait().code, Some(0));
    Cluster::kill(&mut cluster.coordinator);
    cluster.project.wait_until_idle();
}

#[test]
fn dev_stop_ends_the_steps_of_a_killed_worker_too() {
    let project = TestProject::with(LONG);
    let dev = |arguments: &[&str]| {
        let output = project.dagmar(&[&["dev"], arguments, &["--data", "d"]].concat());
        assert_eq!(output.code, Some(0), "{arguments:?}: {output:?}");
        output.out
    };

    dev(&["--detach"]);
    let environment = dev(&["env"]);
    let address = environment
        .lines()
        .next()
        .and_then(|line| line.split_once('='));
    let (_, address) = address.expect("the first line is the address");
    let dir_param = format!("dir={}", project.path("").display());
    let token = ["--on", address, "--token-file", "d/coordinator-1/token"];
    let result = project.dagmar(&[&["run", "--detach", "-p", &dir_param], &token[..]].concat());
    assert_eq!(result.code, Some(0), "{result:?}");

    wait_until("the step runs", || {
        (project.read("marks") == "began\n").then_some(())
    });
    dev(&["kill", "worker-1"]);
    dev(&["stop"]);
    project.wait_until_idle();
}
