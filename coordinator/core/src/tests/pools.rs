//! Pools and mutexes: no more trials are leased than there are slots.

use dagmar_common::limits::LOST_AFTER;
use dagmar_common::namespace::Namespace;
use dagmar_common::pool::{PoolId, PoolOccupancy};
use dagmar_common::time::Span;

use super::builder::{graph, task};
use super::exclusive::{advance, next_incarnation};
use super::harness::Harness;
use super::reacquire::{lose_worker, reconnect};
use crate::command::Command;
use crate::effect::{Refusal, Reply};
use crate::query::WaitReason;

fn set_pool(harness: &mut Harness, size: Option<u32>) {
    harness.apply(vec![Command::SetPool {
        namespace: Namespace::DEFAULT,
        name: "db".into(),
        size,
    }]);
    harness.settle();
}

fn waits_for(pool: PoolId, size: Option<u32>, holders: &[&str]) -> WaitReason {
    let used = holders.len() as u32;
    let holders = holders.iter().map(|holder| holder.to_string()).collect();
    WaitReason::Pool {
        pool,
        attempt: 1,
        occupancy: Some(PoolOccupancy {
            size,
            used,
            holders,
        }),
    }
}

#[test]
fn only_one_of_two_removals_succeeds() {
    let mut harness = Harness::new(1);
    set_pool(&mut harness, Some(1));
    let remove = Command::SetPool {
        namespace: Namespace::DEFAULT,
        name: "db".into(),
        size: None,
    };
    let refused = Reply::Refused(Refusal::NoSuchPool { name: "db".into() });
    assert_eq!(
        harness.apply(vec![remove.clone(), remove]),
        [Reply::Done, refused]
    );
}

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

    let expected = waits_for(PoolId::mutex("db"), Some(1), &["run-1/a"]);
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

#[test]
fn a_pool_follows_its_size_without_stopping_trials() {
    let mut harness = Harness::new(8);
    let steps = graph(&["a", "b", "c", "d"].map(|name| task(name).pool("db")));
    let run = harness.submit(&steps, &[]);
    assert_eq!(
        harness.state.within_default().undefined_pools(&steps),
        ["db"]
    );
    assert_eq!(
        harness.wait_reasons(run, Some("a"))[0],
        waits_for(PoolId::pool("db"), None, &[])
    );

    set_pool(&mut harness, Some(2));
    let full = waits_for(PoolId::pool("db"), Some(2), &["run-1/a", "run-1/b"]);
    assert_eq!(harness.wait_reasons(run, Some("c"))[0], full);
    assert_eq!(harness.state.within_default().pools()[0].waiting, 2);

    set_pool(&mut harness, Some(1));
    harness.succeed("a", &[]);
    assert_eq!(harness.running_paths(), ["b"]);

    harness.succeed("b", &[]);
    assert_eq!(harness.running_paths(), ["c"]);
    set_pool(&mut harness, None);
    harness.succeed("c", &[]);
    assert_eq!(harness.running_paths(), [""; 0]);
}

#[test]
fn only_steps_with_a_free_slot_are_demand() {
    let mut harness = Harness::new(1);
    set_pool(&mut harness, Some(3));
    harness.submit(
        &graph(&["a", "b", "c", "d", "e"].map(|name| task(name).pool("db"))),
        &[],
    );
    assert_eq!(harness.state.demand()[0].steps, 2);
    set_pool(&mut harness, Some(1));
    assert_eq!(harness.state.demand(), []);
}

#[test]
fn a_pool_alone_does_not_wait_for_a_lost_process() {
    let mut harness = Harness::new(2);
    set_pool(&mut harness, Some(1));
    harness.submit(&graph(&[task("a").pool("db"), task("b").pool("db")]), &[]);
    next_incarnation(&mut harness, 2, &[]);
    assert_eq!(harness.running_paths().len(), 1);
}

#[test]
fn a_lease_is_reacquired_only_with_a_free_slot() {
    let mut harness = Harness::new(2);
    set_pool(&mut harness, Some(2));
    harness.submit(&graph(&[task("a").pool("db"), task("b").pool("db")]), &[]);
    let a = harness.fence("a");
    let b = harness.fence("b");
    lose_worker(&mut harness, 1);
    set_pool(&mut harness, Some(1));
    assert_eq!(reconnect(&mut harness, 1, &[a.0, b.0]), [b]);
    assert_eq!(
        harness.state.within_default().pools()[0].occupancy.holders,
        ["run-1/a"]
    );
}
