//! Tests that no process of a task outlives its worker, its supervisor, or both.

use std::io::Write;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use dagmar_agent::executor::TrialReport;
use dagmar_agent::executor::process::TrialRunner;
use dagmar_environment::host::trial_records::{self, Leftovers};
use dagmar_supervisor::procfs;
use dagmar_types::ids::Fence;
use dagmar_types::lease::TrialStatus;
use rustix::process::Signal;
use tempfile::TempDir;

use crate::fixture::{
    Fixture, TIMEOUT, UnmarkedSleep, config, eventually, live_pids, script, signal, supervisor_in,
    wait_for_no_processes,
};

/// First argument of a worker that will be killed: `__victim ROOT MARKER`.
pub const VICTIM: &str = "__victim";

/// Three CPUs for the process trees, two for short tasks.
const CPU_MILLIS: u32 = 5_000;

/// A tree of five processes that leave their group, ignore TERM and become orphans.
const ESCAPING_TREE: &str = "(setsid sh -c '(setsid sleep 1000 &); trap \"\" TERM; sleep 1000' &); \
                      sleep 1000 & exec sleep 1000";

pub fn victim(arguments: &[String]) -> ExitCode {
    let [root, marker] = arguments else {
        return ExitCode::FAILURE;
    };
    let config = config(Path::new(root), marker);
    let (sender, reports) = std::sync::mpsc::channel();
    let Ok(processes) = TrialRunner::start(&config, CPU_MILLIS, move |reports| {
        let _ = sender.send(reports);
    }) else {
        return ExitCode::FAILURE;
    };

    let mut fence = 0;
    let mut run = |text: &str| {
        fence += 1;
        processes.run(&[script(fence, text)]);
    };
    for _ in 0..3 {
        run(ESCAPING_TREE);
    }

    // Some of these run, the others are queued at the supervisor.
    for _ in 0..12 {
        run("true");
    }
    println!("up");
    let _ = std::io::stdout().flush();
    for reports in reports {
        for report in reports {
            if matches!(report, TrialReport::Finished(_)) {
                run("sh -c 'sleep 0.01' & sleep 0.005");
            }
        }
    }
    ExitCode::SUCCESS
}

struct Victim {
    child: std::process::Child,
    root: TempDir,
    sign: String,
}

impl Victim {
    fn start(name: &str) -> Self {
        let marker = format!("{name}-{}", std::process::id());
        let root = TempDir::new().unwrap();
        std::fs::create_dir(root.path().join("here")).unwrap();
        let child = Command::new("/proc/self/exe")
            .args([VICTIM, root.path().to_str().unwrap(), &marker])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        Victim {
            child,
            root,
            sign: marker,
        }
    }

    fn wait_for_trees(&self) {
        // Three trees of five processes each.
        eventually("the trees have grown", || live_pids(&self.sign).len() >= 15);
    }
}

impl Drop for Victim {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// SIGKILL at any moment: before the supervisor is up, between fork and exec, under load.
pub fn a_killed_worker_leaves_no_process() {
    let until = Instant::now() + Duration::from_secs(8);
    let mut round = 0_u64;
    while round < 10 || Instant::now() < until {
        let mut victim = Victim::start(&format!("worker-{round}"));
        let delay = round.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
        std::thread::sleep(Duration::from_micros(
            delay % [2_000, 20_000, 150_000][round as usize % 3],
        ));
        if round % 10 == 9 {
            victim.wait_for_trees();
        }
        victim.child.kill().unwrap();
        victim.child.wait().unwrap();
        wait_for_no_processes(&victim.sign);
        round += 1;
    }
    println!("{round} workers killed");
}

pub fn a_killed_supervisor_leaves_no_process() {
    let mut fixture = Fixture::new();
    let leader = UnmarkedSleep::new(1);
    let daemon = UnmarkedSleep::new(2);
    fixture.run(&[
        script(1, ESCAPING_TREE),
        script(2, ESCAPING_TREE),
        script(3, &format!("exec env -i {leader}")),
        script(4, &format!("(env -i setsid {daemon} &); sleep 1000")),
    ]);
    for fence in 1..=4 {
        fixture.wait_until_started(fence);
    }

    eventually("the unmarked processes run", || {
        leader.is_running() && daemon.is_running()
    });
    eventually("the trees have grown", || fixture.live_pids().len() >= 12);
    procfs::kill(fixture.supervisor());
    assert!((1..=4).all(|fence| fixture.returned(fence)));
    assert!(!leader.is_running(), "known by its pid and start");
    assert!(
        !daemon.is_running(),
        "known because this process inherited it"
    );

    fixture.wait(|report| matches!(report, TrialReport::SupervisorLost { .. }).then_some(()));
    assert_eq!(
        fixture.live_pids(),
        [0_u32; 0],
        "all are gone before the report"
    );

    fixture.run(&[script(5, "true")]);
    assert!(!fixture.returned(5));
}

/// A supervisor that was stopped by SIGSTOP still exits with its worker.
pub fn a_stopped_supervisor_ends_with_its_worker() {
    let mut fixture = Fixture::new();
    fixture.run(&[script(1, "exec sleep 1000")]);
    fixture.wait_until_started(1);
    signal(fixture.supervisor(), Signal::STOP);
    let (sender, ended) = std::sync::mpsc::channel();
    let processes = fixture.processes.take();
    std::thread::spawn(move || {
        drop(processes);
        let _ = sender.send(());
    });
    ended.recv_timeout(TIMEOUT).expect("the worker ends");
    fixture.wait_for_no_processes();
}

/// A terminal, or a `kill` of a whole group, sends signals to everybody.
pub fn a_supervisor_survives_every_signal_but_kill() {
    let mut fixture = Fixture::new();
    fixture.run(&[script(1, "until [ -e go ]; do sleep 0.01; done")]);
    fixture.wait_until_started(1);
    let supervisor = fixture.supervisor();
    let harmless = |signal: &Signal| ![Signal::KILL, Signal::STOP].contains(signal);
    for number in (1..=31).filter_map(Signal::from_named_raw).filter(harmless) {
        signal(supervisor, number);
    }
    std::fs::write(fixture.file("go"), "").unwrap();
    assert_eq!(fixture.outcome(1).status, TrialStatus::Succeeded);
    assert_eq!(fixture.script(2, "true").status, TrialStatus::Succeeded);
}

pub fn a_sweep_kills_the_orphans_of_a_dead_worker_and_supervisor() {
    let mut victim = Victim::start("both");
    victim.wait_for_trees();
    let supervisor = supervisor_in(procfs::tree(victim.child.id()));

    // Stopped first, so that the supervisor cannot kill its tasks.
    signal(supervisor, Signal::STOP);
    victim.child.kill().unwrap();
    victim.child.wait().unwrap();
    procfs::kill(supervisor);
    assert!(!live_pids(&victim.sign).is_empty());

    let sweep = || {
        Leftovers::read(&victim.root.path().join(trial_records::FILE))
            .unwrap()
            .sweep()
    };

    assert!(sweep() >= 15);
    assert!(live_pids(&victim.sign).is_empty());
    assert_eq!(sweep(), 0);
}

pub fn a_shutdown_returns_running_trials() {
    let mut fixture = Fixture::new();
    fixture.run(&[script(
        1,
        "trap 'echo bye > bye; exit' TERM; touch up; sleep 1000 & wait",
    )]);
    fixture.run(&[script(2, "exit 5")]);
    assert!(matches!(fixture.outcome(2).status, TrialStatus::Failed(_)));

    let up = fixture.file("up");
    eventually("it is up", || up.exists());
    fixture.executor().shut_down();
    assert!(fixture.returned(1));
    assert_eq!(
        std::fs::read_to_string(fixture.file("bye")).unwrap(),
        "bye\n"
    );
    assert_eq!(fixture.live_pids(), [0_u32; 0]);

    fixture.executor().cancel(&[Fence(1)]);
    fixture.run(&[script(3, "true")]);
    assert!(!fixture.returned(3));
}
