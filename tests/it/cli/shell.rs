//! Shells in steps of earlier runs, both local and from a cluster.

use crate::support::cluster::Cluster;
use crate::support::project::{TestProject, run_with_input};

/// The second step needs a value, a file and a script, and fails.
const FAILS: &str = "
parameters: {city: Oslo}
steps:
  make: {command: 'echo n=4 >> $DAGMAR_OUTPUT; echo made > notes.txt', catalog: {put: [notes.txt]}}
  last: {needs: [make], env: {LEVEL: 3}, command: sh s.sh, catalog: {get: [notes.txt]}}
";

const SCRIPT: &str = "echo \"it is $n\"; exit 7";

/// Prints everything that the step had, and runs its command.
const SHELL_INPUT: &str = "echo $city $n $LEVEL; cat notes.txt; step; echo code $?\n";

const EXPECTED_OUTPUT: &str = "Oslo 4 3\nmade\nit is 4\ncode 7\n";

#[track_caller]
fn check(project: &TestProject, arguments: &[&str], expected: &str) {
    let output = run_with_input(
        project.command(&[&["shell"], arguments].concat()),
        SHELL_INPUT,
    );
    assert_eq!(output.code, Some(0), "{output:?}");
    assert!(
        output.out.starts_with(expected) && !output.out.contains("run_id"),
        "{output:?}"
    );
}

#[test]
fn a_shell_has_the_inputs_of_a_failed_step_and_preserves_user_files() {
    let project = TestProject::with(FAILS);
    project.write("s.sh", SCRIPT);
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));
    project.write("notes.txt", "my own notes\n");
    check(&project, &["r/last"], EXPECTED_OUTPUT);
    assert_eq!(project.read("notes.txt"), "my own notes\n");
    check(
        &project,
        &["r/last", "--in-place"],
        &EXPECTED_OUTPUT.replace("made", "my own notes"),
    );
    assert_eq!(project.read("notes.txt"), "my own notes\n");
}

#[test]
fn a_shell_uses_the_code_snapshot_of_its_run() {
    let project = TestProject::with(FAILS);
    project.write("s.sh", SCRIPT);
    assert_eq!(
        project.dagmar(&["run", "--isolated", "--run-id", "r"]).code,
        Some(1)
    );
    project.write("s.sh", "echo mended");
    project.remove("pipeline.yaml");
    check(&project, &["r/last"], EXPECTED_OUTPUT);
}

#[test]
fn a_step_that_failed_on_a_cluster_is_recreated_locally() {
    let cluster = Cluster::with(FAILS);
    cluster.project.write("s.sh", SCRIPT);
    assert_eq!(cluster.dagmar(&["run", "--run-id", "r"]).code, Some(1));
    let other = TestProject::new();
    let on = cluster.address.as_str();
    check(&other, &["r/last", "--on", on], EXPECTED_OUTPUT);
    let fetched = other.dagmar(&["import", "r", "--on", on]);
    assert_eq!(fetched.code, Some(0), "{fetched:?}");
    drop(cluster);
    check(&other, &["r/last"], EXPECTED_OUTPUT);
}

#[test]
fn step_gets_the_empty_arguments_of_its_command() {
    let project = TestProject::with(
        "
parameters: {path: a.csv}
steps:
  words: {command: [printf, '<%s>', a, '', b, '']}
  function: {command_type: python, command: 'flow:show'}
",
    );
    let source = "from pathlib import Path\ndef show(path: Path): print(path.suffix)";
    project.write("flow.py", source);
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(0));

    for (step, expected) in [("r/words", "<a><><b><>"), ("r/function", ".csv\n")] {
        let output = run_with_input(project.command(&["shell", step]), "step && echo ok\n");
        assert_eq!(output.out, format!("{expected}ok\n"), "{output:?}");
    }
}
