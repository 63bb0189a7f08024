//! Pools, in a directory and on a cluster.

use serde_json::{Value as Json, json};

use super::mutexes::HOLDER;
use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, TestProject, wait_until};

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
    let db = json!({ "name": "db", "size": 1, "used": 1, "waiting": 1, "holders": ["one/load"] });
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
