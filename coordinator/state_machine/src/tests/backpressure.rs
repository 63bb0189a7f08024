//! A map that feeds a stream: its consumers go first, and it stays only a few items ahead of them.

use dagmar_scheduler::command::WorkerHello;
use dagmar_scheduler::query::WaitReason;
use dagmar_types::graph::GPUS;
use dagmar_types::ids::{Fence, RunNo};
use dagmar_types::lease::TrialStatus;
use dagmar_types::time::Span;

use super::builder::{Step, graph, map, task, with_residents};
use super::exclusive::advance;
use super::harness::{Harness, WORKER, hello};
use super::pools::set_rate;
use super::random::{Rng, seeds};
use super::reacquire::{lose_worker, reconnect};
use super::streams::with_stream;
use crate::command::Command;

const RUN: RunNo = RunNo(1);
const ITEMS: usize = 40;
const BACKOFF: Span = Span::from_secs(1);

/// One worker with one GPU. It prefetches no short trials, which all trials of a test are.
pub fn with_one_gpu(cpus: u32) -> Harness {
    let mut harness = Harness::new(cpus);
    harness.change_ruleset(|ruleset| ruleset.prefetch_trial_time = Span(1));
    harness.apply(vec![Command::Hello(WorkerHello {
        resources: vec![(GPUS.to_owned(), 1)],
        ..hello(WORKER, 1, cpus)
    })]);
    harness
}

fn producer() -> Step {
    map("a", "xs", &[task("s").returns("a").attempts(2)])
}

fn stream(name: &str, owner: &str, step: Step) -> Step {
    with_stream(
        map(name, owner, &[step.returns(name)]).needs(&[owner]),
        true,
    )
}

fn model() -> Step {
    task("s").resource(GPUS, 1)
}

fn submit(harness: &mut Harness, steps: &[Step]) {
    let items = format!("{:?}", Vec::from_iter(0..ITEMS));
    harness.submit(&with_residents(graph(steps)), &[("xs", &items)]);
}

fn start(cpus: u32, steps: &[Step]) -> Harness {
    let mut harness = with_one_gpu(cpus);
    submit(&mut harness, steps);
    harness
}

/// Lets a step return its fence under the name of its map.
fn succeed(harness: &mut Harness, fence: Fence) {
    let name = harness.running[&fence].name.path[..1].to_owned();
    let value = fence.0.to_string();
    harness.finish(fence, TrialStatus::Succeeded, &[(&name, &value)]);
}

/// Ends the selected steps, the oldest first, for as long as any of them runs. Returns their number.
fn finish_all(harness: &mut Harness, is_selected: impl Fn(&str) -> bool) -> usize {
    let mut count = 0;
    loop {
        let mut running = harness.running.values();
        let Some(start) = running.find(|start| is_selected(&start.name.path)) else {
            return count;
        };
        let fence = start.fence;
        succeed(harness, fence);
        count += 1;
    }
}

fn produce(harness: &mut Harness) -> usize {
    finish_all(harness, |path| path.starts_with('a'))
}

#[track_caller]
fn assert_ends(mut harness: Harness) {
    finish_all(&mut harness, |_| true);
    assert_eq!(harness.run_result(RUN), "run ✓");
}

#[test]
fn a_consumer_gets_the_first_cpu_that_its_producer_frees() {
    let mut harness = start(2, &[producer(), stream("b", "a", model())]);
    harness.succeed("a.0.s", &[("a", "7")]);
    assert_eq!(harness.running_paths(), ["a.1.s", "b.0.s"]);
}

#[test]
fn a_map_stays_a_few_items_ahead_of_a_busy_consumer() {
    let mut harness = start(2, &[producer(), stream("b", "a", model())]);
    // One item runs in the consumer. Two wait for it, and one for each CPU without a producer.
    assert_eq!(produce(&mut harness), 1 + 2 + 2);
    let reasons = harness.wait_reasons(RUN, Some("a.5.s"));
    assert_eq!(reasons, [WaitReason::AheadOfStream]);

    harness.succeed("b.0.s", &[]);
    assert_eq!(produce(&mut harness), 1);
    assert_ends(harness);
}

#[test]
fn a_prefetched_item_makes_room_in_the_backlog_at_once() {
    let resident = task("f").resource(GPUS, 1);
    let mut harness = start(2, &[producer(), stream("b", "a", resident)]);
    assert_eq!(produce(&mut harness), 2 + 4 + 2);
    harness.succeed("b.0.f", &[]);
    assert_eq!(harness.running_paths(), ["b.1.f", "b.2.f", "a.8.s"]);
}

#[test]
fn two_models_do_not_take_turns_at_one_gpu() {
    for second_reads in ["a", "b"] {
        let first = stream("b", "a", task("f").resource(GPUS, 1));
        let second = stream("c", second_reads, task("f2").resource(GPUS, 1));
        let mut harness = start(2, &[producer(), first, second]);
        assert_eq!(produce(&mut harness), ITEMS);
        assert_eq!(
            finish_all(&mut harness, |path| path.starts_with('b')),
            ITEMS
        );
        assert_ends(harness);
    }
}

#[test]
fn producers_make_room_for_a_consumer_that_needs_more_cpus() {
    let mut harness = start(4, &[producer(), stream("b", "a", task("s").cpus(4_000))]);
    assert_eq!(produce(&mut harness), 6);
    assert_eq!(harness.running_paths(), ["b.0.s"]);
    assert_ends(harness);
}

#[test]
fn the_end_of_a_chain_and_max_parallel_hold_the_first_map() {
    let last = stream("c", "b", task("s")).max_parallel(1);
    let mut harness = start(2, &[producer(), stream("b", "a", task("s")), last]);
    let finished = finish_all(&mut harness, |path| !path.starts_with('c'));
    assert_eq!(finished, 5 + 9);
    assert_ends(harness);
}

#[test]
fn a_map_uses_all_cpus_while_no_consumer_can_start() {
    let holder = task("o").resource(GPUS, 1);
    let blocked = [
        stream("b", "a", model()),
        stream("b", "a", task("s").pool("undefined")),
        stream("b", "a", task("s")).needs(&["a", "o"]),
    ];
    for consumer in blocked {
        let mut harness = start(4, &[holder.clone(), producer(), consumer]);
        let early = |path: &str| (0..20).any(|item| path == format!("a.{item}.s"));
        assert_eq!(finish_all(&mut harness, early), 20);
        assert_eq!(harness.running_paths(), ["o", "a.20.s", "a.21.s", "a.22.s"]);
    }
}

#[test]
fn only_complete_batches_hold_a_map() {
    let steps = [producer(), stream("b", "a", model()).batch(4)];
    let mut harness = start(2, &steps);
    assert_eq!(produce(&mut harness), 3 * 4);
    assert_ends(harness);

    // No batch is complete without the first item.
    let mut harness = start(2, &steps);
    assert_eq!(finish_all(&mut harness, |path| path != "a.0.s"), ITEMS - 1);
    assert_ends(harness);
}

#[test]
fn another_step_is_not_held_with_the_producers() {
    let steps = [
        task("o"),
        task("z").needs(&["o"]),
        producer(),
        stream("b", "a", model()),
    ];
    let mut harness = start(3, &steps);
    assert!(produce(&mut harness) < ITEMS);
    harness.succeed("o", &[]);
    produce(&mut harness);
    assert!(harness.running_paths().contains(&"z"));
}

fn random_task(rng: &mut Rng) -> Step {
    let name = if rng.chance(50) { "f" } else { "s" };
    let step = match rng.below(5) {
        0 => task(name).resource(GPUS, 1),
        1 => task(name).pool("db"),
        _ => task(name),
    };
    let cpu_millis = 1_000 * (1 + rng.below(3) as u32);
    step.cpus(cpu_millis).attempts(2).backoff(BACKOFF)
}

fn random_chain(rng: &mut Rng) -> Vec<Step> {
    let first = map("a", "xs", &[random_task(rng).returns("a")]);
    let mut steps = vec![task("o"), first.allow_failures(None)];
    let mut owners = vec!["a"];
    for name in &["b", "c", "d"][..=rng.below(3) as usize] {
        let owner = owners[rng.below(owners.len() as u64) as usize];
        let mut step = stream(name, owner, random_task(rng)).allow_failures(None);
        if rng.chance(20) {
            step = step.needs(&[owner, "o"]);
        }
        if rng.chance(30) {
            step = step.batch(3);
        }
        if rng.chance(30) {
            step = step.max_parallel(1);
        }
        steps.push(step);
        owners.push(name);
    }
    steps
}

/// The harness checks after each entry that no queue is held without a lease.
#[test]
fn random_chains_end_despite_failures_and_lost_leases() {
    for seed in 0..seeds().div_ceil(4) {
        let mut rng = Rng(seed << 32);
        let mut harness = with_one_gpu(3);
        set_rate(&mut harness, 1, "none");
        submit(&mut harness, &random_chain(&mut rng));

        let mut may_lose_worker = true;
        loop {
            if harness.running.is_empty() {
                advance(&mut harness, Span(2 * BACKOFF.0));
            }
            if harness.running.is_empty() {
                break;
            }
            let position = rng.below(harness.running.len() as u64) as usize;
            let start = harness.running.values().nth(position).unwrap();
            let fence = start.fence;
            let path = start.name.path.clone();
            match rng.below(20) {
                0 | 1 if &*path != "o" => harness.fail(&path),
                2 if std::mem::take(&mut may_lose_worker) => {
                    lose_worker(&mut harness, 1);
                    harness.running.clear();
                    harness.apply(vec![Command::Hello(WorkerHello {
                        resources: vec![(GPUS.to_owned(), 1)],
                        ..hello(WORKER, 1, 3)
                    })]);
                    reconnect(&mut harness, 1, &[]);
                }
                _ => succeed(&mut harness, fence),
            }
        }
        let status = harness.status_line(RUN);
        assert_eq!(harness.run_result(RUN), "run ✓", "seed {seed}: {status}");
    }
}
