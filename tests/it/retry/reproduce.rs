//! `dagmar reproduce`: an old run again, with every result compared.

use std::process::Command;

use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, TestProject};

const STEPS: &str = "
steps:
  load:
    command: 'sh load.sh > out.txt; echo rows=$(wc -l < out.txt) >> $DAGMAR_OUTPUT'
    catalog: {put: [out.txt]}
  tell:
    needs: [load]
    command: 'echo told=$(cat told) >> $DAGMAR_OUTPUT; echo at=$$ >> $DAGMAR_OUTPUT'
    varies: [at]
";

#[test]
fn a_run_is_reproduced_from_its_log_and_its_store_alone() {
    let project = TestProject::with(STEPS);
    project.write("load.sh", "echo a; echo b");
    project.write("told", "yes");
    assert_eq!(project.dagmar(&["run", "--isolated", "--run-id", "r"]).code, Some(0));

    let other = TestProject::new();
    let (from, to) = (project.path(".dagmar"), other.path(""));
    let copied = Command::new("cp").arg("-r").arg(from).arg(to).status();
    assert!(copied.expect("cp is there").success());
    let reproduced = other.dagmar(&["reproduce", "r", "--run-id", "s"]);
    assert_eq!(reproduced.code, Some(0), "{reproduced:?}");
    let expected = "r and s have the same results; 1 output not compared\n";
    assert!(reproduced.out.ends_with(expected), "{}", reproduced.out);
}

#[test]
fn the_first_step_with_a_different_result_is_reported() {
    let project = TestProject::with(STEPS);
    project.write("load.sh", "date +%N; echo b");
    project.write("told", "yes");
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(0));
    let reproduced = project.dagmar(&["reproduce", "r", "--run-id", "s"]);
    assert_eq!(reproduced.code, Some(1), "{reproduced:?}");
    assert!(reproduced.out.contains("load  file out.txt  different: "), "{}", reproduced.out);
    assert!(reproduced.out.contains("r and s first differ in load; "), "{}", reproduced.out);

    project.write("load.sh", "echo c");
    let refused = project.dagmar(&["reproduce", "r"]);
    assert!(refused.err.contains("load.sh has changed since r ran"), "{refused:?}");
}

#[test]
fn a_run_fixed_by_a_retry_is_reproduced() {
    let project = TestProject::with("steps: {a: {command: 'echo x=1 >> $DAGMAR_OUTPUT; sh f.sh'}}");
    project.write("f.sh", "exit 1");
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));
    project.write("f.sh", "exit 0");
    assert_eq!(project.dagmar(&["retry", "r", "--keep-successful"]).code, Some(0));
    let reproduced = project.dagmar(&["reproduce", "r"]);
    assert_eq!(reproduced.code, Some(0), "{reproduced:?}");
    assert!(reproduced.err.contains("using the current version of file f.sh"), "{reproduced:?}");
}

#[test]
fn files_that_a_run_creates_are_not_its_inputs() {
    let project = TestProject::with(
        "
parameters: {day: 1}
steps:
  a: {command: 'echo $day > out.txt; echo left > left.txt', catalog: {put: [out.txt]}}
  b: {needs: [a], command: 'echo got=$(cat out.txt) >> $DAGMAR_OUTPUT', catalog: {get: [out.txt]}}
  c: {needs: [a], command: 'echo has=$(cat left.txt) >> $DAGMAR_OUTPUT'}
",
    );
    assert_eq!(project.dagmar(&["run", "--run-id", "d1"]).code, Some(0));
    assert_eq!(project.dagmar(&["run", "--run-id", "d2", "-p", "day=2"]).code, Some(0));
    let planned = project.dagmar(&["run", "--dry-run", "--use-cached", "d1"]);
    assert!(!planned.out.contains("runs"), "{planned:?}");
    let reproduced = project.dagmar(&["reproduce", "d1"]);
    assert_eq!(reproduced.code, Some(0), "{reproduced:?}");
    project.remove("out.txt");
    project.remove("left.txt");
    let reproduced = project.dagmar(&["reproduce", "d2"]);
    assert_eq!(reproduced.code, Some(0), "{reproduced:?}");
}

#[test]
fn a_run_on_a_cluster_is_reproduced_with_its_own_files() {
    let cluster = Cluster::with(STEPS);
    cluster.project.write("load.sh", "echo a");
    cluster.project.write("told", "yes");
    assert_eq!(cluster.dagmar(&["run", "--run-id", "r"]).code, Some(0));
    cluster.project.write("load.sh", "echo b");
    let reproduced = cluster.dagmar(&["reproduce", "r", "--run-id", "s"]);
    assert_eq!(reproduced.code, Some(0), "{reproduced:?}");
    assert!(reproduced.out.contains("r and s have the same results"), "{}", reproduced.out);
    check_fixed_run(&cluster.project, &[], &|arguments| cluster.dagmar(arguments));
}

#[test]
fn items_that_a_retry_has_kept_are_reproduced_with_their_own_files() {
    let project = TestProject::new();
    check_fixed_run(&project, &["--isolated"], &|arguments| project.dagmar(arguments));
}

fn check_fixed_run(
    project: &TestProject,
    flags: &[&str],
    dagmar: &dyn Fn(&[&str]) -> CommandOutput,
) {
    let steps = "
parameters: {all: [1, 2, 3]}
steps:
  each: {type: map, iterate_on: all, iterate_as: x, branch: {steps: {s: {command: sh f.sh $x}}}}
";
    let old = "echo v=old >> $DAGMAR_OUTPUT; [ $1 != 3 ]";
    project.write("pipeline.yaml", steps);
    project.write("f.sh", old);
    assert_eq!(dagmar(&[&["run", "--run-id", "m"], flags].concat()).code, Some(1));
    project.write("f.sh", "echo v=new >> $DAGMAR_OUTPUT");
    assert_eq!(dagmar(&["retry", "m", "--keep-successful"]).code, Some(0));
    let reproduced = dagmar(&["reproduce", "m", "--run-id", "n"]);
    assert_eq!(reproduced.code, Some(0), "{reproduced:?}");
    project.write("f.sh", old);
    let plan = dagmar(&["run", "--dry-run", "--use-cached", "n"]);
    assert!(plan.out.contains("changed: f.sh"), "one item had another file: {plan:?}");
}
