//! Functions that wait for their calls, beside other local runs and on a drained worker.

use crate::support::assertions::assert_success;
use crate::support::cluster::Cluster;
use crate::support::project::{RunningCommand, TestProject, wait_until};

/// Writes `RUN.py`. Its function adds a line to the file `RUN`, and makes a call once `go` exists.
fn write_program(project: &TestProject, run: &str, function_options: &str, call_options: &str) {
    let started = project.path(run);
    let go = project.path("go");
    let program = format!(
        "
import os, time
import dagmar as dg

@dg.task({call_options})
def inner() -> int:
    return 1

@dg.dynamic({function_options})
async def outer() -> int:
    with open({started:?}, 'a') as file:
        print('started', file=file)
    while not os.path.exists({go:?}):
        time.sleep(0.01)
    return await inner()

@dg.pipeline
def flow():
    return outer()
"
    );
    project.write(&format!("{run}.py"), &program);
}

fn wait_for_start(project: &TestProject, run: &str) {
    wait_until("the function has started", || {
        project.read(run).contains("started").then_some(())
    });
}

/// Two runs each hold one thing, and call a task that needs the other. Exactly one must fail.
fn check_crossed_runs(project: &TestProject, first: &str, second: &str, gpus: &[&str]) {
    let devices = gpus
        .iter()
        .map(|name| format!("GPU-{}-{name}", std::process::id()));
    let devices = Vec::from_iter(devices).join(",");
    write_program(project, "one", first, second);
    write_program(project, "two", second, first);
    let runs = ["one", "two"].map(|run| {
        let file = format!("{run}.py");
        let mut command = project.command(&["run", &file, "--run-id", run, "--jobs", "1"]);
        command.env("CUDA_VISIBLE_DEVICES", &devices);
        let running = RunningCommand::start(command);
        wait_for_start(project, run);
        running
    });
    project.write("go", "");

    let [one, two] = runs.map(RunningCommand::wait);
    let (failed, holder) = match (one.code, two.code) {
        (Some(1), Some(0)) => (one, "two/outer"),
        (Some(0), Some(1)) => (two, "one/outer"),
        _ => panic!("{one:?}\n{two:?}"),
    };
    let text = format!("{}{}", failed.out, failed.err);
    assert!(text.contains("deadlock") && text.contains(holder), "{text}");
}

#[test]
fn a_deadlock_of_local_runs_through_a_mutex_and_a_gpu_ends() {
    check_crossed_runs(&TestProject::new(), "mutex='db'", "gpus=1", &["crossed"]);
}

#[test]
fn a_deadlock_of_local_runs_through_gpus_ends() {
    check_crossed_runs(&TestProject::new(), "gpus=1", "gpus=1", &["left", "right"]);
}

#[test]
fn a_deadlock_of_local_runs_through_two_pools_ends() {
    let project = TestProject::with("steps: {}");
    for pool in ["a", "b"] {
        assert_success(project.dagmar(&["pool", "set", pool, "1"]));
    }
    check_crossed_runs(&project, "pool='a'", "pool='b'", &[]);
}

#[test]
fn a_deadlock_of_local_runs_through_one_pool_ends() {
    let project = TestProject::with("steps: {}");
    assert_success(project.dagmar(&["pool", "set", "a", "2"]));
    check_crossed_runs(&project, "pool='a'", "pool='a'", &[]);
}

#[test]
fn the_only_worker_can_drain_under_a_waiting_function() {
    let cluster = Cluster::in_project(TestProject::new());
    write_program(&cluster.project, "one", "", "");
    assert_success(cluster.dagmar(&["run", "one.py", "--run-id", "one", "--detach"]));
    wait_for_start(&cluster.project, "one");

    let workers = cluster.dagmar(&["worker", "ls", "-o", "json"]).out;
    let workers: serde_json::Value = serde_json::from_str(&workers).unwrap();
    let worker = workers[0]["name"].as_str().unwrap();
    assert_success(cluster.dagmar(&["worker", "drain", worker]));
    cluster.project.write("go", "");
    wait_until("the function needs another worker", || {
        let why = cluster.dagmar(&["why", "one/outer"]);
        why.out.contains("drain").then_some(())
    });

    assert_success(cluster.dagmar(&["worker", "drain", worker, "--undo"]));
    assert_success(cluster.dagmar(&["wait", "one"]));
    assert_eq!(cluster.project.read("one"), "started\nstarted\n");
}
