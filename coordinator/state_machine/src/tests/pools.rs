//! Pools and mutexes: no more trials are leased than there are slots.

use dagmar_scheduler::query::WaitReason;
use dagmar_state_types::effect::Effect;
use dagmar_state_types::reply::{Refusal, Reply};
use dagmar_types::ids::{Fence, RunNo};
use dagmar_types::lease::{Barrier, BarrierNotice};
use dagmar_types::limits::LOST_AFTER;
use dagmar_types::namespace::Namespace;
use dagmar_types::pool::{PoolId, PoolOccupancy};
use dagmar_types::time::Span;

use super::builder::{graph, task};
use super::exclusive::{advance, next_incarnation};
use super::harness::{Harness, WORKER};
use super::quotas::many;
use super::reacquire::{lose_worker, reconnect};
use crate::command::Command;

pub fn set_rate(harness: &mut Harness, size: u32, rate: &str) {
    harness.apply(vec![Command::SetPool {
        namespace: Namespace::DEFAULT,
        name: "db".into(),
        size: Some(size),
        rate: Some(rate.parse().unwrap()),
    }]);
    harness.settle();
}

fn set_pool(harness: &mut Harness, size: Option<u32>) {
    harness.apply(vec![Command::SetPool {
        namespace: Namespace::DEFAULT,
        name: "db".into(),
        size,
        rate: None,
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
            rate: None,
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
        rate: None,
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

#[test]
fn a_rate_spaces_the_starts_of_all_runs_and_saves_none_up() {
    let mut harness = Harness::new(8);
    set_rate(&mut harness, 8, "60/m");
    harness.submit(&graph(&many(4, |step| step.pool("db"))), &[]);
    let second = harness.submit(&graph(&[task("b").pool("db")]), &[]);
    let reasons = harness.wait_reasons(second, Some("b"));
    assert!(
        matches!(reasons[..], [WaitReason::PoolRate { .. }]),
        "{reasons:?}"
    );
    assert_eq!(harness.state.demand(), [], "no worker would help");

    harness.time = harness.state.next_deadline().unwrap().0 - 2;
    advance(&mut harness, Span(1));
    assert_eq!(harness.running_paths(), ["s0"]);
    advance(&mut harness, Span(1));
    assert_eq!(harness.running_paths(), ["s0", "b"]);
    let spacing = harness.running[&harness.fence("b")].start_spacing;
    assert_eq!(spacing, Some(Span::from_secs(1)));

    advance(&mut harness, Span::from_secs(3_600));
    assert_eq!(harness.running.len(), 3);
    set_pool(&mut harness, Some(9));
    assert_eq!(harness.running.len(), 3, "a new size keeps the rate");
    set_rate(&mut harness, 8, "none");
    assert_eq!(harness.running.len(), 5);
}

#[test]
fn a_high_rate_is_reached_with_few_entries() {
    let mut harness = Harness::new(200);
    set_rate(&mut harness, 200, "100/s");
    harness.submit(&graph(&many(200, |step| step.pool("db"))), &[]);
    for _ in 0..25 {
        advance(&mut harness, Span::from_millis(40));
    }
    assert_eq!(harness.running.len(), 101);
}

#[test]
fn leases_that_have_piled_up_on_workers_start_one_by_one() {
    let mut harness = Harness::new(8);
    set_rate(&mut harness, 8, "1/s");
    harness.submit(&graph(&many(4, |step| step.pool("db"))), &[]);
    for _ in 0..4 {
        advance(&mut harness, Span::from_secs(1));
    }
    let passed = |harness: &Harness| -> Vec<u64> {
        let fence_of = |effect: &Effect| match effect {
            Effect::PassBarrier { notice, .. } => Some(notice.fence.0),
            _ => None,
        };
        harness
            .applied
            .effects
            .iter()
            .filter_map(fence_of)
            .collect()
    };

    let prepared = (1..=4).map(|fence| Command::AtBarrier {
        worker: WORKER,
        notice: BarrierNotice {
            fence: Fence(fence),
            barrier: Barrier::Start,
            address: None,
            checkpoint: None,
        },
    });
    harness.apply(prepared.collect());
    assert_eq!(passed(&harness), [1]);
    let reasons = harness.wait_reasons(RunNo(1), Some("s1"));
    assert!(
        matches!(reasons[..], [WaitReason::PoolRate { .. }]),
        "{reasons:?}"
    );

    harness.fail("s1");
    harness.time = harness.state.next_deadline().unwrap().0;
    harness.apply(vec![Command::Continue]);
    assert_eq!(
        passed(&harness),
        [3],
        "a lease that has ended takes no turn"
    );
    set_rate(&mut harness, 8, "none");
    assert_eq!(passed(&harness), [4]);
}
