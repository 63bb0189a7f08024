//! A partition depends on the partitions that its child runs have built.

use crate::support::assertions::assert_success;
use crate::support::deployer::{DAILY, Deployer};

const DAY: &str = "2026-01-02";
const STUB: &str = "steps: {work: {type: stub}}";
const CALL: &str = "steps: {call: {type: run, pipeline: child}}";

struct Family {
    deployer: Deployer,
    names: Vec<&'static str>,
}

impl Family {
    fn deploy(pipelines: &[(&'static str, &str)]) -> Family {
        let deployer = Deployer::new();
        for (name, text) in pipelines {
            deployer.deploy(name, &format!("{DAILY}{text}"), &[]);
        }
        let names = pipelines.iter().map(|(name, _)| *name).collect();
        Family { deployer, names }
    }

    fn run(&self, command: &str) {
        assert_success(self.deployer.dagmar(command));
    }

    fn build(&self, name: &str) {
        self.run(&format!("backfill {name} {DAY} --wait"));
    }

    /// The pipelines whose partition is stale. All others must be done.
    fn stale(&self) -> String {
        let mut stale = Vec::new();
        for name in &self.names {
            let shown = self
                .deployer
                .json(&format!("pipeline show {name} --partitions {DAY}"));
            let state = &shown["partitions"][0]["state"];
            if state == "stale" {
                stale.push(*name);
            } else {
                assert_eq!(state, "succeeded", "{name}");
            }
        }
        stale.join(" ")
    }
}

#[test]
fn a_repair_reaches_all_parents_and_they_do_not_outdate_each_other() {
    let family = Family::deploy(&[("child", STUB), ("a", CALL), ("b", CALL)]);
    family.build("a");
    family.build("b");
    assert_eq!(family.stale(), "");

    family.build("child");
    assert_eq!(family.stale(), "a b");
    family.run("backfill --stale --wait");
    assert_eq!(family.stale(), "");

    family.build("a");
    assert_eq!(family.stale(), "b");
    family.run(&format!("backfill child {DAY} --downstream --wait"));
    assert_eq!(family.stale(), "");
}

#[test]
fn the_inputs_of_a_child_count_for_all_runs_above_it() {
    let child = format!("on: {{success: [raw]}}\n{STUB}");
    let top = "steps: {call: {type: run, pipeline: b}}";
    let mut family = Family::deploy(&[("raw", STUB), ("child", &child), ("b", CALL), ("a", top)]);
    family.run(&format!("backfill raw {DAY} --downstream --wait"));
    family.build("a");

    family.build("raw");
    assert_eq!(family.stale(), "child b a");
    family.run("backfill a --stale --wait");
    assert_eq!(family.stale(), "");

    family.build("raw");
    family.deployer.deploy("b", &format!("{DAILY}{STUB}"), &[]);
    family.run("pipeline rm child");
    family.names.retain(|name| *name != "child");
    assert_eq!(family.stale(), "b a");
}

#[test]
fn a_retry_repeats_only_the_steps_whose_children_were_rebuilt() {
    let parent = "steps:
  before: {command: 'echo before >> DIR/log'}
  call: {type: run, pipeline: child, needs: [before]}
  after: {command: 'echo after >> DIR/log', needs: [call]}";
    let mapped = format!(
        "parameters: {{items: [1]}}\nsteps:\n  each: {{type: map, iterate_on: items, iterate_as: n, branch: {{{CALL}}}}}"
    );
    let family = Family::deploy(&[("child", STUB), ("a", parent), ("b", &mapped)]);
    for name in ["a", "b", "child"] {
        family.build(name);
    }

    family.run(&format!("retry a-{DAY}"));
    assert_eq!(family.stale(), "b");
    assert_eq!(family.deployer.take_log(), ["before", "after", "after"]);

    family.run(&format!("retry b-{DAY}"));
    assert_eq!(family.stale(), "");
}

#[test]
fn a_retry_without_the_step_no_longer_depends_on_its_child() {
    let family = Family::deploy(&[("child", STUB), ("a", CALL)]);
    family.build("a");
    family.build("child");
    assert_eq!(family.stale(), "a");

    family.deployer.deploy("a", &format!("{DAILY}{STUB}"), &[]);
    family.run(&format!("retry a-{DAY} --latest"));
    assert_eq!(family.stale(), "");
}
