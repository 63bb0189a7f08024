//! Retrying steps and items of a live run.

use dagmar_run_log::retry::RetrySelection;
use dagmar_run_log::{NodeRecord, NodeStatus, RunStatus};
use dagmar_scheduler::command::RetryStep;
use dagmar_state_types::reply::Reply;
use dagmar_support::size::is_full;
use dagmar_types::collections::SortedMap;
use dagmar_types::graph::Graph;
use dagmar_types::ids::{RequestId, RunId, RunNo};
use dagmar_types::namespace::Namespace;

use super::builder::{Mode, Step, composite, graph, map, stub, task};
use super::harness::Harness;
use super::random::{self, Rng, records, seeds};
use super::retry::retried_with;
use crate::command::Command;

const RUN: RunNo = RunNo(1);
const PARAMETERS: &[(&str, &str)] = &[("xs", "[10, 20, 30]")];

fn setup(steps: &[Step], cpus: u32) -> Harness {
    let mut harness = Harness::new(cpus);
    harness.submit(&graph(steps), PARAMETERS);
    harness
}

#[track_caller]
fn assert_refused(harness: &mut Harness, path: &str, reason: &str) {
    assert_eq!(harness.retry(RUN, path), Err(reason.to_owned()), "{path}");
}

#[test]
fn a_failed_item_is_retried_while_others_run() {
    let steps = [
        map("m", "xs", &[task("s").next("t"), task("t")]).next("z"),
        task("z"),
    ];
    let mut harness = setup(&steps, 3);
    harness.fail("m.0.s");
    assert_eq!(harness.retry(RUN, "m.0"), Ok(()));
    assert_eq!(harness.running_paths(), ["m.1.s", "m.2.s", "m.0.s"]);
    assert_eq!(harness.running[&harness.fence("m.0.s")].name.attempt, 2);

    harness.run_to_end(&[], &[("s", "y", "2")]);
    assert_eq!(harness.inputs["z"]["y"], "[2, 2, 2]");
    assert_eq!(harness.ended[&RUN], RunStatus::Succeeded);

    let records = records(&harness, RUN);
    let retried = records
        .iter()
        .find(|record| &*record.path == "m.0.s")
        .expect("a step");
    let attempts: Vec<u32> = retried
        .attempts
        .iter()
        .map(|attempt| attempt.number)
        .collect();
    assert_eq!(attempts, [1, 2]);
}

/// Items may share files, so no more than `max_parallel` are open at once.
#[test]
fn a_retried_item_respects_max_parallel() {
    let mut harness = setup(&[map("m", "xs", &[task("s")]).max_parallel(1)], 3);
    harness.fail("m.0.s");
    assert_eq!(harness.retry(RUN, "m.0.s"), Ok(()));
    assert_eq!(harness.running_paths(), ["m.1.s"]);
    assert_refused(
        &mut harness,
        "m.0",
        "the step does not exist or has not been reached",
    );

    harness.succeed("m.1.s", &[]);
    assert_eq!(harness.running_paths(), ["m.0.s"], "before the next item");
    harness.run_to_end(&[], &[]);
    assert_eq!(harness.ended[&RUN], RunStatus::Succeeded);
}

/// A cancel arrives before or just after the failed steps have restarted.
#[test]
fn a_cancelled_run_reports_all_attempts_of_retried_steps() {
    let single_task = || [task("s")];
    let nested = [composite(
        "c",
        Mode::Nested { with: Vec::new() },
        &[("dag", &single_task())],
    )];
    let handler = [
        task("s").on_failure("h"),
        composite("h", Mode::Parallel, &[("b", &single_task())]),
    ];
    for (part, steps) in [
        ("m.0", &single_task()[..]),
        ("m", &single_task()),
        ("m.0", &nested),
        ("m.0", &handler),
    ] {
        for limit in [1, 3] {
            let mut harness = setup(&[map("m", "xs", steps).max_parallel(limit), task("o")], 4);
            let next = |harness: &Harness| {
                harness
                    .running_paths()
                    .into_iter()
                    .find(|path| path.starts_with(part))
                    .map(str::to_owned)
            };

            while let Some(path) = next(&harness) {
                harness.fail(&path);
            }
            let before = attempts(&harness);
            assert_eq!(harness.retry(RUN, part), Ok(()));

            harness.cancel(RUN);
            harness.run_to_end(&[], &[]);
            let after = attempts(&harness);
            let is_preserved = |(path, count)| after.get(path) >= Some(count);
            assert!(
                before.iter().all(is_preserved),
                "{part}, max_parallel {limit}: {before:?}, {after:?}"
            );
        }
    }
}

/// The number of attempts of each step that has started.
fn attempts(harness: &Harness) -> SortedMap<String, usize> {
    let started = records(harness, RUN)
        .into_iter()
        .filter(|record| !record.attempts.is_empty());
    started
        .map(|record| (record.path.to_string(), record.attempts.len()))
        .collect()
}

#[test]
fn a_failed_step_is_retried_with_its_downstream_steps() {
    let steps = [
        task("a").next("b"),
        task("b"),
        task("c").needs(&["b", "o"]),
        task("o"),
    ];
    let mut harness = setup(&steps, 2);
    harness.fail("a");
    assert_eq!(harness.status_line(RUN), "a✗ b– ol");
    assert_eq!(harness.retry(RUN, "a"), Ok(()));

    harness.succeed("a", &[("x", "7")]);
    assert_eq!(harness.input("b", "x").as_deref(), Some("7"));
    harness.run_to_end(&[], &[]);
    assert_eq!(harness.status_line(RUN), "a✓ b✓ c✓ o✓");
    assert_eq!(harness.ended[&RUN], RunStatus::Succeeded);
}

#[test]
fn succeeded_steps_of_a_retried_item_are_reused() {
    let steps = [
        map("m", "xs", &[task("s").next("t"), task("t")]).next("z"),
        task("z"),
        task("o"),
    ];
    for all_ended in [false, true] {
        let mut harness = setup(&steps, 4);
        harness.succeed("m.0.s", &[("y", "1")]);
        harness.fail("m.0.t");
        if all_ended {
            for path in ["m.1.s", "m.2.s", "m.1.t", "m.2.t"] {
                harness.succeed(path, &[("y", "2")]);
            }
        }

        assert_eq!(harness.retry(RUN, "m.0"), Ok(()));
        assert_eq!(harness.running[&harness.fence("m.0.t")].name.attempt, 2);
        assert_eq!(harness.input("m.0.t", "y").as_deref(), Some("1"));
        assert!(!harness.running_paths().contains(&"m.0.s"));

        harness.run_to_end(&[], &[("s", "y", "2")]);
        assert_eq!(harness.inputs["z"]["y"], "[1, 2, 2]");
        assert_eq!(harness.ended[&RUN], RunStatus::Succeeded);
    }
}

/// Whether the map waits for a decision by then, or not.
#[test]
fn a_cancel_after_a_retry_loses_no_result() {
    let map = || map("m", "xs", &[task("s").next("t"), task("t")]);
    for map in [map(), map().when("yes")] {
        let mut harness = Harness::new(4);
        harness.submit(
            &graph(&[map, task("o")]),
            &[("xs", "[1, 2, 3]"), ("yes", "true")],
        );
        harness.settle();
        for path in ["m.0.s", "m.1.s", "m.2.s"] {
            harness.succeed(path, &[]);
        }

        for path in ["m.0.t", "m.1.t", "m.2.t"] {
            harness.fail(path);
        }
        let run = RunId::new("run-1");
        let path = "m.1.t".to_owned();
        let retry = RetryStep {
            namespace: Namespace::DEFAULT,
            request: RequestId(100),
            run: run.clone(),
            path,
            by: None,
        };
        let cancel = Command::Cancel {
            namespace: Namespace::DEFAULT,
            request: RequestId(101),
            run,
            reason: "enough".into(),
        };
        assert_eq!(
            harness.apply(vec![Command::RetryStep(retry), cancel]),
            [Reply::Done, Reply::Done]
        );

        harness.settle();
        harness.run_to_end(&[], &[]);
        let records = records(&harness, RUN);
        let is_reused = |record: &&NodeRecord| {
            record.path.ends_with(".s")
                && record.status == NodeStatus::Succeeded
                && record.attempts.len() == 1
        };
        assert_eq!(records.iter().filter(is_reused).count(), 3, "{records:?}");
    }
}

#[test]
fn nested_composites_with_results_cannot_be_retried() {
    let inner = composite(
        "c",
        Mode::Nested { with: Vec::new() },
        &[("dag", &[task("s")])],
    );
    let mut harness = setup(
        &[map("m", "xs", &[inner.next("t"), task("t")]), task("o")],
        4,
    );
    harness.succeed("m.0.c.dag.s", &[]);
    harness.fail("m.0.t");
    assert_refused(
        &mut harness,
        "m.0.t",
        "a nested map, branch or section has results that would be discarded",
    );
}

#[test]
fn a_failure_with_consequences_cannot_be_retried() {
    let handler_started = "the failure has already started h";
    let mut harness = setup(&[task("a").on_failure("h"), task("h"), task("o")], 2);
    assert_refused(&mut harness, "a", "the step has not ended");
    assert_refused(
        &mut harness,
        "x",
        "the step does not exist or has not been reached",
    );

    harness.fail("a");
    assert_refused(&mut harness, "a", handler_started);
    harness.succeed("h", &[]);
    assert_refused(&mut harness, "a", handler_started);
    assert_refused(&mut harness, "h", "the step has not failed");

    let mode = Mode::Loop {
        max_iterations: 3,
        break_on: "out".into(),
    };
    let looping = composite("l", mode, &[("", &[task("s").on_failure("t"), stub("t")])]);
    let mut harness = setup(&[looping, task("o")], 2);
    harness.fail("l.0.s");
    assert_refused(&mut harness, "l.0", "a later iteration has already started");

    let with_finalizer = [task("a"), task("clean").when("always()")];
    let mut harness = setup(&with_finalizer, 2);
    harness.fail("a");
    assert_refused(
        &mut harness,
        "a",
        "the final steps of its section have already started",
    );

    harness.cancel(RUN);
    assert_refused(&mut harness, "a", "the run is stopping");

    let mut harness = setup(
        &[map("m", "xs", &[task("s")]).with_fail_fast(), task("o")],
        1,
    );
    harness.fail("m.0.s");
    assert_refused(
        &mut harness,
        "m.0",
        "the pipeline has `fail_fast`, which stops other steps",
    );

    let mut harness = setup(&[map("m", "xs", &[task("pay").non_idempotent()])], 3);
    harness.lose_trial("m.1.pay");
    assert_eq!(
        harness.retry(RUN, "m.1.pay"),
        Ok(()),
        "it is selected by name"
    );
}

/// Retries steps as soon as they fail, and the rest after the run has ended.
#[test]
fn failures_that_are_retried_at_once_leave_no_trace() {
    let mut retried = 0;
    let mut refused = 0;
    for seed in 0..seeds() {
        let mut rng = Rng(seed << 32);
        let graph: Graph = graph(&random::random_steps(&mut rng, 0));
        let mut harness = Harness::new(3);
        harness.submit(&graph, &random::PARAMETERS);
        let has_failed = |record: &NodeRecord| {
            record.status == NodeStatus::Failed && !record.attempts.is_empty()
        };
        loop {
            while !harness.ended.contains_key(&RUN) {
                random::random_event(&mut harness, &mut rng, seed);
                for failed in records(&harness, RUN).into_iter().filter(has_failed) {
                    if harness.ended.contains_key(&RUN) || harness.retry(RUN, &failed.path).is_err()
                    {
                        refused += 1;
                        continue;
                    }
                    retried += 1;
                    // Handlers may have run that do not run any more.
                    let part = failed.path.split('.').next().unwrap_or_default();
                    harness
                        .inputs
                        .retain(|path, _| path.split('.').next() != Some(part));
                }
            }

            if !records(&harness, RUN).iter().any(has_failed) {
                break;
            }
            let next = retried_with(
                &harness,
                &graph,
                &random::PARAMETERS,
                RetrySelection::AllFailed,
            );
            harness = next.unwrap_or_else(|reason| panic!("seed {seed}: {reason:?}"));
        }

        random::with_model_result(&graph, seed, true, |succeeds, outputs, model| {
            random::check_against_model(&harness, RUN, seed, succeeds, outputs, &model);
        });
    }

    if is_full() {
        assert!(
            retried > seeds() / 4 && refused > 0,
            "{retried} steps ran again, {refused} did not"
        );
    }
}
