//! Coordinators that are killed, stopped or frozen, or whose disks fail, during runs.

use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dagmar_types::collections::SortedMap;
use rustix::process::Signal;

use crate::support::dev_cluster::DevCluster;
use crate::support::project::{signal, wait_until};
use crate::tools::require;

/// The faults: signals, and disk errors in strace's injection syntax.
const FAULTS: [&str; 6] = [
    "KILL",
    "STOP",
    "TERM",
    "fsync,fdatasync:error=EIO",
    "pwrite64:error=ENOSPC",
    "fsync,fdatasync:delay_enter=2000000",
];

/// Faults that a coordinator survives.
const TRANSIENT_FAULTS: [&str; 2] = [FAULTS[1], FAULTS[5]];

/// The number of faults; `DAGMAR_OUTAGES=200` takes longer and sees more.
const OUTAGES: usize = 12;

/// Longer than an election takes.
const FREEZE_DURATION: Duration = Duration::from_secs(3);

/// Each step leaves a mark.
const PIPELINE: &str = "
parameters: {items: [a, b, c]}
steps:
  first: {command: echo $name first >> $dir/ran}
  each:
    type: map
    needs: [first]
    iterate_on: items
    iterate_as: item
    branch: {steps: {mark: {command: 'sleep 0.1; echo $name $item >> $dir/ran'}}}
";

const COORDINATORS: [&str; 3] = ["coordinator-1", "coordinator-2", "coordinator-3"];

#[test]
fn coordinator_faults_lose_no_run_and_repeat_no_step() {
    require(
        can_attach(),
        "`strace`, and the right to trace other processes",
    );
    let configured = std::env::var("DAGMAR_OUTAGES").ok();
    let faults = configured.map_or(OUTAGES, |text| {
        text.parse().expect("DAGMAR_OUTAGES is a number")
    });
    let cluster = DevCluster::with(PIPELINE);
    let addresses = COORDINATORS.map(|name| cluster.coordinator(name).0);
    let on = addresses.join(",");
    let is_done = AtomicBool::new(false);
    cluster.wait_for_voters(&on);
    let accepted = std::thread::scope(|scope| {
        let submitted = scope.spawn(|| submit(&cluster, &on, &is_done));
        // A failure here ends the other thread, too.
        let stop_guard = StopOnDrop(&is_done);
        for number in 0..faults {
            inject_fault(&cluster, number);
            cluster.wait_for_voters(&on);
        }
        drop(stop_guard);
        submitted.join().expect("the submitter does not panic")
    });
    for run in &accepted {
        let output = cluster.dagmar(&["wait", run], &on);
        assert_eq!(
            output.code,
            Some(0),
            "{run}: {output:?} {:?}",
            cluster.dagmar(&["why", run], &on)
        );
    }

    let mut marks = SortedMap::new();
    for mark in cluster.project.read("ran").lines() {
        *marks.entry(mark.to_owned()).or_insert(0) += 1;
    }
    let duplicates: Vec<_> = marks.iter().filter(|(_, count)| **count != 1).collect();
    assert!(
        duplicates.is_empty(),
        "steps that ran more than once: {duplicates:?}"
    );

    for run in &accepted {
        for step in ["first", "a", "b", "c"] {
            assert!(
                marks.contains_key(&format!("{run} {step}")),
                "{run} has lost {step}"
            );
        }
    }
    println!("{} runs outlived {faults} faults", accepted.len());
}

/// Ends the submissions when it is dropped.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Submits one run after another, and returns those that were accepted.
fn submit(cluster: &DevCluster, on: &str, is_done: &AtomicBool) -> Vec<String> {
    let dir_param = format!("dir={}", cluster.project.path("").display());
    let mut accepted = Vec::new();
    for number in 0.. {
        if is_done.load(Ordering::Relaxed) {
            break;
        }
        let run = format!("run-{number}");
        let name = format!("name={run}");
        let submit = [
            "run", "--run-id", &run, "-p", &dir_param, "-p", &name, "--detach",
        ];
        if cluster.dagmar(&submit, on).code == Some(0) {
            accepted.push(run);
        }
    }
    accepted
}

/// Injects a different fault each time, and targets the leader every second time.
fn inject_fault(cluster: &DevCluster, number: usize) {
    let fault = FAULTS[number % FAULTS.len()];
    let is_leader = (number + number / FAULTS.len()).is_multiple_of(2);
    let target = if is_leader {
        "leader"
    } else {
        COORDINATORS[number / 2 % 3]
    };

    let is_disk_fault = fault.contains(':');
    // This signal has no effect, but the command's output names the leader.
    let signal = if is_disk_fault { "CONT" } else { fault };
    let output = cluster.dev(&["kill", target, "--signal", signal]);
    let name = COORDINATORS
        .iter()
        .find(|name| output.contains(*name))
        .expect("the output names it");
    let (_, pid) = cluster.coordinator(name);
    let disk = is_disk_fault.then(|| DiskFault::inject(fault, pid));
    if TRANSIENT_FAULTS.contains(&fault) {
        std::thread::sleep(FREEZE_DURATION);
        drop(disk);
        cluster.dev(&["kill", name, "--signal", "CONT"]);
        return;
    }

    let process = format!("/proc/{pid}/cmdline");
    let is_running = || std::fs::read(&process).is_ok_and(|command_line| !command_line.is_empty());
    wait_until("it has ended", || (!is_running()).then_some(()));
    cluster.dev(&["start", name]);
}

/// Whether strace is here, and may trace processes that it did not start.
fn can_attach() -> bool {
    let Ok(mut other) = Command::new("sleep").arg("1").spawn() else {
        return false;
    };
    let pid = other.id().to_string();
    let traced = ["-qq", "-o", "/dev/null", "-p"];
    let status = Command::new("strace").args(traced).arg(pid).status();
    let _ = other.wait();
    status.is_ok_and(|status| status.success())
}

/// A disk fault injected into one process, until this value is dropped.
struct DiskFault(Child);

impl DiskFault {
    fn inject(fault: &str, pid: u32) -> DiskFault {
        let (calls, _) = fault.split_once(':').expect("syscalls and a fault");
        let mut strace = Command::new("strace");
        strace.args(["-f", "-qq", "-o", "/dev/null", "-p", &pid.to_string()]);
        strace.args([
            "-e",
            &format!("trace={calls}"),
            "-e",
            &format!("inject={fault}"),
        ]);
        DiskFault(strace.spawn().expect("strace starts"))
    }
}

impl Drop for DiskFault {
    fn drop(&mut self) {
        // strace is gone if the coordinator has ended.
        signal(self.0.id(), Signal::TERM);
        let _ = self.0.wait();
    }
}
