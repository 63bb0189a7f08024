//! `--lost-after` of coordinators and workers.

use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::project::{RunningCommand, TestProject, wait_until};
use crate::support::workers::{ready_worker, without_workers, worker_entry};

#[test]
fn less_than_a_minute_is_refused() {
    let project = TestProject::new();
    for daemon in [&["coordinator"][..], &["worker", "--join", "127.0.0.1:1"]] {
        let output = project.dagmar(&[daemon, &["--lost-after", "59s"]].concat());
        assert!(
            output.code == Some(2) && output.err.contains("at least 60s"),
            "{output:?}"
        );
    }
}

#[test]
fn a_worker_has_its_own_setting_or_that_of_its_coordinator() {
    let mut cluster = without_workers("");
    let _plain = cluster.spawn_worker(&["--data", "p", "--name", "plain"]);
    let _spot = cluster.spawn_worker(&["--data", "s", "--name", "spot", "--lost-after", "60s"]);
    let wait_for_settings = |cluster: &Cluster, expected: [u64; 2]| {
        wait_until("the workers have their settings", || {
            let setting_of = |name| worker_entry(cluster, name)["lost_after_seconds"].clone();
            (["plain", "spot"].map(setting_of) == expected.map(|seconds| json!(seconds)))
                .then_some(())
        });
    };

    wait_for_settings(&cluster, [300, 60]);
    Cluster::kill(&mut cluster.coordinator);
    let arguments = ["coordinator", "--data", "c", "--listen", &cluster.address];
    let mut command = cluster.project.command(&arguments);
    command.args(["--lost-after", "2m"]);
    cluster.coordinator = Some(RunningCommand::start(command));
    wait_for_settings(&cluster, [120, 60]);
}

#[test]
fn the_retry_of_an_exclusive_step_waits_for_the_process_on_a_removed_worker() {
    let cluster = without_workers(
        "steps:\n  pay: {command: 'echo started; sleep 60', exclusive: true, idempotent: false}\n",
    );
    let _first = ready_worker(&cluster, "first");
    assert_eq!(
        cluster.dagmar(&["run", "--detach", "--run-id", "r"]).code,
        Some(0)
    );

    wait_until("the step has started", || {
        cluster
            .dagmar(&["logs", "r/pay"])
            .out
            .contains("started")
            .then_some(())
    });
    let _second = ready_worker(&cluster, "second");
    assert_eq!(cluster.dagmar(&["worker", "remove", "first"]).code, Some(0));
    assert_eq!(cluster.dagmar(&["wait", "r"]).code, Some(1));

    let _retry = cluster
        .project
        .start(&["retry", "r", "--step", "pay", "--on", &cluster.address]);
    wait_until("the retry waits", || {
        let why = cluster.dagmar(&["why", "r"]);
        why.out
            .contains("its lost process may still be running")
            .then_some(())
    });
}
