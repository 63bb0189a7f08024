//! The limits of steps on a cluster, with the cgroups of this machine and with the watchdog.
//! `tests/deploy/cgroup_v2` runs a worker under systemd, on a kernel with cgroups of version 2.

use std::os::unix::fs::symlink;
use std::path::Path;

use serde_json::Value as Json;

use crate::out_of_memory::oom_killer;
use crate::support::cluster::Cluster;
use crate::support::isolation::{self, run};
use crate::support::project::{TestProject, wait_until};
use crate::support::workers::{attempts, wait_for_status, worker_entry};
use crate::tools::small_disk::SmallDisk;
use crate::tools::{require, require_root};

const WORK: &str = r#"
import os, signal

def hold(mib):
    """Waits for its death in the first attempt, since a watchdog needs time to notice."""
    held = b"x" * (mib << 20)
    if os.environ["DAGMAR_ATTEMPT"] == "1":
        signal.pause()

def hog():
    hold(200)

def spread():
    """No process is above 100 MB, but all together are."""
    if os.environ["DAGMAR_ATTEMPT"] == "1":
        os.fork()
        os.fork()
    hold(40)

def share():
    """The processes share 40 MiB, which must count once."""
    held = b"x" * (40 << 20)
    for _ in range(6):
        if os.fork() == 0:
            signal.pause()
    sum(range(20_000_000))

def cgroups():
    print(open("/proc/self/cgroup").read())
"#;

fn cluster(flags: &[&str]) -> Cluster {
    require_root();
    let limits = [
        "--name",
        "w",
        "--task-user",
        "65534",
        "--max-processes",
        "40",
    ];
    let cluster = isolation::cluster(&[&limits, flags].concat(), &[]);

    // The task user may be unable to read the Python in root's PATH.
    symlink("/usr/bin/python3", cluster.project.path("host/python3")).expect("host is writable");
    cluster.project.write("work.py", WORK);
    wait_for_status(&cluster, "w", "ready");
    cluster
}

/// Runs a pipeline with the step `a`, and returns its attempts.
fn attempts_of(cluster: &Cluster, run_id: &str, step: &str) -> Vec<Json> {
    run(
        cluster,
        &format!("steps:\n  a: {{{step}}}\n"),
        &["--run-id", run_id],
    );
    attempts(cluster, run_id)
}

fn messages(attempts: &[Json]) -> Vec<&str> {
    attempts
        .iter()
        .filter_map(|attempt| attempt["message"].as_str())
        .collect()
}

fn assert_limits_are_enforced(cluster: &Cluster) {
    let python = "resources: {memory: 100MB}, command_type: python";
    for (run_id, step) in [
        (
            "shell",
            "resources: {memory: 100MB}, command: 'python3 -c \"import work; work.hog()\" || true'",
        ),
        (
            "resident",
            &format!("{python}, command: work.hog, reuse: true"),
        ),
        ("spread", &format!("{python}, command: work.spread")),
    ] {
        let attempts = attempts_of(cluster, run_id, step);
        assert_eq!(
            messages(&attempts),
            ["killed: out of memory", ""],
            "{run_id}: {attempts:#?}"
        );

        let error = attempts[0]["last_lines"].as_str().unwrap_or_default();
        assert!(
            error.contains("exceeded its memory limit of 100.0 MB"),
            "{run_id}: {error}"
        );

        let requested = |attempt: &Json| attempt["usage"]["requested_memory_bytes"].as_u64();
        let requested: Vec<_> = attempts.iter().filter_map(requested).collect();
        assert_eq!(requested, [100_000_000, 1 << 30], "{run_id}");
    }

    let shared = attempts_of(cluster, "share", &format!("{python}, command: work.share"));
    assert_eq!(messages(&shared), [""], "{shared:#?}");
    assert!(
        shared[0]["usage"]["peak_memory_bytes"].as_u64() < Some(100_000_000),
        "{shared:#?}"
    );

    let forks = "command: 'for i in $(seq 60); do (setsid sleep 1000 &); done; sleep 1000'";
    let attempts = attempts_of(cluster, "forks", forks);
    assert_eq!(
        messages(&attempts),
        ["killed: too many processes"],
        "{attempts:#?}"
    );

    let shown = cluster.dagmar(&["show", "forks"]).out;
    assert!(shown.contains("the limit of 40 on processes"), "{shown}");
}

#[test]
fn the_watchdog_enforces_limits() {
    let _alone = oom_killer();
    let cluster = cluster(&["--no-cgroups"]);
    assert_eq!(worker_entry(&cluster, "w")["enforcement"], "watchdog");
    assert_limits_are_enforced(&cluster);
}

#[test]
fn cgroups_of_version_1_enforce_limits() {
    require(
        Path::new("/sys/fs/cgroup/pids").exists(),
        "cgroups of version 1",
    );
    let _alone = oom_killer();
    let cluster = cluster(&[]);
    assert!(cluster.dagmar(&["worker", "ls"]).out.contains(" cgroup-v1"));
    assert_limits_are_enforced(&cluster);

    // The watchdog would pass all of the above, so look at the cgroups themselves.
    let pipeline = r#"
steps:
  shell:
    resources: {memory: 64MiB}
    command: |
      own() { echo /sys/fs/cgroup/$1$(grep ":$1:" /proc/self/cgroup | cut -d : -f 3); }
      echo $(own memory) $(own pids) $(cat $(own memory)/memory.limit_in_bytes $(own pids)/pids.max)
      setsid env -i sleep 1000 >/dev/null 2>&1 &
  cold: {command_type: python, command: work.cgroups}
  warm: {needs: [cold], command_type: python, command: work.cgroups}
  missing: {needs: [shell, warm], command: [./missing]}
"#;
    let output = run(&cluster, pipeline, &["--run-id", "r"]);
    assert!(output.err.contains("program not found"), "{output:?}");

    let log = |step| cluster.dagmar(&["logs", step]).out;
    let shell = log("r/shell");
    let [memory, pids, "67108864", "40"] = shell.split_whitespace().collect::<Vec<_>>()[..] else {
        panic!("{shell}");
    };

    assert!(
        !Path::new(memory).exists() && !Path::new(pids).exists(),
        "{shell}"
    );
    assert!(
        log("r/warm").contains("/dagmar-steps-65534/"),
        "{}",
        log("r/warm")
    );
}

#[test]
fn the_step_that_fills_the_disk_fails_and_the_others_continue() {
    let project = TestProject::new();
    let disk = SmallDisk::mount(project.path("w"), 64);
    let mut cluster = Cluster::in_project(project);
    Cluster::kill(&mut cluster.worker);
    let flags = [
        "--data",
        "w",
        "--name",
        "w",
        "--cpus",
        "2",
        "--min-free-space",
        "20MB",
    ];
    cluster.worker = Some(cluster.spawn_worker(&flags));
    let dir = cluster.project.path("").display().to_string();
    let waits = format!("touch {dir}/began; until [ -e {dir}/go ]; do sleep 0.01; done");
    let pipeline = format!("steps: {{a: {{command: 'echo a > small; {waits}'}}}}");
    run(&cluster, &pipeline, &["--run-id", "other", "--detach"]);
    wait_until("the other step runs", || {
        cluster.project.path("began").exists().then_some(())
    });

    let fills = "command: 'head -c 55000000 /dev/zero > $DAGMAR_SCRATCH/big; sleep 1000'";
    let attempts = attempts_of(&cluster, "fills", fills);
    assert_eq!(messages(&attempts), ["out of disk space"], "{attempts:#?}");

    let error = attempts[0]["last_lines"].as_str().unwrap_or_default();
    // The step may be killed before it has written everything, but not before the disk is low.
    let (_, usage) = error
        .split_once("filled the worker's disk, with ")
        .expect(error);
    let (megabytes, _) = usage.split_once(" MB in ").expect(error);
    assert!(
        (45.0..=55.1).contains(&megabytes.parse::<f64>().unwrap()),
        "{error}"
    );

    cluster.project.write("go", "");
    assert_eq!(cluster.dagmar(&["wait", "other"]).code, Some(0));
    drop(disk);
}

#[test]
fn a_step_that_fails_on_the_disk_that_it_has_filled_says_so() {
    let project = TestProject::new();
    let disk = SmallDisk::mount(project.path("w"), 64);
    let cluster = Cluster::in_project(project);
    let attempts = attempts_of(&cluster, "r", "command: 'cat /dev/zero > big'");
    assert_eq!(messages(&attempts), ["out of disk space"], "{attempts:#?}");
    drop(disk);
}
