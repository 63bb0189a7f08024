//! Looking into running steps: their usage, their curves and their stacks.

use std::fs;

use serde_json::Value as Json;

use crate::support::assertions::assert_success;
use crate::support::cluster::Cluster;
use crate::support::docs;
use crate::support::project::{CommandOutput, TestProject, wait_until};

const STEPS: &str = r#"
import asyncio, ctypes, multiprocessing, os, pathlib, threading, time
import dagmar as dg

def child():
    time.sleep(600)

@dg.task
def children():
    for method in ("fork", "spawn"):
        multiprocessing.get_context(method).Process(target=child).start()
    os.system("sleep 600")

@dg.task(trace=True)
def native():
    ctypes.CDLL(None).sleep(600)

@dg.task
def holds_lock():
    threading.Thread(target=child).start() or ctypes.PyDLL(None).sleep(600)

async def receive():
    await asyncio.Event().wait()

@dg.task
async def waits():
    await receive()

@dg.task(nodes=2, cpus=0.1)
def ranks():
    time.sleep(600)

def descend(depth):
    return depth and descend(depth - 1) + sum(n for n in range(3))

def spin():
    while True:
        descend(50), eval("[n for n in range(3)]")

@dg.task
def busy():
    threads = [threading.Thread(target=spin) for _ in range(3)]
    [thread.start() for thread in threads]
    threads[0].join()

@dg.task(timeout="2s")
def late():
    print("epoch 3")
    child()

@dg.task(timeout="2s", concurrency=2)
async def late_item(number: int):
    await receive()

@dg.pipeline
def timeouts():
    late()
    late_item.map([1])
"#;

/// A project, and the place where its runs execute.
struct Place<'a> {
    project: &'a TestProject,
    dagmar: &'a dyn Fn(&[&str]) -> CommandOutput,
}

fn locally_and_on_a_cluster(check: impl Fn(&Place<'_>)) {
    let guide = include_str!("../../../docs/guides/debug.md");
    let bugs = &docs::blocks("docs/guides/debug.md", guide)[0];
    let new_project = || {
        let project = TestProject::new();
        project.write("bugs.py", &bugs.text);
        project.write("steps.py", STEPS);
        project
    };
    let project = new_project();
    check(&Place {
        project: &project,
        dagmar: &|arguments| match arguments[0] {
            "run" => project.dagmar(&[arguments, &["--jobs", "8"]].concat()),
            _ => project.dagmar(arguments),
        },
    });

    let mut cluster = Cluster::in_project(new_project());
    Cluster::kill(&mut cluster.worker);
    cluster.worker = Some(cluster.spawn_worker(&["--data", "w", "--cpus", "8"]));
    let _for_second_rank = cluster.spawn_worker(&["--data", "w2"]);
    check(&Place {
        project: &cluster.project,
        dagmar: &|arguments| cluster.dagmar(arguments),
    });
}

impl Place<'_> {
    #[track_caller]
    fn output(&self, arguments: &[&str]) -> String {
        let output = (self.dagmar)(arguments);
        assert_eq!(output.code, Some(0), "{}", output.err);
        output.out
    }

    fn json(&self, arguments: &[&str]) -> Json {
        serde_json::from_str(&self.output(&[arguments, &["-o", "json"]].concat())).unwrap()
    }

    /// Starts a task as a run that is named after it.
    fn start(&self, file: &str, task: &str) {
        let target = format!("{file}:{task}");
        self.output(&["run", &target, "--run-id", task, "--detach"]);
    }

    fn cancel(&self, run: &str) {
        assert_success((self.dagmar)(&["cancel", run]));
    }

    /// Waits until the stacks have a text that often.
    fn stacks_with(&self, run: &str, text: &str, count: usize) -> String {
        wait_until(&format!("{run} has {text} {count} times"), || {
            let stacks = (self.dagmar)(&["show", run, "--stacks"]).out;
            (stacks.matches(text).count() == count).then_some(stacks)
        })
    }
}

#[test]
fn stacks_show_threads_children_coroutines_and_ranks() {
    locally_and_on_a_cluster(|place| {
        place.start("bugs.py", "deadlock");
        let stacks = place.stacks_with("deadlock", "bugs.py\", line 11 in transfer", 2);
        assert!(stacks.contains("Thread refund"), "{stacks}");
        assert!(!stacks.contains("dagmar/runtime"), "{stacks}");
        place.cancel("deadlock");

        for (task, frame, count) in [
            ("children", "line 6 in child\n", 2),
            ("holds_lock", "line 20 in holds_lock", 1),
            ("waits", "line 23 in receive", 1),
            ("ranks", "line 31 in ranks", 2),
        ] {
            place.start("steps.py", task);
            let stacks = place.stacks_with(task, frame, count);
            if task == "holds_lock" {
                assert!(stacks.find(frame) < stacks.find("in child"), "{stacks}");
            }
            place.cancel(task);
        }
    });
}

#[test]
fn reading_stacks_disturbs_neither_a_native_call_nor_busy_threads() {
    let project = TestProject::new();
    project.write("steps.py", STEPS);
    let place = Place {
        project: &project,
        dagmar: &|arguments| project.dagmar(arguments),
    };
    // A signal would end the `sleep`, and `faulthandler` can crash while other threads run.
    for (task, frame) in [("native", "line 16 in native"), ("busy", "line 44 in busy")] {
        place.start("steps.py", task);
        for _ in 0..10 {
            let stacks = place.stacks_with(task, frame, 1);
            assert!(stacks.contains("Thread MainThread"), "{stacks}");
        }
        assert_eq!(place.output(&["logs", task]), "");
        place.cancel(task);
    }
}

#[test]
fn a_timeout_and_a_crash_name_the_own_line() {
    locally_and_on_a_cluster(|place| {
        let last_lines = |run: &str, step: &str| {
            let log = place.json(&["show", &format!("{run}/{step}")]);
            log["steps"][step]["attempts"][0]["last_lines"].clone()
        };
        let run = (place.dagmar)(&["run", "steps.py:timeouts", "--run-id", "t"]);
        assert!(run.err.contains("at steps.py:23 in receive"), "{}", run.err);
        assert_eq!(
            last_lines("t", "late"),
            "epoch 3\ndagmar: timed out at steps.py:6 in child"
        );
        let log = (place.dagmar)(&["logs", "t/late"]);
        assert!((log.out + &log.err).contains("line 49 in late"));

        let shell = "steps: {crash: {command: \"python3 -c 'import bugs; bugs.crash()'; :\"}}";
        place.project.write("shell.yaml", shell);
        for (pipeline, run) in [("bugs.py:crash", "function"), ("shell.yaml", "shell")] {
            (place.dagmar)(&["run", pipeline, "--run-id", run]);
            let lines = last_lines(run, "crash");
            let location = "\ndagmar: crashed at bugs.py:24 in crash";
            assert!(lines.as_str().unwrap().ends_with(location), "{lines}");
        }
    });
}

#[test]
fn a_running_step_shows_its_process_and_what_it_uses() {
    locally_and_on_a_cluster(|place| {
        place.start("bugs.py", "slow");
        let (step, top) = wait_until("the step is measured", || {
            let top = place.json(&["top"]);
            let step = top["running_steps"][0].clone();
            (step["cpus"].as_f64()? > 0.0).then_some((step, top))
        });
        assert!(step["cpus"].as_f64().unwrap() < 1.2, "{step}");
        assert_eq!(step["requested_cpus"], 8.0);
        // A local run has no workers.
        if let Some(workers @ [_, ..]) = top["workers"].as_array().map(Vec::as_slice) {
            let is_busy = |worker: &Json| worker["measured"]["memory_bytes"].as_u64() > Some(0);
            assert!(workers.iter().any(is_busy), "{top}");
        }

        let pid = &step["pid"];
        let title = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap();
        assert_eq!(title.trim_end_matches('\0'), "dagmar slow/slow");
        for command in ["show", "why"] {
            let text = place.output(&[command, "slow"]);
            assert!(
                text.contains(&format!(" {pid}")) && text.contains("/8"),
                "{text}"
            );
        }
        place.cancel("slow");
    });
}

#[test]
fn curves_show_a_leak_and_are_no_metrics() {
    locally_and_on_a_cluster(|place| {
        let memory = || {
            let rows = place.json(&["metrics", "leak", "--usage", "--series"]);
            let points = rows[0]["series"]["memory_bytes"].as_array()?.iter();
            points
                .map(|point| point["value"].as_u64())
                .collect::<Option<Vec<_>>>()
        };
        place.start("bugs.py", "leak");
        wait_until("the curve begins", memory);
        place.output(&["wait", "leak"]);

        let memory = memory().unwrap();
        assert!(
            memory[memory.len() - 1] > memory[0] + 20_000_000,
            "{memory:?}"
        );
        assert_eq!(place.json(&["metrics", "leak"]), Json::Array(Vec::new()));
        assert_eq!(place.output(&["logs", "leak"]), "");
    });
}

#[test]
fn a_shell_step_is_named_and_its_secrets_are_masked() {
    let project = TestProject::with(
        "steps: {call: {secrets: [KEY], command: 'sh -c \"sleep 600; :\" $KEY; :'}}",
    );
    let mut run = project.command(&["run", "--run-id", "r", "--detach"]);
    assert!(run.env("KEY", "open-sesame").status().unwrap().success());
    let place = Place {
        project: &project,
        dagmar: &|arguments| project.dagmar(arguments),
    };

    let stacks = place.stacks_with("r", "MB): sleep 600", 1);
    assert!(stacks.contains(": dagmar r/call;"), "{stacks}");
    assert!(stacks.contains("sleep 600; : ***"), "{stacks}");
    place.cancel("r");
}

#[test]
fn a_run_has_the_size_of_its_files() {
    locally_and_on_a_cluster(|place| {
        let pipeline = "steps: {a: {command: 'head -c 3000000 /dev/urandom > model', \
                        catalog: {put: [model]}}}";
        place.project.write("model.yaml", pipeline);
        place.output(&["run", "model.yaml", "--run-id", "r"]);

        let size = place.json(&["show", "r", "--size"])["size_bytes"].clone();
        assert!(
            (3_000_000..3_200_000).contains(&size.as_u64().unwrap()),
            "{size}"
        );
        assert_eq!(place.json(&["ls", "--size"])[0]["size_bytes"], size);
    });
}
