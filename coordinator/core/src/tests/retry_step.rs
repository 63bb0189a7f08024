//! Retrying steps and items of a live run.

use std::collections::BTreeMap;

use dagmar_common::graph::Graph;
use dagmar_common::ids::{RequestId, RunId, RunNo};
use dagmar_common::record::{NodeRecord, NodeStatus, RunStatus};

use super::builder::{Mode, Step, composite, graph as draw, map, stub, task};
use super::random::{self, Rng, records, seeds};
use super::retry::retried_with;
use super::world::World;
use crate::command::{Command, RetryStep};
use crate::effect::Reply;
use dagmar_common::record::retry::RetrySelection;

const RUN: RunNo = RunNo(1);
const GIVEN: &[(&str, &str)] = &[("xs", "[10, 20, 30]")];

fn begun(steps: &[Step], cpus: u32) -> World {
    let mut world = World::new(cpus);
    world.submit(&draw(steps), GIVEN);
    world
}

#[track_caller]
fn stays(world: &mut World, path: &str, why: &str) {
    assert_eq!(world.retry(RUN, path), Err(why.to_owned()), "{path}");
}

#[test]
fn a_failed_item_is_retried_while_others_run() {
    let steps = [map("m", "xs", &[task("s").next("t"), task("t")]).next("z"), task("z")];
    let mut world = begun(&steps, 3);
    world.fail("m.0.s");
    assert_eq!(world.retry(RUN, "m.0"), Ok(()));
    assert_eq!(world.paths(), ["m.1.s", "m.2.s", "m.0.s"]);
    assert_eq!(world.running[&world.fence("m.0.s")].name.attempt, 2);
    world.play(&[], &[("s", "y", "2")]);
    assert_eq!(world.seen["z"]["y"], "[2, 2, 2]");
    assert_eq!(world.ended[&RUN], RunStatus::Succeeded);
    let records = records(&world, RUN);
    let again = records.iter().find(|record| &*record.path == "m.0.s").expect("a step");
    let attempts: Vec<u32> = again.attempts.iter().map(|attempt| attempt.number).collect();
    assert_eq!(attempts, [1, 2]);
}

/// Items may share files, so no more than `max_parallel` are open at once.
#[test]
fn a_retried_item_respects_max_parallel() {
    let mut world = begun(&[map("m", "xs", &[task("s")]).parallel(1)], 3);
    world.fail("m.0.s");
    assert_eq!(world.retry(RUN, "m.0.s"), Ok(()));
    assert_eq!(world.paths(), ["m.1.s"]);
    stays(&mut world, "m.0", "the run has no such step, or has not come to it");
    world.succeed("m.1.s", &[]);
    assert_eq!(world.paths(), ["m.0.s"], "before the next item");
    world.play(&[], &[]);
    assert_eq!(world.ended[&RUN], RunStatus::Succeeded);
}

/// A cancel arrives before or just after the failed steps have restarted.
#[test]
fn a_cancelled_run_reports_all_attempts_of_retried_steps() {
    let one = || [task("s")];
    let nested = [composite("c", Mode::Nested { with: Vec::new() }, &[("dag", &one())])];
    let handler = [task("s").fails("h"), composite("h", Mode::Parallel, &[("b", &one())])];
    for (part, steps) in [("m.0", &one()[..]), ("m", &one()), ("m.0", &nested), ("m.0", &handler)] {
        for limit in [1, 3] {
            let mut world = begun(&[map("m", "xs", steps).parallel(limit), task("o")], 4);
            let next = |world: &World| {
                world.paths().into_iter().find(|it| it.starts_with(part)).map(str::to_owned)
            };
            while let Some(path) = next(&world) {
                world.fail(&path);
            }
            let before = attempts(&world);
            assert_eq!(world.retry(RUN, part), Ok(()));
            world.cancel(RUN);
            world.play(&[], &[]);
            let after = attempts(&world);
            let is_cancelling = |(path, count)| after.get(path) >= Some(count);
            assert!(
                before.iter().all(is_cancelling),
                "{part}, room for {limit}: {before:?}, {after:?}"
            );
        }
    }
}

/// The number of attempts of each step that has begun.
fn attempts(world: &World) -> BTreeMap<String, usize> {
    let began = records(world, RUN).into_iter().filter(|record| !record.attempts.is_empty());
    began.map(|record| (record.path.to_string(), record.attempts.len())).collect()
}

#[test]
fn a_failed_step_is_retried_with_its_downstream_steps() {
    let steps = [task("a").next("b"), task("b"), task("c").needs(&["b", "o"]), task("o")];
    let mut world = begun(&steps, 2);
    world.fail("a");
    assert_eq!(world.shape(RUN), "a✗ b– ol");
    assert_eq!(world.retry(RUN, "a"), Ok(()));
    world.succeed("a", &[("x", "7")]);
    assert_eq!(world.sees("b", "x").as_deref(), Some("7"));
    world.play(&[], &[]);
    assert_eq!(world.shape(RUN), "a✓ b✓ c✓ o✓");
    assert_eq!(world.ended[&RUN], RunStatus::Succeeded);
}

#[test]
fn succeeded_steps_of_a_retried_item_are_reused() {
    let steps = [map("m", "xs", &[task("s").next("t"), task("t")]).next("z"), task("z"), task("o")];
    for all_ended in [false, true] {
        let mut world = begun(&steps, 4);
        world.succeed("m.0.s", &[("y", "1")]);
        world.fail("m.0.t");
        if all_ended {
            for path in ["m.1.s", "m.2.s", "m.1.t", "m.2.t"] {
                world.succeed(path, &[("y", "2")]);
            }
        }
        assert_eq!(world.retry(RUN, "m.0"), Ok(()));
        assert_eq!(world.running[&world.fence("m.0.t")].name.attempt, 2);
        assert_eq!(world.sees("m.0.t", "y").as_deref(), Some("1"));
        assert!(!world.paths().contains(&"m.0.s"));
        world.play(&[], &[("s", "y", "2")]);
        assert_eq!(world.seen["z"]["y"], "[1, 2, 2]");
        assert_eq!(world.ended[&RUN], RunStatus::Succeeded);
    }
}

/// Whether the map waits for the answer to a question by then, or not.
#[test]
fn a_cancel_after_a_retry_loses_no_result() {
    let map = || map("m", "xs", &[task("s").next("t"), task("t")]);
    for map in [map(), map().when("yes")] {
        let mut world = World::new(4);
        world.submit(&draw(&[map, task("o")]), &[("xs", "[1, 2, 3]"), ("yes", "true")]);
        world.settle();
        for path in ["m.0.s", "m.1.s", "m.2.s"] {
            world.succeed(path, &[]);
        }
        for path in ["m.0.t", "m.1.t", "m.2.t"] {
            world.fail(path);
        }
        let (run, path) = (RunId::new("run-1"), "m.1.t".to_owned());
        let retry = RetryStep { request: RequestId(100), run: run.clone(), path };
        let cancel = Command::Cancel { request: RequestId(101), run, reason: "enough".into() };
        assert_eq!(
            world.apply(vec![Command::RetryStep(retry), cancel]),
            [Reply::Done, Reply::Done]
        );
        world.settle();
        world.play(&[], &[]);
        let records = records(&world, RUN);
        let is_reused = |it: &&NodeRecord| {
            it.path.ends_with(".s") && it.status == NodeStatus::Succeeded && it.attempts.len() == 1
        };
        assert_eq!(records.iter().filter(is_reused).count(), 3, "{records:?}");
    }
}

#[test]
fn nested_composites_with_results_cannot_be_retried() {
    let inner = composite("c", Mode::Nested { with: Vec::new() }, &[("dag", &[task("s")])]);
    let mut world = begun(&[map("m", "xs", &[inner.next("t"), task("t")]), task("o")], 4);
    world.succeed("m.0.c.dag.s", &[]);
    world.fail("m.0.t");
    stays(&mut world, "m.0.t", "a map, branch or section in it has results, which would run again");
}

#[test]
fn a_failure_with_consequences_cannot_be_retried() {
    let begins = "h has begun because it failed";
    let mut world = begun(&[task("a").fails("h"), task("h"), task("o")], 2);
    stays(&mut world, "a", "it has not ended");
    stays(&mut world, "x", "the run has no such step, or has not come to it");
    world.fail("a");
    stays(&mut world, "a", begins);
    world.succeed("h", &[]);
    stays(&mut world, "a", begins);
    stays(&mut world, "h", "it has not failed");

    let mode = Mode::Loop { most: 3, break_on: "out".into() };
    let looping = composite("l", mode, &[("", &[task("s").fails("t"), stub("t")])]);
    let mut world = begun(&[looping, task("o")], 2);
    world.fail("l.0.s");
    stays(&mut world, "l.0", "a later iteration has begun");

    let closing = [task("a"), task("clean").when("always()")];
    let mut world = begun(&closing, 2);
    world.fail("a");
    stays(&mut world, "a", "the steps that close its section have begun");
    world.cancel(RUN);
    stays(&mut world, "a", "the run is being stopped");

    let mut world = begun(&[map("m", "xs", &[task("s")]).with_fail_fast(), task("o")], 1);
    world.fail("m.0.s");
    stays(&mut world, "m.0", "the pipeline has `fail_fast`, which stops other steps");

    let mut world = begun(&[map("m", "xs", &[task("pay").once()])], 3);
    world.lose("m.1.pay");
    assert_eq!(world.retry(RUN, "m.1.pay"), Ok(()), "it was asked for by name");
}

/// Retries steps as soon as they fail, and the rest after the run has ended.
#[test]
fn failures_that_are_retried_at_once_leave_no_trace() {
    let (mut done, mut refused) = (0, 0);
    for seed in 0..seeds() {
        let mut rng = Rng(seed << 32);
        let graph: Graph = draw(&random::steps(&mut rng, 0));
        let mut world = World::new(3);
        world.submit(&graph, &random::GIVEN);
        let has_failed =
            |it: &NodeRecord| it.status == NodeStatus::Failed && !it.attempts.is_empty();
        loop {
            while !world.ended.contains_key(&RUN) {
                random::random_event(&mut world, &mut rng, seed);
                for failed in records(&world, RUN).into_iter().filter(has_failed) {
                    if world.ended.contains_key(&RUN) || world.retry(RUN, &failed.path).is_err() {
                        refused += 1;
                        continue;
                    }
                    done += 1;
                    // Handlers may have run that do not run any more.
                    let part = failed.path.split('.').next().unwrap_or_default();
                    world.seen.retain(|path, _| path.split('.').next() != Some(part));
                }
            }
            if !records(&world, RUN).iter().any(has_failed) {
                break;
            }
            let next = retried_with(&world, &graph, &random::GIVEN, RetrySelection::AllFailed);
            world = next.unwrap_or_else(|why| panic!("seed {seed}: {why:?}"));
        }
        random::expected(&graph, seed, true, |succeeds, wrote, model| {
            random::check(&world, RUN, seed, succeeds, wrote, &model);
        });
    }
    assert!(done > seeds() / 4 && refused > 0, "{done} steps ran again, {refused} did not");
}
