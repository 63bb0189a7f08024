//! A worker that leaves its host lets steps finish or save a checkpoint, and reports the stopped ones.
//!
//! These workers would be declared lost only after a day, so no test passes by waiting for that.

use std::fs;

use rustix::process::Signal;

use crate::support::cluster::Cluster;
use crate::support::monitoring::cluster_with_store;
use crate::support::project::{RunningCommand, wait_until};

/// Saves a checkpoint only on SIGTERM, and then exits with 0 although its work is not done.
const TRAINING: &str = r#"
steps:
  train:
    requires: {kind: spot}
    command: |
      if [ -e $DAGMAR_CHECKPOINT/state ]; then echo continued >> $dir/marks; exit; fi
      trap 'touch $DAGMAR_CHECKPOINT/state; echo saved >> $dir/marks; exit 0' TERM
      echo began >> $dir/marks
      until [ -e $dir/go ]; do sleep 0.01 || true; done
      echo "finished" >> $dir/marks
"#;

fn spawn_spot_worker(cluster: &Cluster, data: &str, flags: &[&str]) -> RunningCommand {
    let common = ["--data", data, "--label=kind=spot", "--lost-after=1d"];
    cluster.spawn_worker(&[&common, flags].concat())
}

/// Returns the worker on which the step runs.
fn start_step(cluster: &Cluster, flags: &[&str]) -> RunningCommand {
    let worker = spawn_spot_worker(cluster, "first", flags);
    let dir = format!("dir={}", cluster.project.path("").display());
    let output = cluster.dagmar(&["run", "--run-id", "r", "--detach", "-p", &dir]);
    assert_eq!(output.code, Some(0), "{output:?}");
    wait_until("the step runs", || {
        (cluster.project.read("marks") == "began\n").then_some(())
    });
    worker
}

#[track_caller]
fn assert_run_ends(cluster: &Cluster, exit_code: i32, marks: &str) {
    let output = cluster.dagmar(&["wait", "r"]);
    assert_eq!(output.code, Some(exit_code), "{output:?}");
    assert_eq!(cluster.project.read("marks"), marks);
}

#[test]
fn a_stopped_step_continues_elsewhere_from_its_last_checkpoint() {
    for (signal, flag) in [
        (Signal::INT, "--drain-timeout=1d"),
        (Signal::TERM, "--drain-timeout=1s"),
    ] {
        let cluster = Cluster::with(TRAINING);
        let first = start_step(&cluster, &[flag]);
        let _second = spawn_spot_worker(&cluster, "second", &[]);

        first.signal(signal);
        assert_eq!(first.wait().code, Some(0));
        assert_run_ends(&cluster, 0, "began\nsaved\ncontinued\n");
    }
}

#[test]
fn the_last_checkpoint_waits_for_the_store() {
    let cluster = cluster_with_store(TRAINING);
    let first = start_step(&cluster, &["--stop-timeout=1d"]);
    let store = cluster.project.path("store");
    let unmounted = cluster.project.path("unmounted");

    fs::rename(&store, &unmounted).expect("the store exists");
    first.signal(Signal::INT);
    wait_until("the checkpoint waits", || {
        cluster.dagmar(&["why", "r"]).out.find("cannot upload")
    });
    fs::rename(&unmounted, &store).expect("the store was moved");

    assert_eq!(first.wait().code, Some(0));
    let _second = spawn_spot_worker(&cluster, "second", &[]);
    assert_run_ends(&cluster, 0, "began\nsaved\ncontinued\n");
}

#[test]
fn a_draining_worker_lets_its_step_finish() {
    let cluster = Cluster::with(TRAINING);
    let worker = start_step(&cluster, &["--drain-timeout=1d"]);
    worker.signal(Signal::TERM);
    wait_until("the worker offers no CPUs", || {
        cluster
            .dagmar(&["worker", "ls"])
            .out
            .contains("/0 ")
            .then_some(())
    });

    cluster.project.write("go", "");
    assert_eq!(worker.wait().code, Some(0));
    assert_run_ends(&cluster, 0, "began\nfinished\n");
}

#[test]
fn a_step_that_ignores_sigterm_is_killed_and_not_repeated_unless_idempotent() {
    let cluster = Cluster::with(
        "
steps:
  charge:
    requires: {kind: spot}
    idempotent: false
    command: trap '' TERM; echo began >> $dir/marks; sleep 1000
",
    );
    let worker = start_step(&cluster, &["--stop-timeout=1s"]);
    worker.signal(Signal::INT);
    assert_eq!(worker.wait().code, Some(0));
    assert_run_ends(&cluster, 1, "began\n");
}
