//! `dagmar worker scale`: workers as jobs of a scheduler, here a program that runs them as processes.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use rustix::process::{Pid, Signal, kill_process};

use crate::support::cluster::Cluster;
use crate::support::project::{RunningCommand, TestProject, example, wait_until};

/// The plugin `dagmar-here`, which records requests and passes them on to the example plugin.
/// With `full`, its jobs never start. With `brief`, it refuses long jobs and shortens the others.
const PLUGIN: &str = r#"#!/usr/bin/env python3
import json, os, re, subprocess, sys
request = json.load(sys.stdin)
operation, config, job = request["operation"], request["config"], request["params"]
if operation == "submit":
    if "brief" in config:
        if job["time_limit_seconds"] >= 9000:
            sys.exit(1)
        job["script"] = re.sub(r"--ends-in \d+s", "--ends-in 900s", job["script"])
    if "full" in config:
        job["script"] = "exec sleep 20"
    line = "{cpus} cpus, {gpus} gpus, {time_limit_seconds} s,".format(**job)
    print(line, " ".join(job["arguments"]), file=open("asked", "a"))
status = subprocess.run(os.environ["EXAMPLE"], input=json.dumps(request), text=True).returncode
if operation == "cancel" and status == 0:
    print(job["name"], file=open("ended", "a"))
sys.exit(status)
"#;

const REQUIREMENTS: &str = "
steps:
  one: {command: 'true', timeout: 10s, resources: {cpus: 3, gpus: 1}}
  two: {command: 'true', requires: {zone: a}}
";

pub fn install(project: &TestProject, name: &str, text: &str) {
    project.write(name, text);
    fs::set_permissions(project.path(name), Permissions::from_mode(0o755)).expect("chmod");
}

/// Starts an autoscaler with the project's programs in its PATH.
fn scale(cluster: &Cluster, flags: &[&str]) -> RunningCommand {
    let mut command = cluster
        .project
        .command(&[&["worker", "scale", "--on", &cluster.address], flags].concat());
    let path = std::env::var("PATH").unwrap_or_default();
    command.env(
        "PATH",
        format!("{}:{path}", cluster.project.path("").display()),
    );
    command.env("EXAMPLE", example("plugins/dagmar-background"));
    RunningCommand::start(command)
}

fn has_jobs(project: &TestProject) -> bool {
    project
        .list("jobs")
        .iter()
        .any(|name| name.ends_with(".sh"))
}

#[test]
fn a_job_that_does_not_start_is_cancelled() {
    let project = TestProject::with("steps: {one: {command: 'true'}}");
    install(&project, "dagmar-here", PLUGIN);
    let mut cluster = Cluster::in_project(project);
    Cluster::kill(&mut cluster.worker);
    assert_eq!(
        cluster.dagmar(&["run", "--detach", "--run-id", "r"]).code,
        Some(0)
    );

    let full = [
        "--with",
        r#"exec:here {"full": true}"#,
        "--every",
        "100ms",
        "--start-within",
        "300ms",
    ];
    let scaler = scale(&cluster, &full);
    wait_until("the job is cancelled", || {
        (cluster.project.read("ended").lines().count() == 1).then_some(())
    });
    wait_until("its process has ended", || {
        (!has_jobs(&cluster.project)).then_some(())
    });
    scaler.signal(Signal::TERM);
    let output = scaler.wait();
    assert!(
        output.err.contains("because it did not start within 0.3s"),
        "{output:?}"
    );
}

#[test]
fn workers_scale_up_for_queued_steps_and_exit_when_idle() {
    let project = TestProject::with(REQUIREMENTS);
    install(&project, "dagmar-here", PLUGIN);
    let mut cluster = Cluster::in_project(project);
    Cluster::kill(&mut cluster.worker);
    assert_eq!(
        cluster.dagmar(&["run", "--detach", "--run-id", "r"]).code,
        Some(0)
    );

    let scale = |flags: &[&str]| {
        scale(
            &cluster,
            &[&["--with", "exec:here", "--idle", "1s"], flags].concat(),
        )
    };

    let output = scale(&["--once", "--", "--queue=long"]).wait();
    assert!(
        output.err.contains("for steps that need 1 CPU and zone=a"),
        "{output:?}"
    );
    assert_eq!(
        cluster.project.read("asked"),
        "3 cpus, 1 gpus, 3730 s, --queue=long\n",
        "{output:?}"
    );

    wait_until("the first step has run", || {
        let shown = cluster.dagmar(&["show", "r/one"]).out;
        shown.contains("✓ done").then_some(())
    });
    wait_until("its worker has gone", || {
        (!has_jobs(&cluster.project)).then_some(())
    });
    let scaler = scale(&["--label", "zone=a", "--every", "100ms"]);
    assert_eq!(cluster.dagmar(&["wait", "r"]).code, Some(0));

    wait_until("no worker is left", || {
        (cluster
            .dagmar(&["worker", "ls", "-o", "json"])
            .out
            .matches("dagmar-")
            .count()
            == 0)
            .then_some(())
    });
    scaler.signal(Signal::TERM);
    assert_eq!(scaler.wait().code, Some(0));
}

const LONG_AND_SHORT: &str = "
steps:
  one: {command: 'true', timeout: 9h}
  two: {command: 'true', timeout: 9h, needs: []}
  short: {command: 'true', timeout: 1h, needs: []}
";

#[test]
fn a_rejected_job_blocks_no_other_and_an_unusable_worker_is_not_duplicated() {
    let project = TestProject::with(LONG_AND_SHORT);
    install(&project, "dagmar-here", PLUGIN);
    let mut cluster = Cluster::in_project(project);
    Cluster::kill(&mut cluster.worker);
    wait_until("the worker is disconnected", || {
        (!cluster.dagmar(&["worker", "ls"]).out.contains("ready")).then_some(())
    });
    assert_eq!(
        cluster.dagmar(&["run", "--detach", "--run-id", "r"]).code,
        Some(0)
    );

    check_secret_names_reach_jobs(&cluster);
    // The worker's wrapper records its process id, so that the test can kill it.
    let dagmar = cluster
        .project
        .command(&[])
        .get_program()
        .to_string_lossy()
        .into_owned();
    install(
        &cluster.project,
        "noted",
        &format!("#!/bin/sh\necho $$ >pid\nexec '{dagmar}' \"$@\"\n"),
    );
    let once = [
        "--with",
        r#"exec:here {"brief": true}"#,
        "--once",
        "--max-workers",
        "2",
        "--program",
        "./noted",
    ];
    let output = scale(&cluster, &once).wait();
    assert!(
        output
            .err
            .contains("cannot submit a job with 1 CPU for 10h02m"),
        "{output:?}"
    );
    assert_ne!(output.code, Some(0));

    wait_until("the scaler reports what the worker lacks", || {
        let output = scale(&cluster, &once).wait();
        output
            .err
            .contains("it was started for: the job ends in")
            .then_some(())
    });
    let worker = cluster
        .project
        .read("pid")
        .trim()
        .parse()
        .ok()
        .and_then(Pid::from_raw);
    kill_process(worker.expect("the worker has started"), Signal::TERM)
        .expect("the worker is ours");
    assert_eq!(cluster.project.read("asked"), "1 cpus, 0 gpus, 7320 s, \n");

    wait_until("the worker has gone", || {
        (!has_jobs(&cluster.project)).then_some(())
    });
}

fn check_secret_names_reach_jobs(cluster: &Cluster) {
    for (with, secret, expected) in [
        ("slurm", "KEY", "USER,KEY"),
        ("k8s", "KEY", r#""key": "KEY""#),
        ("slurm", "KEY=hush", "without a value"),
    ] {
        let mut command =
            cluster
                .project
                .command(&["worker", "scale", "--on", &cluster.address, "--dry-run"]);
        command.args([
            "--with",
            with,
            "--secret",
            secret,
            "--image",
            "i",
            "--worker-token",
            "t",
        ]);
        command.env("KEY", "hush");
        let output = RunningCommand::start(command).wait();
        let all = output.out + &output.err;
        assert!(all.contains(expected) && !all.contains("hush"), "{all}");
    }
}
