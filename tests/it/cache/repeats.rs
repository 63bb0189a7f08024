//! Equal steps, items and iterations are separate executions, each with its own cached result.

use crate::support::cache::EditedProject;
use crate::support::cluster::Cluster;

const PIPELINE: &str = "
cache: true
parameters: {items: [a, a, b], stop: false}
steps:
  first: {with: {}, command: echo}
  second: {needs: [first], with: {}, command: echo}
  each:
    type: map
    iterate_on: items
    iterate_as: x
    max_parallel: 1
    branch: {steps: {s: {command: echo $x}}}
  again:
    type: loop
    max_iterations: 2
    break_on: stop
    branch: {steps: {s: {with: {}, command: echo}}}
";
const ADD_REPEATS: &str =
    "sed -i 's/a, a, b/b, a, a, a/; s/iterations: 2/iterations: 3/' pipeline.yaml";
const ANOTHER_CALL: &str = "the last result belongs to another call, and repeats share none";

fn check(project: &EditedProject<'_>) {
    assert_eq!(project.run().executed().len(), 7);
    assert_eq!(project.run().executed(), [""; 0]);
    project.edit(ADD_REPEATS);
    assert_eq!(project.run().executed(), ["again[2].s", "each[3].s"]);

    let why = project.dagmar(&["why", "--cache", "r3/each[3].s"]).out;
    assert!(why.contains(ANOTHER_CALL), "{why}");
}

#[test]
fn each_repeat_runs_once() {
    check(&EditedProject::new(PIPELINE));
}

#[test]
fn each_repeat_runs_once_on_a_cluster() {
    let cluster = Cluster::with("");
    check(&EditedProject::new(PIPELINE).on(&cluster));
}

#[test]
fn a_dry_run_counts_the_new_repeats() {
    let project = EditedProject::new(PIPELINE);
    project.run();
    project.edit(ADD_REPEATS);
    let expected = format!(
        "\
first       keeps its result
second      keeps its result
each[*].s   keeps 3 results, runs for 1 item: {ANOTHER_CALL}
again[*].s  keeps 2 results, runs for 1 item: {ANOTHER_CALL}
"
    );
    assert_eq!(project.dagmar(&["run", "--dry-run"]).out, expected);
}

#[test]
fn an_item_is_not_kept_if_another_one_takes_its_result() {
    let project = EditedProject::new(PIPELINE);
    project.run();
    project.edit("sed -i 's/a, a, b/b, a, b/' pipeline.yaml; echo --use-cached r1 > $OUT/flags");
    assert_eq!(project.run().executed(), ["each[2].s"]);
}

#[test]
fn a_reproduction_runs_each_repeat() {
    let project = EditedProject::new(PIPELINE);
    project.run();
    let reproduced = project.dagmar(&["reproduce", "r1"]);
    assert_eq!(reproduced.code, Some(0), "{}", reproduced.err);
    assert!(
        !reproduced.out.contains("equal calls"),
        "{}",
        reproduced.out
    );
}
