//! Runs that must not stop a coordinator: quarantined ones, and those that cannot be archived.

use rustix::process::Signal;

use crate::support::cluster::{Cluster, wait_for_coordinator};
use crate::support::project::{RunningCommand, TestProject, wait_until};

const PIPELINE: &str = "
steps:
  a: {command: echo a secret of this run}
  b: {needs: [a], when: 1 < 2, command: 'true'}
  clean: {when: always(), command: 'true'}
";

/// Restarts the coordinator with these runs in quarantine, and returns the log of the one before.
fn restart(cluster: &mut Cluster, runs: &[&str]) -> String {
    let before = cluster.coordinator.take().expect("it runs");
    before.signal(Signal::KILL);
    let log = before.wait().err;
    let arguments = ["coordinator", "--data", "c", "--listen", &cluster.address];
    let mut command = cluster.project.command(&arguments);
    command.args(runs.iter().flat_map(|run| ["--quarantine", run]));
    cluster.coordinator = Some(RunningCommand::start(command));
    wait_for_coordinator(&cluster.project);
    log
}

/// Submits a run, and waits until its first step has ended: `apply` works in quarantine.
fn start_run(cluster: &Cluster, run: &str) {
    assert_eq!(
        cluster.dagmar(&["run", "--detach", "--run-id", run]).code,
        Some(0)
    );
    wait_until("the first step has ended", || {
        (status(cluster, run, "a") == "SUCCESS").then_some(())
    });
}

fn status(cluster: &Cluster, run: &str, step: &str) -> serde_json::Value {
    let log = cluster.dagmar(&["show", run, "-o", "json"]).out;
    let log: serde_json::Value = serde_json::from_str(&log).expect("it is JSON");
    log["steps"][step]["status"].clone()
}

fn is_archived(project: &TestProject, run: &str) -> bool {
    project.contains("c/history", run)
}

/// Lets another run pass all queues of the coordinator, behind the work for earlier runs.
fn run_another(cluster: &Cluster, run: &str) {
    assert_eq!(cluster.dagmar(&["run", "--run-id", run]).code, Some(0));
    wait_until("the other run is archived", || {
        is_archived(&cluster.project, run).then_some(())
    });
}

#[test]
fn a_quarantined_run_waits_and_continues_when_the_quarantine_is_lifted() {
    let mut cluster = Cluster::with(PIPELINE);
    restart(&mut cluster, &["waits", "ends"]);
    start_run(&cluster, "waits");
    start_run(&cluster, "ends");

    // One cancel is enough, although the closing step has a condition.
    assert_eq!(cluster.dagmar(&["cancel", "ends"]).code, Some(0));
    let log = restart(&mut cluster, &["waits", "ends"]);
    assert_eq!(log.matches("the run is quarantined").count(), 2, "{log}");

    run_another(&cluster, "other");
    assert_ne!(status(&cluster, "waits", "b"), "SUCCESS");
    assert!(!is_archived(&cluster.project, "ends"));

    for target in ["waits", "waits/b", "ends"] {
        let why = cluster.dagmar(&["why", target]);
        assert!(why.out.contains("the run is quarantined"), "{why:?}");
    }
    assert!(
        !cluster
            .dagmar(&["why", "other"])
            .out
            .contains("quarantined")
    );

    let retried = cluster.dagmar(&["retry", "ends"]);
    assert!(
        retried.err.contains("without `--quarantine ends`"),
        "{retried:?}"
    );

    restart(&mut cluster, &[]);
    assert_eq!(cluster.dagmar(&["wait", "waits"]).code, Some(0));
    let archived = || {
        ["waits", "ends"]
            .iter()
            .all(|run| is_archived(&cluster.project, run))
    };
    wait_until("both runs are archived", || archived().then_some(()));
}

#[test]
fn a_quarantined_run_can_be_removed_with_its_output() {
    let mut cluster = Cluster::with(PIPELINE);
    restart(&mut cluster, &["bad"]);
    start_run(&cluster, "bad");
    assert_eq!(
        cluster.dagmar(&["logs", "bad/a"]).out,
        "a secret of this run\n"
    );

    // The output of a live run is stored when its worker leaves.
    Cluster::kill(&mut cluster.worker);
    let has_output = |project: &TestProject| project.contains("c/history", "a secret of this run");
    wait_until("the output is stored", || {
        has_output(&cluster.project).then_some(())
    });
    cluster.start_worker();
    assert!(
        cluster
            .dagmar(&["rm", "bad"])
            .err
            .contains("bad has not ended")
    );
    assert_eq!(cluster.dagmar(&["cancel", "bad"]).code, Some(0));

    cluster.dagmar(&["wait", "bad"]);
    let removed = cluster.dagmar(&["rm", "bad"]);
    assert_eq!(removed.code, Some(0), "{removed:?}");
    assert!(!has_output(&cluster.project));

    restart(&mut cluster, &[]);
    run_another(&cluster, "other");
    assert!(!cluster.dagmar(&["ls"]).out.contains("bad"));
}

#[test]
fn a_run_that_cannot_be_archived_stays_in_the_state() {
    let cluster = Cluster::with(PIPELINE);
    cluster.project.write("c/history", "no directory");
    for run in ["first", "second"] {
        assert_eq!(cluster.dagmar(&["run", "--run-id", run]).code, Some(0));
    }
    assert_eq!(status(&cluster, "first", "b"), "SUCCESS");
    cluster.project.remove("c/history");
    wait_until("the run is archived", || {
        is_archived(&cluster.project, "first").then_some(())
    });
}
