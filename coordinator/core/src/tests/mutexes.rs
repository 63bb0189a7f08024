//! Mutexes: at most one trial per mutex is leased.

use dagmar_common::limits::LOST_AFTER;
use dagmar_common::time::Span;

use super::builder::{graph, task};
use super::exclusive::{advance, next_incarnation};
use super::harness::Harness;
use crate::query::WaitReason;

#[test]
fn a_mutex_serializes_trials_across_runs() {
    let mut harness = Harness::new(8);
    let steps = [
        task("a").mutex("db"),
        task("b").mutex("db").cpus(2_000),
        task("c"),
        task("d").mutex("other"),
    ];
    harness.submit(&graph(&steps), &[]);
    let second = harness.submit(&graph(&[task("e").mutex("db")]), &[]);
    let mut paths = harness.running_paths();
    paths.sort_unstable();
    assert_eq!(paths, ["a", "c", "d"], "the others take no cpu");
    let expected =
        WaitReason::Mutex { name: "db".into(), attempt: 1, holder: Some("run-1/a".into()) };
    assert_eq!(harness.wait_reasons(second, Some("e"))[0], expected);
    harness.succeed("a", &[]);
    harness.succeed("e", &[]);
    harness.succeed("b", &[]);
    assert_eq!(harness.running_paths().len(), 2);
}

#[test]
fn a_mutex_is_held_while_a_lost_process_may_run() {
    let mut harness = Harness::new(2);
    harness.submit(&graph(&[task("a").mutex("db"), task("b").mutex("db")]), &[]);
    assert_eq!(harness.running_paths(), ["a"]);
    next_incarnation(&mut harness, 2, &[]);
    assert_eq!(harness.running_paths(), [""; 0]);
    advance(&mut harness, Span(LOST_AFTER.0 - 1));
    assert_eq!(harness.running_paths(), [""; 0]);
    advance(&mut harness, Span(1));
    assert_eq!(harness.running_paths().len(), 1);
}
