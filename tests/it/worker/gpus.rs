//! GPUs of local runs and shares of them. The devices are only names.

use rustix::process::Signal;
use serde_json::json;

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::cluster::Cluster;
use crate::support::project::{RunningCommand, TestProject, wait_until};

const HOLD: &str = "echo $CUDA_VISIBLE_DEVICES > seen; until [ -e go ]; do sleep 0.01; done";

/// A device that no other test on this host uses.
fn device(name: &str) -> String {
    format!("GPU-{}-{name}", std::process::id())
}

fn start(project: &TestProject, run: &str, devices: &str) -> RunningCommand {
    let mut command = project.command(&["run", "--run-id", run]);
    command.env("CUDA_VISIBLE_DEVICES", devices);
    RunningCommand::start(command)
}

fn holding(gpus: f64) -> TestProject {
    let step = json!({"command": HOLD, "resources": {"gpus": gpus}});
    TestProject::with(&json!({"steps": {"a": step}}).to_string())
}

fn seen(project: &TestProject) -> String {
    wait_until("the step has started", || {
        project.read("seen").strip_suffix('\n').map(str::to_owned)
    })
}

fn await_holder(project: &TestProject, run: &str, holder: &str) {
    wait_until("the run waits for a GPU", || {
        project
            .dagmar(&["why", run])
            .out
            .contains(holder)
            .then_some(())
    });
}

fn finish(project: &TestProject, run: RunningCommand) {
    project.write("go", "");
    assert_success(run.wait());
}

#[test]
fn runs_of_different_projects_do_not_get_the_same_gpu() {
    let both = format!("{},{}", device("a"), device("b"));
    let [first, second, third] = [1.0; 3].map(holding);
    let first_run = start(&first, "first", &both);
    assert_eq!(seen(&first), device("a"));
    let second_run = start(&second, "second", &both);
    assert_eq!(seen(&second), device("b"));

    let third_run = start(&third, "third", &both);
    await_holder(&third, "third", "held by second/a");
    second_run.signal(Signal::KILL);
    assert_eq!(seen(&third), device("b"));

    finish(&first, first_run);
    finish(&third, third_run);
}

#[test]
fn local_runs_share_a_gpu_until_it_is_full() {
    let gpu = device("shared");
    let [first, second, third] = [0.5, 0.25, 0.5].map(holding);
    let first_run = start(&first, "first", &gpu);
    let second_run = start(&second, "second", &gpu);
    assert_eq!(seen(&first), seen(&second));

    let third_run = start(&third, "third", &gpu);
    await_holder(&third, "third", "held by first/a");
    assert_success(third.dagmar(&["cancel", "third"]));
    assert!(third_run.wait().err.contains("waiting for a GPU"));
    assert!(!third.path("seen").exists());

    finish(&first, first_run);
    finish(&second, second_run);
}

#[test]
fn local_runs_get_a_gpu_in_the_order_in_which_they_have_asked() {
    let gpu = device("queue");
    // The third would fit beside the first at once.
    let projects = [0.5, 1.0, 0.5, 1.0].map(holding);
    let mut runs = vec![start(&projects[0], "first", &gpu)];
    seen(&projects[0]);
    for project in &projects[1..] {
        runs.push(start(project, "later", &gpu));
        await_holder(project, "later", "held by first/a");
    }
    // A run that came too early would hold the device, and the expected one would never start.
    for (project, run) in projects.iter().zip(runs) {
        seen(project);
        finish(project, run);
    }
}

#[test]
fn a_suspended_run_does_not_hold_up_the_queue() {
    let gpu = device("suspended");
    let [first, second, third] = [1.0; 3].map(holding);
    let first_run = start(&first, "first", &gpu);
    seen(&first);
    let second_run = start(&second, "second", &gpu);
    await_holder(&second, "second", "held by first/a");
    // It could be stopped while it has locked the registry, which would hold up all other tests.
    let registry = std::fs::File::open("/tmp/dagmar-gpus").unwrap();
    registry.lock().unwrap();
    second_run.signal(Signal::STOP);
    wait_until("the run is stopped", || {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", second_run.id())).ok()?;
        stat.contains(") T ").then_some(())
    });
    drop(registry);

    finish(&first, first_run);
    finish(&third, start(&third, "third", &gpu));
    second_run.signal(Signal::CONT);
    finish(&second, second_run);
}

#[test]
fn an_idle_resident_process_yields_its_gpu_to_another_run() {
    let gpu = device("resident");
    let resident = json!({
        "command_type": "python", "command": "work.f", "reuse": true, "resources": {"gpus": 0.5},
    });
    let mut steps = json!({"a": resident, "b": {"needs": ["a"], "command": HOLD}, "c": resident});
    steps["c"]["needs"] = json!(["b"]);
    let first = TestProject::with(&json!({"steps": steps}).to_string());
    first.write("work.py", "def f(): pass");
    let first_run = start(&first, "first", &gpu);
    seen(&first);

    let second = holding(1.0);
    finish(&second, start(&second, "second", &gpu));
    finish(&first, first_run);
}

#[test]
fn a_run_inside_a_step_uses_the_gpu_of_that_step() {
    let project = TestProject::new();
    let command = project.command(&[]);
    let argv = json!([command.get_program().to_str(), "run", "inner.yaml"]);
    let outer = json!({"steps": {"a": {"command": argv, "resources": {"gpus": 1}}}});
    project.write("pipeline.yaml", &outer.to_string());
    project.write(
        "inner.yaml",
        "steps: {a: {command: echo, resources: {gpus: 1}}}",
    );
    assert_success(start(&project, "r", &device("nested")).wait());
}

#[test]
fn a_local_run_does_not_wait_for_gpus_that_its_host_lacks() {
    let project = holding(0.5);
    assert_exit(start(&project, "r", "").wait(), 2, &["E0170", "`gpus`"]);

    let optional = |flag| {
        let step = json!({"when": "params.train", "command": "echo", "resources": {"gpus": 2}});
        let pipeline = json!({"parameters": {"train": flag}, "steps": {"a": step}});
        let project = TestProject::with(&pipeline.to_string());
        start(&project, "r", &device("only")).wait()
    };
    assert_success(optional(false));
    assert_exit(optional(true), 1, &["2 GPUs, but this machine has 1 GPU"]);
}

#[test]
fn shares_fill_the_gpus_of_a_worker() {
    let command = "echo $CUDA_VISIBLE_DEVICES >> $dir/seen
                   until [ $(wc -l < $dir/seen) = 4 ]; do sleep 0.01; done";
    let step = json!({"command": command, "resources": {"cpus": 0.1, "gpus": 0.5}});
    let steps = json!({"a": step, "b": step, "c": step, "d": step});
    let cluster = Cluster::with(&json!({"steps": steps}).to_string());
    let _worker =
        cluster.spawn_worker(&["--data", "gpus", "--name", "big", "--resource", "gpus=2"]);

    let dir = format!("dir={}", cluster.project.path("").display());
    assert_success(cluster.dagmar(&["run", "-p", &dir]));
    let seen = cluster.project.read("seen");
    let mut devices: Vec<&str> = seen.lines().collect();
    devices.sort_unstable();
    assert_eq!(devices, ["0", "0", "1", "1"]);
}
