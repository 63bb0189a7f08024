//! The memory and the lifetime of fork servers on a cluster.

use std::fs;
use std::process::Command;

use serde_json::{Value as Json, json};

use crate::namespace_isolation::Teams;
use crate::out_of_memory::{MemoryCgroup, oom_killer};
use crate::support::assertions::{assert_success, stdout_of};
use crate::support::project::wait_until;

const WORK: &str = "
import os, signal

def parent():
    print(os.getppid())

def grow():
    held = b'x' * (60 << 20)
    if os.environ['DAGMAR_ATTEMPT'] == '1':
        signal.pause()
";

/// The module `heavy`, which steps list in `warm`.
const HOLDS_100_MB: &str = "held = b'x' * 100_000_000";
const HANGS: &str = "import subprocess; subprocess.run(['sleep', '1000'])";

/// Where Python finds installed modules, relative to `PYTHONUSERBASE`.
fn user_site_packages() -> String {
    let mut python = Command::new("/usr/bin/python3");
    python.args(["-c", "import site; print(site.getusersitepackages())"]);
    let output = python.env("PYTHONUSERBASE", ".").output();
    stdout_of(&output.expect("Python runs")).trim().to_owned()
}

fn with_module(teams: Teams, source: &str) -> Teams {
    teams.0.project.write("work.py", WORK);
    let directory = teams.0.project.path("host").join(user_site_packages());
    fs::create_dir_all(&directory).expect("the project is writable");
    fs::write(directory.join("heavy.py"), source).expect("the directory is writable");
    teams
}

fn call(function: &str, memory: &str) -> Json {
    json!({
        "command_type": "python",
        "command": function,
        "warm": ["heavy"],
        "env": {"PYTHONUSERBASE": "HOST"},
        "resources": {"memory": memory},
    })
}

/// The processes with the environment of a `call`: servers, their forks, and what those have started.
fn processes(teams: &Teams) -> Vec<u32> {
    let variable = format!("PYTHONUSERBASE={}", teams.0.project.path("host").display());
    let has_variable = |pid: &u32| {
        let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        String::from_utf8_lossy(&environment)
            .split('\0')
            .any(|entry| entry == variable)
    };
    let entries = fs::read_dir("/proc").expect("it is mounted").flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(has_variable).collect()
}

fn wait_for_processes(teams: &Teams, count: usize) {
    wait_until(&format!("{count} processes are left"), || {
        (processes(teams).len() == count).then_some(())
    });
}

/// Runs a step, and returns the pid of its server.
fn server_of(teams: &Teams, name: &str, memory: &str) -> u32 {
    teams.submit(name, call("work.parent", memory));
    teams.finish(name).trim().parse().expect("it is a pid")
}

#[test]
fn a_server_imports_within_the_memory_of_its_step() {
    let never_ends = format!("{HOLDS_100_MB}\n{HANGS}");
    for (flags, source) in [(&[][..], HOLDS_100_MB), (&["--no-cgroups"], &never_ends)] {
        let teams = with_module(Teams::only_default(flags, &[]), source);
        teams.submit("default/r", call("work.parent", "50MB"));
        teams.finish("default/r");
        let why = teams.dagmar("why", "default/r/a").out;
        assert!(why.contains("exceed the limits of the step"), "{why}");
        wait_for_processes(&teams, 0);
    }
}

#[test]
fn the_memory_of_a_server_counts_against_its_forks() {
    let teams = with_module(Teams::only_default(&[], &[]), HOLDS_100_MB);
    let server = server_of(&teams, "default/large", "200MB");
    assert_ne!(server_of(&teams, "default/small", "50MB"), server);

    teams.submit("default/grows", call("work.grow", "150MB"));
    teams.finish("default/grows");
    let shown = teams.dagmar("show", "default/grows/a").out;
    assert!(shown.contains("killed: out of"), "{shown}");
}

#[test]
fn an_importing_server_ends_with_the_last_step_that_waits_for_it() {
    let mut teams = with_module(Teams::start(&[], &[]), HANGS);
    for (name, restarts_daemon) in [("ml/first", false), ("ml/second", true)] {
        teams.submit(name, call("work.parent", "50MB"));
        wait_for_processes(&teams, 2);
        for pid in processes(&teams) {
            let is_server = fs::read_to_string(format!("/proc/{pid}/cmdline"))
                .is_ok_and(|line| line.contains("forkserver"));
            if is_server {
                wait_until("the kernel would kill it first", || {
                    let score = fs::read_to_string(format!("/proc/{pid}/oom_score_adj"));
                    score.ok().filter(|score| score == "1000\n")
                });
            }
        }
        if restarts_daemon {
            teams.restart_worker();
        }
        assert_success(teams.dagmar("cancel", name));
        wait_for_processes(&teams, 0);
    }
}

#[test]
fn a_server_for_one_run_lasts_as_long_as_that_run() {
    let teams = with_module(Teams::start(&[], &[]), "");
    let mut second = call("work.parent", "50MB");
    second["needs"] = json!(["pause"]);
    let steps = json!({
        "first": call("work.parent", "50MB"),
        // The worker asks about the run meanwhile.
        "pause": {"command": "sleep 1", "needs": ["first"]},
        "a": second,
    });
    teams.submit_pipeline("ml/r", &json!({"steps": steps}));
    let server = teams.finish("ml/r");
    assert_eq!(teams.dagmar("logs", "ml/r/first").out, server);
    wait_for_processes(&teams, 0);
}

#[test]
fn an_idle_server_gives_way_to_other_steps_but_not_to_its_own() {
    let teams = Teams::only_default(&["--resource", "memory=1GB"], &[]);
    let teams = with_module(teams, HOLDS_100_MB);
    let reserve = |name: &str, memory: &str| {
        let step = json!({"command": "true", "resources": {"memory": memory}});
        teams.submit(name, step);
        teams.finish(name);
    };

    let server = server_of(&teams, "default/a", "1GB");
    reserve("default/fits", "500MB");
    assert_eq!(server_of(&teams, "default/b", "1GB"), server);
    reserve("default/all", "950MB");
    wait_for_processes(&teams, 0);

    server_of(&teams, "default/c", "1GB");
    teams.create_namespaces();
    reserve("ml/all", "950MB");
    wait_for_processes(&teams, 0);
}

#[test]
fn a_step_is_not_blamed_when_its_worker_runs_out_of_memory() {
    let _alone = oom_killer();
    let small_host = MemoryCgroup::with_limit("worker", 200_000_000);
    let teams = Teams::start(&[], &[]);
    // The cgroups of a namespace are created at its first step, below that of the daemon.
    let daemon = teams.0.project.processes_of("worker")[0];
    fs::write(small_host.0.join("cgroup.procs"), daemon.to_string()).expect("root can");
    let script = "[ $DAGMAR_ATTEMPT != 1 ] || python3 -c 'b\"x\" * 300_000_000'";
    let step = json!({"command": script, "resources": {"memory": "400MB"}});
    teams.submit("ml/r", step);
    teams.finish("ml/r");

    let logs = teams.dagmar("logs", "ml/r/a:1").out;
    assert!(logs.contains("the worker ran out of memory"), "{logs}");
}
