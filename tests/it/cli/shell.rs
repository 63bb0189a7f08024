//! Shells in steps of earlier runs, both local and from a cluster.

use crate::support::cluster::Cluster;
use crate::support::project::{TestProject, typed};

/// The second step needs a value, a file and a script, and fails.
const FAILS: &str = "
parameters: {city: Oslo}
steps:
  make: {command: 'echo n=4 >> $DAGMAR_OUTPUT; echo made > notes.txt', catalog: {put: [notes.txt]}}
  last: {needs: [make], env: {LEVEL: 3}, command: sh s.sh, catalog: {get: [notes.txt]}}
";

const SCRIPT: &str = "echo \"it is $n\"; exit 7";

/// Prints everything that the step had, and runs its command.
const LOOK: &str = "echo $city $n $LEVEL; cat notes.txt; step; echo code $?\n";

const SEEN: &str = "Oslo 4 3\nmade\nit is 4\ncode 7\n";

#[track_caller]
fn check(project: &TestProject, arguments: &[&str], expected: &str) {
    let said = typed(project.command(&[&["shell"], arguments].concat()), LOOK);
    assert_eq!(said.code, Some(0), "{said:?}");
    // The name of the session follows.
    assert!(said.out.starts_with(expected), "{said:?}");
}

#[test]
fn a_shell_has_the_inputs_of_a_failed_step_and_preserves_user_files() {
    let project = TestProject::with(FAILS);
    project.write("s.sh", SCRIPT);
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));
    project.write("notes.txt", "my own notes\n");
    check(&project, &["r/last"], SEEN);
    assert_eq!(project.read("notes.txt"), "my own notes\n");
    check(&project, &["r/last", "--in-place"], &SEEN.replace("made", "my own notes"));
    assert_eq!(project.read("notes.txt"), "my own notes\n");
}

#[test]
fn a_shell_uses_the_code_snapshot_of_its_run() {
    let project = TestProject::with(FAILS);
    project.write("s.sh", SCRIPT);
    assert_eq!(project.dagmar(&["run", "--isolated", "--run-id", "r"]).code, Some(1));
    project.write("s.sh", "echo mended");
    project.remove("pipeline.yaml");
    check(&project, &["r/last"], SEEN);
}

#[test]
fn a_step_that_failed_on_a_cluster_is_recreated_here() {
    let cluster = Cluster::with(FAILS);
    cluster.project.write("s.sh", SCRIPT);
    assert_eq!(cluster.dagmar(&["run", "--run-id", "r"]).code, Some(1));
    let (elsewhere, on) = (TestProject::new(), cluster.address.as_str());
    check(&elsewhere, &["r/last", "--on", on], SEEN);
    let fetched = elsewhere.dagmar(&["import", "r", "--on", on]);
    assert_eq!(fetched.code, Some(0), "{fetched:?}");
    drop(cluster);
    check(&elsewhere, &["r/last"], SEEN);
}
