//! The CPU time and the peak memory of attempts. `tests/system/limits.rs` has their limits.

use serde_json::Value as Json;

use crate::support::project::TestProject;

const MIB: u64 = 1 << 20;

const WORK: &str = r#"
import os, time

def use(mib=0, seconds=0):
    held = b"x" * (mib << 20)
    until = time.process_time() + seconds
    while time.process_time() < until:
        pass
    print(os.getpid())
    return held

def heavy():
    use(64, 0.2)

def light():
    use()

def item(seconds):
    use(64, seconds)
"#;

fn run(pipeline: &str) -> (TestProject, Json) {
    let project = TestProject::with(pipeline);
    project.write("work.py", WORK);
    let run = project.dagmar(&["run", "--run-id", "r", "--jobs", "1"]);
    assert_eq!(run.code, Some(0), "{run:?}");
    let steps = project.run_log("r").expect("the run has a log")["steps"].take();
    (project, steps)
}

/// CPU seconds and peak MiB.
fn used(step: &Json) -> (f64, u64) {
    let usage = &step["attempts"][0]["usage"];
    let used = usage["cpu_seconds"]
        .as_f64()
        .zip(usage["peak_memory_bytes"].as_u64());
    used.map(|(seconds, bytes)| (seconds, bytes / MIB))
        .unwrap_or_else(|| panic!("{step:#}"))
}

#[test]
fn usage_is_shown_beside_the_request_and_a_local_run_enforces_nothing() {
    let (project, steps) = run("
steps:
  heavy:
    command: python3 -c 'import work; work.heavy()'; true
    resources: {cpus: 0.5, memory: 20MB}
  light: {command: 'true'}
");
    let heavy = used(&steps["heavy"]);
    let light = used(&steps["light"]);
    assert!(heavy.0 >= 0.2 && (64..128).contains(&heavy.1), "{heavy:?}");
    assert!(light.0 < heavy.0 && light.1 < 64, "{light:?}");

    let usage = &steps["heavy"]["attempts"][0]["usage"];
    assert_eq!(usage["requested_cpus"], 0.5);
    assert_eq!(usage["requested_memory_bytes"], 20_000_000);

    let shown = project.dagmar(&["show", "r/heavy"]).out;
    for part in [
        "CPUs on average (0.5 CPUs requested)\n",
        " MB at peak (20.0 MB requested)\n",
    ] {
        assert!(shown.contains(part), "{shown}");
    }
}

/// After the first step, the others can be forks of one server.
#[test]
fn each_python_function_has_its_own_usage() {
    let (_project, steps) = run("
steps:
  first: {command_type: python, command: work.light}
  second: {needs: [first], command_type: python, command: work.heavy}
  third: {needs: [second], command_type: python, command: work.heavy}
  last: {needs: [third], command_type: python, command: work.light}
");
    let heavy = used(&steps["third"]);
    let light = used(&steps["last"]);
    assert!(heavy.0 >= 0.2 && heavy.1 >= 64, "{heavy:?}");
    assert!(
        light.0 > 0.0 && light.0 < heavy.0 && (1..64).contains(&light.1),
        "{light:?}"
    );
}

#[test]
fn a_call_in_a_resident_process_has_only_its_own_cpu_time() {
    let (project, steps) = run("
steps:
  first: {command_type: python, command: work.item, reuse: true, with: {seconds: 0.3}}
  second: {needs: [first], command_type: python, command: work.item, reuse: true, with: {seconds: 0}}
");
    let pid = |step| project.dagmar(&["logs", step]).out;
    assert_eq!(pid("r/first"), pid("r/second"));

    let first = used(&steps["first"]);
    let second = used(&steps["second"]);
    assert!(first.0 >= 0.3 && first.1 >= 64, "{first:?}");
    assert!(
        second.0 > 0.0 && second.0 < first.0 && second.1 >= 64,
        "{second:?}"
    );
}
