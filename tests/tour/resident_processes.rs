//! Resident processes with a bare `python3`. `sdk/python/tests/test_resident.py` has the details.

use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, TestProject};

const PIPELINE: &str = r#"
parameters: {xs: [1, 2, 3, 4]}
steps:
  each:
    type: map
    iterate_on: xs
    iterate_as: x
    max_parallel: 1
    branch:
      steps:
        count: {command_type: python, command: work.count, reuse: true, retry: 2, returns: [calls]}
  check: {command: 'echo "$calls"', needs: [each]}
"#;

const WORK: &str = r#"
import os

calls = []

def count(x):
    calls.append(x)
    if x == 3 and os.environ["DAGMAR_ATTEMPT"] == "1":
        os._exit(1)
    return len(calls)
"#;

fn project() -> TestProject {
    let project = TestProject::with(PIPELINE);
    project.write("work.py", WORK);
    project
}

#[track_caller]
fn check(dagmar: &dyn Fn(&[&str]) -> CommandOutput) {
    let run = dagmar(&["run", "--run-id", "r"]);
    assert_eq!(
        dagmar(&["logs", "r/check"]).out,
        "[1, 2, 1, 2]\n",
        "{}",
        run.out
    );
}

#[test]
fn items_share_a_process_until_it_crashes() {
    let project = project();
    check(&|arguments| project.dagmar(arguments));
    project.wait_until_idle();
}

#[test]
fn items_share_a_process_on_a_cluster() {
    let cluster = Cluster::in_project(project());
    check(&|arguments| cluster.dagmar(arguments));
}

/// `sdk/python/tests/test_concurrency.py` has the details.
#[test]
fn concurrent_items_run_in_one_process_at_once() {
    const MEETING: &str = r"
import asyncio

calls = []

async def count(x):
    calls.append(x)
    while len(calls) < 4:
        await asyncio.sleep(0.01)
    print('item', x)
    return len(calls)
";
    let pipeline = PIPELINE
        .replace("max_parallel: 1", "max_parallel: 4")
        .replace("reuse: true", "concurrency: 4");
    let project = TestProject::with(&pipeline);
    project.write("work.py", MEETING);

    project.dagmar(&["run", "--run-id", "r", "--jobs", "1"]);
    assert_eq!(project.dagmar(&["logs", "r/check"]).out, "[4, 4, 4, 4]\n");
    assert_eq!(project.dagmar(&["logs", "r/each[2].count"]).out, "item 3\n");
}
