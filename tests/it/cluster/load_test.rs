//! The load test of `tests/bench` measures a cluster, never fakes real work, and leaves nothing behind.

use std::process::{Command, Stdio};

use rustix::process::Signal;
use serde_json::Value as Json;

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::cluster::{Cluster, IDLE_PIPELINE};
use crate::support::project::{RunningCommand, wait_until};

fn spawn(cluster: &Cluster, flags: &str) -> RunningCommand {
    let mut command = Command::new(env!("CARGO_BIN_EXE_load-test"));
    command
        .args(["--on", &cluster.address])
        .args(flags.split_whitespace())
        .current_dir(cluster.project.path(""))
        // A test that is killed leaves the directories of its workers.
        .env("TMPDIR", cluster.project.path("c"))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    RunningCommand::start(command)
}

/// Starts a test that lasts until it is stopped. Returns it with the name of its first namespace.
fn start(cluster: &Cluster, flags: &str) -> (RunningCommand, String) {
    let test = spawn(cluster, &format!("--duration 1h -o json {flags}"));
    let namespace = wait_until("the load test has a namespace", || {
        let listed = cluster.dagmar(&["namespace", "ls"]).out;
        let mut words = listed.split_whitespace();
        words
            .find(|word| word.starts_with("load-test-"))
            .map(str::to_owned)
    });
    (test, namespace)
}

fn wait_for_run(cluster: &Cluster, namespace: &str, run: &str) {
    wait_until("the run is submitted", || {
        let shown = cluster.dagmar(&["show", run, "--namespace", namespace]);
        (shown.code == Some(0)).then_some(())
    });
}

fn assert_nothing_is_left(cluster: &Cluster) {
    for kind in ["namespace", "worker", "member"] {
        let listed = cluster.dagmar(&[kind, "ls", "-o", "json"]);
        assert!(!listed.out.contains("load-test"), "{listed:?}");
        assert_success(listed);
    }
}

#[test]
fn a_mixed_load_is_measured_and_removed() {
    let cluster = Cluster::with(IDLE_PIPELINE);
    let flags = "--workers 4 --cpus 2 --runs 4 --width 2 --step-time 100ms --shapes 3 \
                 --namespaces 2 --oversized 2 --urgent 2 --removed-workers 2 --churn 60 \
                 --viewers 4 --source-address 127.0.0.2 --source-address 127.0.0.3";
    let (test, namespace) = start(&cluster, flags);
    // The last of these is submitted only when several rounds of runs have ended.
    for run in ["urgent", "run-20"] {
        wait_for_run(&cluster, &namespace, run);
        assert_success(cluster.dagmar(&["wait", run, "--namespace", &namespace]));
    }

    test.signal(Signal::INT);
    let output = test.wait();
    assert_eq!(output.code, Some(130), "{output:?}");
    let report: Json = serde_json::from_str(&output.out).unwrap();
    assert_eq!(report["simulated"]["repeated_steps"], 0);
    assert_eq!(report["simulated"]["urgent_starts"]["count"], 2);
    let requests = report["requests"].as_object().unwrap();
    assert!(requests.contains_key("OverviewService/ListAttentionItems"));
    for (method, requests) in requests {
        assert_eq!(requests["failed"], 0, "{method}: {requests}");
    }
    assert_nothing_is_left(&cluster);
}

#[test]
fn other_work_ends_a_load_test_and_prevents_the_next() {
    let cluster = Cluster::with(IDLE_PIPELINE);
    let (test, namespace) = start(&cluster, "--workers 1 --runs 1 --exclusive 1");
    wait_for_run(&cluster, &namespace, "run-0");

    assert_success(cluster.dagmar(&["run", "--detach", "--run-id", "real"]));
    let refusal = ["open runs in the namespace `default`"];
    assert_exit(test.wait(), 1, &refusal);
    assert_exit(spawn(&cluster, "").wait(), 1, &refusal);

    assert_success(cluster.dagmar(&["approve", "real"]));
    assert_success(cluster.dagmar(&["wait", "real"]));
    assert_success(cluster.dagmar(&["deploy", "pipeline.yaml"]));
    assert_exit(spawn(&cluster, "").wait(), 1, &["deployed pipelines"]);
    assert_nothing_is_left(&cluster);
}

#[test]
fn a_real_run_in_the_namespace_of_a_load_test_is_neither_faked_nor_removed() {
    let cluster = Cluster::with(IDLE_PIPELINE);
    let (test, namespace) = start(&cluster, "--workers 1 --runs 0");
    let name = namespace.strip_suffix("-1").unwrap();
    let pipeline =
        format!("steps: {{fails: {{command: 'exit 3', requires: {{load-test: {name}}}}}}}");
    cluster.project.write("pipeline.yaml", &pipeline);

    assert_success(cluster.dagmar(&[
        "run",
        "--detach",
        "--run-id",
        "real",
        "--namespace",
        &namespace,
    ]));
    assert_exit(test.wait(), 1, &["other work: the run real", "is kept"]);
    // Only an open run can be cancelled.
    assert_success(cluster.dagmar(&["cancel", "real", "--namespace", &namespace]));
    assert_exit(
        cluster.dagmar(&["wait", "real", "--namespace", &namespace]),
        3,
        &[],
    );
}

#[test]
fn a_killed_load_test_is_cleaned_up_later() {
    let cluster = Cluster::with(IDLE_PIPELINE);
    let (test, namespace) = start(&cluster, "--workers 2 --runs 2 --step-time 1h");
    wait_for_run(&cluster, &namespace, "run-1");
    test.signal(Signal::KILL);
    test.wait();

    let lookalike = "load-test-0123abcd-1";
    assert_success(cluster.dagmar(&["namespace", "create", lookalike]));
    let cleaned = spawn(&cluster, "--clean-up").wait();
    assert_eq!(cleaned.out, "removed 1 load test\n", "{cleaned:?}");
    assert_success(cluster.dagmar(&["namespace", "rm", lookalike]));
    assert_nothing_is_left(&cluster);
}
