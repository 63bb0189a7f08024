//! Pools, in a directory and on a cluster.

use serde_json::{Value as Json, json};

use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, HOLDER, TestProject, wait_until};

fn pooled() -> String {
    HOLDER.replace("mutex: db", "pool: db")
}

#[track_caller]
fn succeeded(output: CommandOutput) -> CommandOutput {
    assert_eq!(output.code, Some(0), "{output:?}");
    output
}

fn wait_for_reason(dagmar: &dyn Fn(&[&str]) -> CommandOutput, step: &str, reason: &str) {
    wait_until(reason, || {
        dagmar(&["why", step]).out.contains(reason).then_some(())
    });
}

fn wait_for_event(project: &TestProject, event: &str) {
    wait_until(event, || project.read("told").contains(event).then_some(()));
}

#[test]
fn a_pool_limits_all_runs_of_a_directory_and_can_shrink() {
    let project = TestProject::with(&pooled());
    let dagmar = |arguments: &[&str]| project.dagmar(arguments);
    succeeded(dagmar(&["pool", "set", "db", "2"]));
    let one = project.start_run("one");
    wait_for_event(&project, "one begins");
    let two = project.start_run("two");
    wait_for_event(&project, "two begins");
    let three = project.start_run("three");
    let full = "the pool `db`\n  2 of 2 slots in use\n  held by one/load\n  held by two/load\n";
    wait_for_reason(&dagmar, "three/load", full);

    // The first slot becomes free, but the second one still counts.
    succeeded(dagmar(&["pool", "set", "db", "1"]));
    project.write("go-three", "");
    project.write("go-one", "");
    succeeded(one.wait());
    wait_for_reason(
        &dagmar,
        "three/load",
        "1 of 1 slot in use\n  held by two/load\n",
    );
    project.write("go-two", "");
    succeeded(two.wait());
    succeeded(three.wait());
    let events = "one begins\ntwo begins\none ends\ntwo ends\nthree begins\nthree ends\n";
    assert_eq!(project.read("told"), events);
}

#[test]
fn an_undefined_pool_only_warns_in_a_directory() {
    let project =
        TestProject::with("pool: db\nsteps: {a: {command: 'true'}, b: {command: 'true'}}");
    let run = succeeded(project.dagmar(&["run"]));
    assert_eq!(
        run.err.matches("dagmar pool set db SIZE").count(),
        1,
        "{run:?}"
    );
    assert!(
        project
            .dagmar(&["pool", "rm", "db"])
            .err
            .contains("pool db not found")
    );
    assert!(
        project
            .dagmar(&["pool", "set", "../db", "1"])
            .err
            .contains("invalid pool name")
    );
}

#[test]
fn a_resident_process_holds_no_slot_between_calls() {
    let project = TestProject::with(
        "
steps:
  a: {command: work.call, command_type: python, reuse: true, pool: db}
  b: {command: 'true', pool: db, needs: [a]}
  c: {command: work.call, command_type: python, reuse: true, pool: db, needs: [b]}
",
    );
    project.write("work.py", "def call():\n    pass\n");
    succeeded(project.dagmar(&["pool", "set", "db", "1"]));
    succeeded(project.dagmar(&["run"]));
}

#[test]
fn steps_on_a_cluster_wait_for_their_pool_to_be_defined() {
    let cluster = Cluster::with(&pooled());
    let dagmar = |arguments: &[&str]| cluster.dagmar(arguments);
    let dir = format!("dir={}", cluster.project.path("").display());
    for run in ["one", "two"] {
        let started = succeeded(dagmar(&["run", "--run-id", run, "--detach", "-p", &dir]));
        assert!(
            started.err.contains("pool `db` is not defined"),
            "{started:?}"
        );
    }

    wait_for_reason(
        &dagmar,
        "one/load",
        "the pool is not defined: dagmar pool set db SIZE",
    );

    succeeded(dagmar(&["pool", "set", "db", "1"]));
    wait_for_reason(&dagmar, "two/load", "held by one/load");
    let pools: Json = serde_json::from_str(&dagmar(&["pool", "ls", "-o", "json"]).out).unwrap();
    let db = json!({
        "name": "db", "size": 1, "rate": null, "used": 1, "waiting": 1, "holders": ["one/load"],
    });
    assert_eq!(pools, json!([db]));

    cluster.project.write("go-two", "");
    cluster.project.write("go-one", "");
    succeeded(dagmar(&["wait", "two"]));
    assert_eq!(
        cluster.project.read("told"),
        "one begins\none ends\ntwo begins\ntwo ends\n"
    );

    succeeded(dagmar(&["pool", "rm", "db"]));
    assert_eq!(dagmar(&["pool", "ls", "-o", "json"]).out.trim(), "[]");
}

const ONE_REQUEST: &str = "steps: {ask: {command: 'true', pool: api}}";

/// The second run gets no turn until the rate is removed.
fn check_rate_across_runs(dagmar: &dyn Fn(&[&str]) -> CommandOutput) {
    let refused = dagmar(&["pool", "set", "api", "4", "--rate", "150"]);
    assert!(refused.err.contains("invalid rate `150`"), "{refused:?}");
    succeeded(dagmar(&["pool", "set", "api", "4", "--rate", "1/h"]));
    succeeded(dagmar(&["pool", "set", "api", "8"]));
    let pools: Json = serde_json::from_str(&dagmar(&["pool", "ls", "-o", "json"]).out).unwrap();
    assert_eq!(pools[0]["rate"], "1/h", "a new size keeps the rate");

    succeeded(dagmar(&["run", "--run-id", "one"]));
    for run in ["two", "three"] {
        succeeded(dagmar(&["run", "--run-id", run, "--detach"]));
        wait_for_reason(dagmar, &format!("{run}/ask"), "1/h");
    }
    succeeded(dagmar(&["cancel", "three"]));
    wait_for_reason(dagmar, "two/ask", "1/h");

    succeeded(dagmar(&["pool", "set", "api", "8", "--rate", "none"]));
    succeeded(dagmar(&["wait", "two"]));
}

#[test]
fn a_rate_limits_all_runs_of_a_directory() {
    let project = TestProject::with(ONE_REQUEST);
    check_rate_across_runs(&|arguments| project.dagmar(arguments));
}

#[test]
fn a_rate_limits_all_runs_of_a_cluster() {
    let cluster = Cluster::with(ONE_REQUEST);
    check_rate_across_runs(&|arguments| cluster.dagmar(arguments));
}

#[test]
fn cache_hits_do_not_count_towards_the_rate_of_a_cluster() {
    let cluster = Cluster::with("steps: {ask: {command: 'true', pool: api, cache: true}}");
    let dagmar = |arguments: &[&str]| cluster.dagmar(arguments);
    succeeded(dagmar(&["pool", "set", "api", "4"]));
    succeeded(dagmar(&["run"]));

    succeeded(dagmar(&["pool", "set", "api", "4", "--rate", "1/h"]));
    succeeded(dagmar(&["run"]));
    cluster.project.write("uncached.yaml", ONE_REQUEST);
    succeeded(dagmar(&["run", "uncached.yaml"]));
    succeeded(dagmar(&[
        "run",
        "uncached.yaml",
        "--run-id",
        "late",
        "--detach",
    ]));
    wait_for_reason(&dagmar, "late/ask", "1/h");
}

/// Three functions in the pool `db`, each of which awaits one call with these options.
fn run_pooled_functions(call_options: &str) -> CommandOutput {
    let program = format!(
        "
import dagmar as dg

@dg.task({call_options})
def double(x: int) -> int:
    return 2 * x

@dg.dynamic(pool='db')
async def outer(x: int) -> int:
    return await double(x)

@dg.pipeline
def flow():
    return outer.map([1, 2, 3])
"
    );
    let project = TestProject::with(ONE_REQUEST);
    project.write("flow.py", &program);
    succeeded(project.dagmar(&["pool", "set", "db", "1"]));
    project.dagmar(&["run", "flow.py", "--jobs", "1"])
}

#[test]
fn steps_without_a_slot_leave_the_cpu_to_the_calls_of_its_holder() {
    succeeded(run_pooled_functions(""));
}

#[test]
fn a_call_fails_if_its_function_holds_the_only_slot_of_a_local_pool() {
    let run = run_pooled_functions("pool='db'");
    assert_eq!(run.code, Some(1), "{run:?}");
    let text = format!("{}{}", run.out, run.err);
    assert!(text.contains("it needs the pool `db`"), "{run:?}");
}
