//! Tests that no process of a task outlives its worker, its supervisor, or both.

use std::io::Write;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use dagmar_common::ids::Fence;
use dagmar_common::lease::Ending;
use dagmar_supervisor::procfs;
use dagmar_worker::executor::Report;
use dagmar_worker::executor::process::{Processes, sweep};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::world::{
    Nameless, PATIENCE, World, alive, config, eventually, nobody_is_left, script, signal,
    supervisor_in,
};

/// First argument of a worker that will be killed: `__victim ROOT SIGN`.
pub const VICTIM: &str = "__victim";

/// Three CPUs for the process trees, two for short tasks.
const CPU_MILLIS: u32 = 5_000;

/// A tree of five processes that leave their group, ignore TERM and become orphans.
const HIDING: &str = "(setsid sh -c '(setsid sleep 1000 &); trap \"\" TERM; sleep 1000' &); \
                      sleep 1000 & exec sleep 1000";

pub fn victim(arguments: &[String]) -> ExitCode {
    let [root, sign] = arguments else { return ExitCode::FAILURE };
    let config = config(Path::new(root), sign);
    let (tell, reports) = std::sync::mpsc::channel();
    let Ok(processes) = Processes::start(&config, CPU_MILLIS, move |reports| {
        let _ = tell.send(reports);
    }) else {
        return ExitCode::FAILURE;
    };
    let mut fence = 0;
    let mut run = |text: &str| {
        fence += 1;
        processes.run(&[script(fence, text)]);
    };
    (0..3).for_each(|_| run(HIDING));
    // Some of these run, the others are queued at the supervisor.
    (0..12).for_each(|_| run("true"));
    println!("up");
    let _ = std::io::stdout().flush();
    for reports in reports {
        for report in reports {
            if matches!(report, Report::Finished(_)) {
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
        let sign = format!("{name}-{}", std::process::id());
        let root = TempDir::new().unwrap();
        std::fs::create_dir(root.path().join("here")).unwrap();
        let child = Command::new("/proc/self/exe")
            .args([VICTIM, root.path().to_str().unwrap(), &sign])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        Victim { child, root, sign }
    }

    fn wait_until_hidden(&self) {
        // Three trees of five processes each.
        eventually("the trees have grown", || alive(&self.sign).len() >= 15);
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
        let moment = round.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
        std::thread::sleep(Duration::from_micros(
            moment % [2_000, 20_000, 150_000][round as usize % 3],
        ));
        if round % 10 == 9 {
            victim.wait_until_hidden();
        }
        victim.child.kill().unwrap();
        victim.child.wait().unwrap();
        nobody_is_left(&victim.sign);
        round += 1;
    }
    println!("{round} workers killed");
}

pub fn a_killed_supervisor_leaves_no_process() {
    let mut world = World::new();
    let (leader, daemon) = (Nameless::new(1), Nameless::new(2));
    world.run(&[
        script(1, HIDING),
        script(2, HIDING),
        script(3, &format!("exec env -i {leader}")),
        script(4, &format!("(env -i setsid {daemon} &); sleep 1000")),
    ]);
    (1..=4).for_each(|fence| world.begun(fence));
    eventually("the nameless ones run", || leader.runs() && daemon.runs());
    eventually("the trees have grown", || world.alive().len() >= 12);
    procfs::kill(world.supervisor());
    assert!((1..=4).all(|fence| world.returned(fence)));
    assert!(!leader.runs(), "known by its pid and start");
    assert!(!daemon.runs(), "known because this process inherited it");
    world.wait(|report| matches!(report, Report::SupervisorLost { .. }).then_some(()));
    assert_eq!(world.alive(), [0_u32; 0], "gone before it was told");
    world.run(&[script(5, "true")]);
    assert!(!world.returned(5));
}

/// Stopped by SIGSTOP, as by accident: an end of the worker is one of the supervisor all the same.
pub fn a_stopped_supervisor_ends_with_its_worker() {
    let mut world = World::new();
    world.run(&[script(1, "exec sleep 1000")]);
    world.begun(1);
    signal(world.supervisor(), Signal::STOP);
    let (tell, ended) = std::sync::mpsc::channel();
    let processes = world.processes.take();
    std::thread::spawn(move || {
        drop(processes);
        let _ = tell.send(());
    });
    ended.recv_timeout(PATIENCE).expect("the worker ends");
    world.nobody_is_left();
}

/// A terminal, or a `kill` of a whole group, sends signals to everybody.
pub fn a_supervisor_survives_every_signal_but_kill() {
    let mut world = World::new();
    world.run(&[script(1, "until [ -e go ]; do sleep 0.01; done")]);
    world.begun(1);
    let supervisor = world.supervisor();
    let harmless = |signal: &Signal| ![Signal::KILL, Signal::STOP].contains(signal);
    (1..=31).filter_map(Signal::from_named_raw).filter(harmless).for_each(|one| {
        signal(supervisor, one);
    });
    std::fs::write(world.file("go"), "").unwrap();
    assert_eq!(world.outcome(1).ending, Ending::Succeeded);
    assert_eq!(world.script(2, "true").ending, Ending::Succeeded);
}

pub fn a_sweep_kills_what_both_left() {
    let mut victim = Victim::start("both");
    victim.wait_until_hidden();
    let supervisor = supervisor_in(procfs::tree(victim.child.id()));
    // Stopped first, so that the supervisor cannot kill its tasks.
    signal(supervisor, Signal::STOP);
    victim.child.kill().unwrap();
    victim.child.wait().unwrap();
    procfs::kill(supervisor);
    assert!(!alive(&victim.sign).is_empty());
    assert!(sweep(victim.root.path()).unwrap() >= 15);
    assert!(alive(&victim.sign).is_empty());
    assert_eq!(sweep(victim.root.path()).unwrap(), 0);
}

pub fn a_shutdown_returns_running_trials() {
    let mut world = World::new();
    world.run(&[script(1, "trap 'echo bye > bye; exit' TERM; touch up; sleep 1000 & wait")]);
    world.run(&[script(2, "exit 5")]);
    assert!(matches!(world.outcome(2).ending, Ending::Failed(_)));
    let up = world.file("up");
    eventually("it is up", || up.exists());
    world.executor().shut_down();
    assert!(world.returned(1));
    assert_eq!(std::fs::read_to_string(world.file("bye")).unwrap(), "bye\n");
    assert_eq!(world.alive(), [0_u32; 0]);
    world.executor().cancel(&[Fence(1)]);
    world.run(&[script(3, "true")]);
    assert!(!world.returned(3));
}
