//! How namespaces divide busy workers.

use dagmar_scheduler::command::WorkerHello;
use dagmar_scheduler::namespaces::NamespaceSetting::{CpuMillis, Gpus, LiveRuns, Weight};
use dagmar_scheduler::query::WaitReason;
use dagmar_types::ids::{Fence, WorkerId};
use dagmar_types::lease::{ExitReason, ReturnedLease, TrialStatus};
use dagmar_types::limits::{RESERVE_AFTER, SCHEDULE_PAIRS_MAX};
use dagmar_types::namespace::NamespaceSet;
use dagmar_types::time::Span;

use super::builder::{Step, graph, task};
use super::harness::{Harness, WORKER, hello, nth_incarnation, outcome};
use super::quotas::{context_in, many, named, with_large_worker};
use super::random::{Rng, seeds};
use crate::command::Command;

/// Ends the oldest trial after some seconds.
fn finish_oldest(harness: &mut Harness, seconds: u64) {
    harness.time += Span::from_secs(seconds).0;
    let fence = *harness.running.keys().next().expect("a trial runs");
    harness.finish(fence, TrialStatus::Succeeded, &[]);
}

fn return_recalled(harness: &mut Harness) {
    let leases = harness
        .state
        .leases
        .iter()
        .filter(|(_, lease)| lease.is_live && lease.is_recalled);
    let recalled: Vec<_> = leases
        .map(|(fence, lease)| (fence, harness.state.workers.get(lease.worker).id))
        .collect();
    let command = |(fence, worker)| {
        harness.running.remove(&fence);
        let returned = vec![ReturnedLease::new(fence, false)];
        Command::Returned {
            worker,
            incarnation: nth_incarnation(1),
            returned,
        }
    };

    let commands = recalled.into_iter().map(command).collect();
    harness.apply(commands);
    harness.settle();
}

#[test]
fn priority_counts_only_within_a_namespace() {
    let mut harness = Harness::new(1);
    harness.configure("etl", &[Weight(1_000)]);
    harness.submit_to("etl", &many(5, |step| step.priority(1_000_000)));
    let run = harness.submit_to("ml", &[task("low").priority(-2), task("high").priority(-1)]);
    let reason = WaitReason::FairShare {
        namespace: named("ml"),
        weight: 1,
    };
    assert!(harness.wait_reasons(run, Some("high")).contains(&reason));
    finish_oldest(&mut harness, 0);
    assert_eq!(harness.running_paths(), ["high"]);
}

#[test]
fn prefetched_leases_make_way_for_another_namespace() {
    let mut harness = Harness::new(1);
    harness.submit_to("etl", &many(20, |step| task(&step.name)));
    finish_oldest(&mut harness, 0);
    assert_eq!(harness.leases_in("etl"), 19);
    harness.submit_to("ml", &[task("first")]);
    return_recalled(&mut harness);
    finish_oldest(&mut harness, 0);
    assert_eq!(harness.running_paths()[0], "first");
}

#[test]
fn tiny_steps_do_not_take_the_cpus_that_another_namespace_waits_for() {
    let mut harness = Harness::new(2);
    harness.submit_to("etl", &many(40, |step| step.cpus(100)));
    harness.submit_to("ml", &[task("first")]);
    for _ in 0..10 {
        finish_oldest(&mut harness, 0);
    }
    assert_eq!((harness.leases_in("etl"), harness.leases_in("ml")), (10, 1));
}

#[test]
fn a_step_that_waits_for_a_gpu_withholds_only_what_it_needs() {
    let mut harness = with_large_worker();
    harness.submit_to("etl", &[task("train").resource("gpus", 8)]);
    let waiting = harness.submit_to("default", &[task("next").resource("gpus", 1)]);
    harness.submit_to("etl", &many(9, |step| step));
    assert_eq!(harness.leases_in("etl"), 7);
    harness.cancel(waiting);
    assert_eq!(harness.leases_in("etl"), 8);
}

#[test]
fn a_reservation_does_not_bind_a_namespace_that_is_behind() {
    let mut harness = Harness::new(2);
    harness.submit_to("etl", &many(2, |step| step));
    harness.submit_to("etl", &[task("large").cpus(2_000)]);
    finish_oldest(&mut harness, RESERVE_AFTER.as_std().as_secs());
    assert!(
        !harness
            .state
            .workers
            .values()
            .next()
            .unwrap()
            .reserved_for
            .is_empty()
    );
    harness.submit_to("ml", &[task("first")]);
    assert_eq!(harness.running_paths(), ["s1", "first"]);
}

#[test]
fn a_large_step_starts_although_all_namespaces_have_small_ones() {
    let mut harness = Harness::new(4);
    harness.apply(vec![Command::Hello(hello(WorkerId(8), 1, 4))]);
    for namespace in ["etl", "ml"] {
        harness.submit_to(namespace, &many(110, |step| step));
    }

    for _ in 0..8 {
        finish_oldest(&mut harness, 1);
    }
    harness.submit_to("ml", &[task("large").cpus(4_000).priority(-1)]);

    // Draining a worker takes up to 40 seconds, and so needs one of the later windows.
    assert!((0..90).any(|_| {
        finish_oldest(&mut harness, 5);
        harness.running_paths().contains(&"large")
    }));
}

#[test]
fn many_classes_use_up_only_the_search_of_their_own_namespace() {
    let mut harness = Harness::new(1);
    harness.submit_to("ml", &many(2, |step| step));
    let unplaceable = |step: Step| task(&step.name).requires("host", &step.name).priority(9);
    harness.configure("etl", &[]);
    let steps = many(2 * SCHEDULE_PAIRS_MAX, unplaceable);
    let mut submit = harness.submission("shapes", &graph(&steps), &[]);
    submit.context = context_in("etl");
    let (fence, _) = harness.running.pop_first().unwrap();
    let outcomes = vec![outcome(fence, TrialStatus::Succeeded, &[])];
    harness.apply(vec![
        Command::Submit(submit),
        Command::Outcomes {
            worker: WORKER,
            outcomes,
        },
    ]);
    assert!(harness.state.has_agenda());
    assert_eq!(harness.running_paths(), ["s1"]);
}

#[test]
fn weights_hold_for_any_number_of_cpus() {
    for cpus in [1, 2, 3, 8] {
        let mut harness = Harness::new(cpus);
        harness.configure("ml", &[Weight(3)]);
        for namespace in ["etl", "ml"] {
            harness.submit_to(namespace, &many(100, |step| step));
        }

        for _ in 0..16 {
            finish_oldest(&mut harness, 1);
        }
        let mut held = 0;
        for _ in 0..80 {
            finish_oldest(&mut harness, 1);
            held += harness.leases_in("ml");
        }
        let percent = held * 100 / (80 * cpus as usize);
        assert!((72..=78).contains(&percent), "{percent} % of {cpus} CPUs");
    }
}

#[test]
fn one_cpu_is_divided_by_time_and_not_by_steps() {
    let mut harness = Harness::new(1);
    for namespace in ["etl", "ml"] {
        harness.submit_to(namespace, &many(20, |step| step));
    }
    finish_oldest(&mut harness, 10);
    for _ in 0..10 {
        assert_eq!(harness.leases_in("ml"), 1);
        finish_oldest(&mut harness, 1);
    }
    assert_eq!(harness.leases_in("etl"), 1);
}

#[test]
fn a_share_is_that_of_the_dominant_resource() {
    let mut harness = with_large_worker();
    harness.submit_to("default", &[task("all").cpus(8_000)]);
    harness.submit_to("etl", &many(9, |step| step));
    harness.submit_to("ml", &many(9, |step| step.resource("gpus", 2)));
    finish_oldest(&mut harness, 0);
    assert_eq!((harness.leases_in("etl"), harness.leases_in("ml")), (5, 3));
}

#[test]
fn nothing_is_claimed_for_a_step_that_its_own_namespace_blocks() {
    let mut harness = Harness::new(3);
    harness.submit_to("etl", &[task("tiny").cpus(1), task("whole").cpus(3_000)]);
    harness.time += RESERVE_AFTER.0;
    harness.submit_to("ml", &many(3, |step| step));
    assert_eq!(harness.leases_in("ml"), 2);
}

#[test]
fn a_claim_beyond_the_fair_share_gives_way_and_succeeds_later() {
    let mut harness = Harness::new(3);
    harness.submit_to("ml", &[task("long")]);
    harness.submit_to("etl", &[task("whole").cpus(3_000)]);
    harness.submit_to("ml", &many(60, |step| step));
    assert_eq!(harness.leases_in("ml"), 1);

    harness.time = harness.state.next_deadline().expect("the window closes").0;
    harness.apply(vec![Command::Continue]);
    harness.settle();
    assert_eq!(
        (harness.time, harness.leases_in("ml")),
        (Span::from_secs(10).0, 3)
    );
    assert!((0..50).any(|_| {
        finish_oldest(&mut harness, 7);
        harness.running_paths() == ["whole"]
    }));
}

#[test]
fn use_within_the_fair_share_leaves_little_debt() {
    let mut harness = Harness::new(3);
    harness.submit_to("ml", &[task("long")]);
    harness.submit_to("etl", &[task("whole").cpus(3_000)]);
    harness.time += Span::from_secs(45).0;
    harness.submit_to("etl", &many(20, |step| step));
    harness.submit_to("ml", &[task("next")]);
    assert!((0..4).any(|step| {
        harness.time += Span::from_secs(2).0;
        harness.succeed(&format!("s{step}"), &[]);
        harness.leases_in("ml") == 2
    }));
}

const TEAMS: [&str; 3] = ["default", "etl", "ml"];

/// The harness checks the quotas, the idle workers and a restored replica after every entry.
#[test]
fn random_teams_stay_within_their_quotas_and_finish() {
    for seed in 0..seeds() {
        let mut rng = Rng(seed << 32);
        let mut harness = Harness::new(2);
        for (id, namespaces) in [
            (8, NamespaceSet::All),
            (9, NamespaceSet::single(named("ml"))),
        ] {
            let resources = vec![("gpus".to_owned(), 2)];
            let base = hello(WorkerId(id), 1, 3);
            harness.apply(vec![Command::Hello(WorkerHello {
                resources,
                namespaces,
                ..base
            })]);
        }

        // With eight workers, a namespace may reserve two.
        for id in 10..10 + seed % 2 * 6 {
            harness.apply(vec![Command::Hello(hello(WorkerId(id.into()), 1, 1))]);
        }

        for _ in 0..120 {
            harness.time += Span::from_secs(rng.below(3).pow(4)).0;
            random_action(&mut harness, &mut rng);
        }
        for team in TEAMS {
            harness.configure(
                team,
                &[CpuMillis(Some(3_000)), Gpus(Some(1)), LiveRuns(Some(2))],
            );
        }

        while !harness.running.is_empty() {
            finish_oldest(&mut harness, 20);
        }
        assert_eq!(harness.state.totals().runs, 0, "seed {seed}");
    }
}

fn random_action(harness: &mut Harness, rng: &mut Rng) {
    let team = TEAMS[rng.below(3) as usize];
    let running: Vec<Fence> = harness.running.keys().copied().collect();
    match rng.below(12) {
        0 => {
            let weight = Weight(1 + rng.below(4) as u32);
            let mut limit = |bound| rng.chance(50).then(|| rng.below(bound));
            let settings = [
                weight,
                CpuMillis(limit(6_000)),
                Gpus(limit(3)),
                LiveRuns(limit(4)),
            ];
            harness.configure(team, &settings);
        }
        1 | 2 => return_recalled(harness),
        5.. if !running.is_empty() => {
            let failed = TrialStatus::Failed(ExitReason::Code(1));
            let status = if rng.chance(15) {
                failed
            } else {
                TrialStatus::Succeeded
            };
            harness.finish(
                running[rng.below(running.len() as u64) as usize],
                status,
                &[],
            );
        }
        _ => {
            let steps: Vec<Step> = (0..=rng.below(6))
                .map(|index| random_step(rng, index))
                .collect();
            harness.submit_to(team, &steps);
        }
    }
}

fn random_step(rng: &mut Rng, index: u64) -> Step {
    let cpu_millis = [250, 1_000, 1_000, 3_000][rng.below(4) as usize];
    let step = task(&format!("s{index}"))
        .cpus(cpu_millis)
        .priority(rng.below(2) as i32);
    match rng.below(6) {
        0 => step.resource("gpus", 1),
        1 => step.mutex("lock"),
        _ => step.attempts(2),
    }
}
