//! Mutexes: at most one trial per mutex is leased.

use dagmar_common::limits::LOST_AFTER;
use dagmar_common::time::Span;

use super::builder::{graph, task};
use super::exclusive::{next_incarnation, passes};
use super::world::World;
use crate::ask::Reason;

#[test]
fn trials_with_one_mutex_run_one_after_the_other_in_all_runs() {
    let mut world = World::new(8);
    let steps = [
        task("a").mutex("db"),
        task("b").mutex("db").cpus(2_000),
        task("c"),
        task("d").mutex("other"),
    ];
    world.submit(&graph(&steps), &[]);
    let second = world.submit(&graph(&[task("e").mutex("db")]), &[]);
    let mut paths = world.paths();
    paths.sort_unstable();
    assert_eq!(paths, ["a", "c", "d"], "the others take no cpu");
    let expected = Reason::Mutex { name: "db".into(), attempt: 1, holder: Some("run-1/a".into()) };
    assert_eq!(world.why(second, Some("e"))[0], expected);
    world.succeed("a", &[]);
    world.succeed("e", &[]);
    world.succeed("b", &[]);
    assert_eq!(world.paths().len(), 2);
}

#[test]
fn a_mutex_is_held_while_a_lost_process_may_run() {
    let mut world = World::new(2);
    world.submit(&graph(&[task("a").mutex("db"), task("b").mutex("db")]), &[]);
    assert_eq!(world.paths(), ["a"]);
    next_incarnation(&mut world, 2, &[]);
    assert_eq!(world.paths(), [""; 0]);
    passes(&mut world, Span(LOST_AFTER.0 - 1));
    assert_eq!(world.paths(), [""; 0]);
    passes(&mut world, Span(1));
    assert_eq!(world.paths().len(), 1);
}
