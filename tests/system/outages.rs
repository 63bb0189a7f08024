//! Coordinators that are killed, stopped or frozen, or whose disks fail, during runs.

use std::collections::BTreeMap;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::Signal;

use crate::support::dev_cluster::DevCluster;
use crate::support::project::{signal, until};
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
const PASSING: [&str; 2] = [FAULTS[1], FAULTS[5]];

/// The number of faults; `DAGMAR_OUTAGES=200` takes longer and sees more.
const OUTAGES: usize = 12;

/// Longer than an election takes.
const FROZEN_FOR: Duration = Duration::from_secs(3);

/// Each step leaves a mark.
const MARKS: &str = "
parameters: {items: [a, b, c]}
steps:
  first: {command: echo $name first >> $room/ran}
  each:
    type: map
    needs: [first]
    iterate_on: items
    iterate_as: item
    branch: {steps: {mark: {command: 'sleep 0.1; echo $name $item >> $room/ran'}}}
";

const ALL: [&str; 3] = ["coordinator-1", "coordinator-2", "coordinator-3"];

#[test]
fn no_run_is_lost_and_no_step_runs_twice_whatever_happens_to_coordinators() {
    require(may_attach(), "`strace`, and the right to trace other processes");
    let asked = std::env::var("DAGMAR_OUTAGES").ok();
    let faults = asked.map_or(OUTAGES, |text| text.parse().expect("DAGMAR_OUTAGES is a number"));
    let three = DevCluster::with(MARKS);
    let addresses = ALL.map(|name| three.coordinator(name).0);
    let (on, is_over) = (addresses.join(","), AtomicBool::new(false));
    three.until_all_voters(&on);
    let accepted = std::thread::scope(|scope| {
        let submitted = scope.spawn(|| submit(&three, &on, &is_over));
        // A failure here ends the other thread, too.
        let over = StopOnDrop(&is_over);
        for number in 0..faults {
            hurt(&three, number);
            three.until_all_voters(&on);
        }
        drop(over);
        submitted.join().expect("it submits until it is told to stop")
    });
    for run in &accepted {
        let said = three.dagmar(&["wait", run], &on);
        assert_eq!(said.code, Some(0), "{run}: {said:?} {:?}", three.dagmar(&["why", run], &on));
    }
    let mut marks = BTreeMap::new();
    for mark in three.project.read("ran").lines() {
        *marks.entry(mark.to_owned()).or_insert(0) += 1;
    }
    let twice: Vec<_> = marks.iter().filter(|(_, times)| **times != 1).collect();
    assert!(twice.is_empty(), "steps that ran more than once: {twice:?}");
    for run in &accepted {
        for step in ["first", "a", "b", "c"] {
            assert!(marks.contains_key(&format!("{run} {step}")), "{run} has lost {step}");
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
fn submit(three: &DevCluster, on: &str, is_over: &AtomicBool) -> Vec<String> {
    let project = format!("room={}", three.project.path("").display());
    let mut accepted = Vec::new();
    for number in 0.. {
        if is_over.load(Ordering::Relaxed) {
            break;
        }
        let (run, name) = (format!("run-{number}"), format!("name=run-{number}"));
        let submit = ["run", "--run-id", &run, "-p", &project, "-p", &name, "--detach"];
        if three.dagmar(&submit, on).code == Some(0) {
            accepted.push(run);
        }
    }
    accepted
}

/// Injects a different fault each time, and targets the leader every second time.
fn hurt(three: &DevCluster, number: usize) {
    let fault = FAULTS[number % FAULTS.len()];
    let is_leader = (number + number / FAULTS.len()).is_multiple_of(2);
    let one = if is_leader { "leader" } else { ALL[number / 2 % 3] };
    let is_of_disk = fault.contains(':');
    // This signal has no effect, but the command's output names the leader.
    let signal = if is_of_disk { "CONT" } else { fault };
    let said = three.dev(&["kill", one, "--signal", signal]);
    let name = ALL.iter().find(|name| said.contains(*name)).expect("it says which one");
    let (_, pid) = three.coordinator(name);
    let disk = is_of_disk.then(|| Disk::that(fault, pid));
    if PASSING.contains(&fault) {
        std::thread::sleep(FROZEN_FOR);
        drop(disk);
        three.dev(&["kill", name, "--signal", "CONT"]);
        return;
    }
    let process = format!("/proc/{pid}/cmdline");
    let runs = || std::fs::read(&process).is_ok_and(|it| !it.is_empty());
    until("it has ended", || (!runs()).then_some(()));
    three.dev(&["start", name]);
}

/// Whether strace is here, and may trace processes that it did not start.
fn may_attach() -> bool {
    let Ok(mut other) = Command::new("sleep").arg("1").spawn() else { return false };
    let (pid, traced) = (other.id().to_string(), ["-qq", "-o", "/dev/null", "-p"]);
    let tried = Command::new("strace").args(traced).arg(pid).status();
    let _ = other.wait();
    tried.is_ok_and(|tried| tried.success())
}

/// A disk fault injected into one process, until this value is dropped.
struct Disk(Child);

impl Disk {
    fn that(fault: &str, pid: u32) -> Disk {
        let (calls, _) = fault.split_once(':').expect("calls, and what becomes of them");
        let mut strace = Command::new("strace");
        strace.args(["-f", "-qq", "-o", "/dev/null", "-p", &pid.to_string()]);
        strace.args(["-e", &format!("trace={calls}"), "-e", &format!("inject={fault}")]);
        Disk(strace.spawn().expect("strace starts"))
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // strace is gone if the coordinator has ended.
        signal(self.0.id(), Signal::TERM);
        let _ = self.0.wait();
    }
}
