//! Steps with `nodes`, with real processes that meet at the address that they are given.

use dagmar_types::limits::CRASH_LIMIT;
use rustix::process::Signal;

use crate::support::assertions::assert_success;
use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, TestProject, wait_until};
use crate::support::workers::{ready_worker, without_workers};

const MEETING: &str = r#"
import os, socket

def meet():
    address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    if os.environ["RANK"] == "0":
        return socket.create_server(address).accept()[0].recv(99).decode()
    while (peer := socket.socket()).connect_ex(address):
        os.sched_yield()
    peer.send(f"{os.environ['RANK']} of {os.environ['WORLD_SIZE']}".encode())
    return object()
"#;

const TEN_JOBS: &str = "
steps:
  jobs:
    type: map
    matrix: {job: [0, 1, 2, 3, 4, 5, 6, 7, 8, 9]}
    branch:
      steps:
        meet: {command: meeting.meet, command_type: python, nodes: 2, returns: [heard]}
";

/// In the first attempt, rank 1 fails after the process of rank 0 has succeeded.
const LATE_FAILURE: &str = r#"
steps:
  train:
    nodes: 2
    retry: 2
    command: |
      echo "rank $RANK found [$(cat $DAGMAR_CHECKPOINT/state 2>/dev/null)]"
      echo "from $RANK" > $DAGMAR_CHECKPOINT/state
      if [ $RANK = 0 ]; then
        echo $$ > $dir/pid
      elif [ $DAGMAR_ATTEMPT = 1 ]; then
        until [ -s $dir/pid ] && ! kill -0 $(cat $dir/pid) 2>/dev/null; do sleep 0.01; done
        exit 3
      fi
"#;

/// A rank fails as soon as its peer is stopped, as it would with a broken connection.
const FRAGILE: &str = "
steps:
  train:
    nodes: 2
    command: |
      [ ! -e $dir/broken ] || exit 0
      trap 'touch $dir/broken; until [ -e $dir/go ]; do sleep 0.01; done' TERM
      echo $RANK >> $dir/started
      until [ -e $dir/broken ]; do sleep 0.01 || true; done
      exit 1
";

fn dir_parameter(project: &TestProject) -> String {
    format!("dir={}", project.path("").display())
}

fn check_ten_jobs(dagmar: impl Fn(&[&str]) -> CommandOutput) {
    let log = dagmar(&["show", "r", "-o", "json"]).out;
    let log: serde_json::Value = serde_json::from_str(&log).expect("a run log");
    assert_eq!(
        log["parameters"]["heard"],
        serde_json::json!(vec!["1 of 2"; 10])
    );
}

#[test]
fn ten_jobs_of_two_nodes_finish_on_three_workers() {
    let cluster = Cluster::with(TEN_JOBS);
    cluster.project.write("meeting.py", MEETING);
    let _workers = ["a", "b", "c"].map(|name| {
        cluster.spawn_worker(&["--data", name, "--cpus", "1", "--advertise", "127.0.0.1"])
    });
    assert_success(cluster.dagmar(&["run", "--run-id", "r"]));
    check_ten_jobs(|arguments| cluster.dagmar(arguments));
}

#[test]
fn local_ranks_meet_on_one_cpu() {
    let project = TestProject::with(TEN_JOBS);
    project.write("meeting.py", MEETING);
    assert_success(project.dagmar(&["run", "--run-id", "r", "--jobs", "1"]));
    check_ten_jobs(|arguments| project.dagmar(arguments));
}

fn check_late_failure(project: &TestProject, dagmar: impl Fn(&[&str]) -> CommandOutput) {
    assert_success(dagmar(&[
        "run",
        "--run-id",
        "r",
        "-p",
        &dir_parameter(project),
    ]));
    for rank in 0..2 {
        let log = dagmar(&["logs", &format!("r/train[{rank}]")]).out;
        assert_eq!(
            log,
            format!("rank {rank} found []\nrank {rank} found [from 0]\n")
        );
    }
    let shown = dagmar(&["show", "r/train:1"]).out;
    assert!(
        shown.contains("RANK") && shown.contains("exit 3"),
        "{shown}"
    );
}

#[test]
fn all_ranks_continue_from_the_checkpoint_of_rank_0() {
    let project = TestProject::with(LATE_FAILURE);
    check_late_failure(&project, |arguments| project.dagmar(arguments));

    let cluster = Cluster::with(LATE_FAILURE);
    let _workers = ["a", "b"].map(|name| ready_worker(&cluster, name));
    check_late_failure(&cluster.project, |arguments| cluster.dagmar(arguments));
}

#[test]
fn an_evicted_rank_costs_no_attempt_although_its_peer_fails_first() {
    let cluster = Cluster::with(FRAGILE);
    let project = &cluster.project;
    let workers = ["a", "b", "c"].map(|name| ready_worker(&cluster, name));
    assert_success(cluster.dagmar(&[
        "run",
        "--detach",
        "--run-id",
        "r",
        "-p",
        &dir_parameter(project),
    ]));
    wait_until("both ranks run", || {
        (project.read("started").lines().count() == 2).then_some(())
    });

    workers[0].signal(Signal::INT);
    wait_until("the peer has failed", || {
        cluster.dagmar(&["why", "r"]).out.find("have stopped")
    });
    project.write("go", "");
    assert_success(cluster.dagmar(&["wait", "r"]));
}

#[test]
fn keys_that_need_a_single_process_are_refused() {
    for (key, value) in [("cache", "true"), ("reuse", "true"), ("concurrency", "2")] {
        let step = format!("{{command: a.b, command_type: python, nodes: 2, {key}: {value}}}");
        let output = TestProject::with(&format!("steps: {{a: {step}}}")).dagmar(&["run"]);
        let expected = format!("`nodes` cannot be combined with `{key}`");
        assert!(output.err.contains(&expected), "{}", output.err);
    }
}

#[test]
fn evictions_do_not_count_as_crashes() {
    let command = "echo >> $dir/started; until [ -e $dir/go ]; do sleep 0.01; done";
    let cluster = without_workers(&format!(
        "steps: {{train: {{nodes: 2, command: '{command}'}}}}"
    ));
    let project = &cluster.project;
    let _staying = ready_worker(&cluster, "staying");
    let dir = dir_parameter(project);
    assert_success(cluster.dagmar(&["run", "--detach", "--run-id", "r", "-p", &dir]));

    for round in 1..=usize::from(CRASH_LIMIT) {
        let leaving = ready_worker(&cluster, &format!("spot-{round}"));
        wait_until("both ranks run", || {
            (project.read("started").lines().count() == 2 * round).then_some(())
        });
        leaving.signal(Signal::INT);
        leaving.wait();
    }
    project.write("go", "");
    let _last = ready_worker(&cluster, "last");
    assert_success(cluster.dagmar(&["wait", "r"]));
}

#[test]
fn only_rank_0_has_to_write_the_artifacts() {
    let cluster = Cluster::with(
        "
steps:
  train: {nodes: 2, command: '[ $RANK = 1 ] || echo weights > model', catalog: {put: [model]}}
  test: {needs: [train], command: grep weights model, catalog: {get: [model]}}
",
    );
    let _second = ready_worker(&cluster, "second");
    assert_success(cluster.dagmar(&["run"]));
    assert_success(cluster.project.dagmar(&["run"]));
}
