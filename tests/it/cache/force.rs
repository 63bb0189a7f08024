//! `--force` and `--force-step`, which run steps although the cache has their results.

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::cache::EditedProject;
use crate::support::cluster::Cluster;

const PIPELINE: &str = "
cache: true
steps:
  a: {command: 'true'}
  s: {command: 'test ! -e $OUT/broken; cat /proc/sys/kernel/random/uuid'}
";

fn check_forcing(project: &EditedProject<'_>) {
    let printed = |run: &str| project.dagmar(&["logs", &format!("{run}/s")]).out;
    project.run();
    project.edit("echo --force > $OUT/flags");
    assert_eq!(project.run().executed(), ["a", "s"]);
    project.edit("echo --force-step s > $OUT/flags");
    let forced = project.run();
    assert_eq!(forced.executed(), ["s"]);

    // Later runs get the new result.
    project.edit("rm $OUT/flags");
    assert_eq!(printed(&project.run().id), printed(&forced.id));

    // The retry of a forced step does not fall back on the cache.
    project.edit("touch $OUT/broken");
    assert_exit(project.dagmar(&["run", "--force", "--run-id", "f"]), 1, &[]);
    project.edit("rm $OUT/broken");
    assert_success(project.dagmar(&["retry", "f"]));
    assert!(!printed("f").contains(&printed(&forced.id)));

    let mistyped = project.dagmar(&["run", "--force-step", "t"]);
    assert_exit(mistyped, 2, &["no task is named `t`", "a, s"]);
}

#[test]
fn forced_steps_run_locally() {
    let project = EditedProject::new(PIPELINE);
    check_forcing(&project);
    let plan = project
        .dagmar(&["run", "--dry-run", "--force-step", "s"])
        .out;
    assert!(plan.contains("forced"), "{plan}");
}

#[test]
fn forced_steps_run_on_a_cluster() {
    let cluster = Cluster::with("");
    check_forcing(&EditedProject::new(PIPELINE).on(&cluster));
}
