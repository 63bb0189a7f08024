//! Retrying: the worked examples, and random runs that end as if they had never failed.

use dagmar_interpreter::retry::{Advice, RetryError, RetryPlanner};
use dagmar_run_log::retry::RetrySelection;
use dagmar_run_log::{FrameFolder, NodeRecord, NodeStatus, RunLogEntry, RunStatus};
use dagmar_scheduler::command::ImportRun;
use dagmar_state_types::payload::Payload;
use dagmar_state_types::reply::{Refusal, Reply};
use dagmar_types::graph::Graph;
use dagmar_types::ids::{RunId, RunNo};
use dagmar_types::lease::{ExitReason, TrialStatus};
use dagmar_types::namespace::Namespace;

use super::builder::{Mode, Step, composite, graph, map, stub, task};
use super::harness::{Harness, WORKER, outcome};
use super::random::{self, Rng, records, seeds};
use crate::command::Command;

const PARAMETERS: &[(&str, &str)] = &[("xs", "[1, 2, 3]")];
/// The values that steps write, by the name of the step.
const WRITES: &[(&str, &str, &str)] = &[("t", "y", "1")];

fn named(paths: &[&str]) -> RetrySelection {
    RetrySelection::Named(paths.iter().map(|path| path.to_string()).collect())
}

/// Encodes the steps that the next generation of a run imports.
pub fn imported_steps(
    harness: &Harness,
    run: RunNo,
    graph: &Graph,
    selection: RetrySelection,
) -> Result<Vec<u8>, RetryError> {
    let run_log = || {
        harness
            .state
            .node_records(run)
            .expect("the run is not archived")
    };

    let mut planner = RetryPlanner::new(graph, selection);
    let folded = folded(run_log());
    for entry in folded.iter() {
        planner.push(entry);
    }

    let mut plan = planner.finish()?;
    for entry in folded {
        plan.push(entry).expect("a record can be encoded");
    }
    Ok(plan.encode_steps())
}

/// The run log in its archived form.
fn folded(run_log: impl Iterator<Item = RunLogEntry>) -> Vec<RunLogEntry> {
    let mut folder = FrameFolder::default();
    let mut entries = Vec::new();
    for entry in run_log {
        folder.push(entry, &mut entries);
    }
    folder.finish(&mut entries);
    entries
}

fn retried(
    harness: &Harness,
    graph: &Graph,
    selection: RetrySelection,
) -> Result<Harness, RetryError> {
    retried_with(harness, graph, PARAMETERS, selection)
}

/// The next generation of a run, in its own harness.
pub fn retried_with(
    harness: &Harness,
    graph: &Graph,
    parameters: &[(&str, &str)],
    selection: RetrySelection,
) -> Result<Harness, RetryError> {
    let run = RunNo(1);
    let steps = imported_steps(harness, run, graph, selection)?;
    let generation = harness
        .state
        .run(run)
        .expect("the run is not archived")
        .record()
        .generation;
    let mut next = Harness::new(2);
    next.expect_run(graph);
    let import = ImportRun {
        submit: next.submission("run-1", graph, parameters),
        generation: generation + 1,
        steps: Payload::Inline(steps),
    };
    let replies = next.apply(vec![Command::Import(Box::new(import))]);
    assert_eq!(
        replies,
        [Reply::Submitted {
            run: RunId::new("run-1"),
            number: run
        }]
    );

    next.settle();
    Ok(next)
}

/// Runs the pipeline with failures, retries it, and lists the steps that run again.
#[track_caller]
fn check(
    steps: &[Step],
    failing: &[&str],
    selection: RetrySelection,
    expected: Result<&str, RetryError>,
) {
    let graph = graph(steps);
    let mut harness = Harness::new(2);
    let run = harness.submit(&graph, PARAMETERS);
    harness.run_to_end(failing, WRITES);
    assert!(harness.ended.contains_key(&run));
    let rerun = retried(&harness, &graph, selection).map(|mut next| {
        next.run_to_end(&[], WRITES);
        assert!(next.ended.contains_key(&run));
        next.inputs.into_keys().collect::<Vec<_>>().join(" ")
    });
    assert_eq!(rerun.as_deref().map_err(Clone::clone), expected);
}

fn record(harness: &Harness, path: &str) -> NodeRecord {
    records(harness, RunNo(1))
        .into_iter()
        .find(|node| *node.path == *path)
        .expect("a step of the run")
}

#[test]
fn a_handled_failure_reruns_only_if_selected() {
    let steps = [
        task("a").next("b").on_failure("h"),
        task("b"),
        task("h").next("success"),
    ];
    check(
        &steps,
        &["a"],
        RetrySelection::Failed,
        Err(RetryError::NothingToRun),
    );
    check(&steps, &["a"], named(&["a"]), Ok("a b"));
}

#[test]
fn a_handler_that_led_to_fail_reruns_with_its_cause() {
    let steps = [
        task("a").next("b").on_failure("h"),
        task("b"),
        task("h").next("fail"),
    ];
    check(&steps, &["a"], RetrySelection::Failed, Ok("a b"));
    let graph = graph(&steps);
    let mut harness = Harness::new(2);
    harness.submit(&graph, PARAMETERS);
    harness.run_to_end(&["a"], &[]);
    let mut next = retried(&harness, &graph, RetrySelection::Failed).expect("a retry");
    next.run_to_end(&["a"], &[]);
    assert_eq!(
        next.status_line(RunNo(1)),
        "a✗ b– h✓",
        "the handler runs again, too"
    );
}

#[test]
fn a_rerun_handler_receives_the_reused_failure() {
    let graph = graph(&[task("a").on_failure("h"), task("h").next("fail")]);
    let mut harness = Harness::new(2);
    harness.submit(&graph, PARAMETERS);
    harness.fail("a");
    let reported = |harness: &Harness| {
        harness.running[&harness.fence("h")]
            .preceding_steps
            .as_ref()
            .map(|preceding| preceding.failures.to_string())
    };

    let first = reported(&harness);
    assert!(
        first
            .as_ref()
            .is_some_and(|reported| reported.contains("exit 1")),
        "{first:?}"
    );

    harness.succeed("h", &[]);
    let next = retried(&harness, &graph, named(&["h"])).expect("a retry");
    assert_eq!(reported(&next), first);
}

#[test]
fn handled_failures_are_not_retried() {
    let chain = [
        task("a").next("c").on_failure("h"),
        task("h").next("c"),
        task("c"),
    ];
    check(&chain, &["a", "c"], RetrySelection::Failed, Ok("c"));
    check(&chain, &["a", "c"], RetrySelection::AllFailed, Ok("a c"));
}

#[test]
fn succeeded_items_are_reused() {
    let body = [task("s").next("t"), task("t")];
    let steps = [
        task("a").next("m"),
        map("m", "xs", &body).next("z"),
        task("z"),
    ];
    check(&steps, &["m.1.t"], RetrySelection::Failed, Ok("m.1.t z"));
    check(
        &steps,
        &["m.1.t", "m.2.s"],
        RetrySelection::Failed,
        Ok("m.1.t m.2.s m.2.t z"),
    );
    check(&steps, &["m.1.t", "m.2.s"], named(&["m.1"]), Ok("m.1.t"));
    check(&steps, &["m.1.t"], named(&["m.0"]), Ok("m.0.s m.0.t"));
    check(&steps, &[], named(&["m.0.t"]), Ok("m.0.t z"));
    check(
        &steps,
        &[],
        named(&["a"]),
        Ok("a m.0.s m.0.t m.1.s m.1.t m.2.s m.2.t z"),
    );
    let reduced = [map("m", "xs", &body).with_reducer().next("z"), task("z")];
    check(
        &reduced,
        &["m.1.t"],
        RetrySelection::Failed,
        Ok("m.1.t m.all.reducer z"),
    );
    check(
        &reduced,
        &["m.all.reducer"],
        RetrySelection::Failed,
        Ok("m.all.reducer z"),
    );
    check(&reduced, &["z"], RetrySelection::Failed, Ok("z"));
    let missing = RetryError::NoSuchStep { path: "m.3".into() };
    check(&steps, &["m.1.t"], named(&["m.3"]), Err(missing));
}

/// Each iteration starts with the values of the one before.
#[test]
fn retrying_an_iteration_reruns_later_ones() {
    let body = [task("s").next("t"), task("t")];
    let mode = Mode::Loop {
        max_iterations: 12,
        break_on: "false".into(),
    };
    let steps = [composite("l", mode, &[("", &body)]).next("z"), task("z")];
    let iteration_steps = |iteration| format!("l.{iteration}.s l.{iteration}.t");
    check(
        &steps,
        &[],
        named(&["l.10.t"]),
        Ok(&format!("l.10.t {} z", iteration_steps(11))),
    );
    check(
        &steps,
        &[],
        named(&["l.10"]),
        Ok(&format!(
            "{} {} z",
            iteration_steps(10),
            iteration_steps(11)
        )),
    );
    let last = format!("{} l.9.t z", iteration_steps(11));
    check(
        &steps,
        &[],
        named(&["l.9.t"]),
        Ok(&format!("{} {last}", iteration_steps(10))),
    );
}

#[test]
fn finalizers_rerun_with_their_section() {
    let steps = [
        task("make").next("train"),
        task("train"),
        task("clean").when("always()"),
        task("tell").when("failure()"),
    ];
    check(
        &steps,
        &["train"],
        RetrySelection::Failed,
        Ok("clean train"),
    );
    check(&steps, &["clean"], RetrySelection::Failed, Ok("clean"));
}

#[test]
fn a_non_idempotent_step_keeps_its_result() {
    let with_finalizer = [task("a"), task("pay").non_idempotent().when("always()")];
    check(&with_finalizer, &["a"], RetrySelection::Failed, Ok("a"));
    let chain = [
        task("a").next("pay"),
        task("pay").non_idempotent().next("z"),
        task("z"),
    ];
    check(&chain, &["pay"], RetrySelection::Failed, Ok("pay z"));
    check(&chain, &[], named(&["a"]), Ok("a z"));
    check(&chain, &[], named(&["a", "pay"]), Ok("a pay z"));

    // A step that was cancelled while it ran may have done its work.
    let graph = graph(&[
        task("a").next("pay"),
        task("pay").non_idempotent().next("z"),
        task("z"),
    ]);
    let mut harness = Harness::new(2);
    let run = harness.submit(&graph, PARAMETERS);
    harness.succeed("a", &[]);
    harness.cancel(run);
    harness.finish(harness.fence("pay"), TrialStatus::Cancelled, &[]);
    let mut next = retried(&harness, &graph, named(&["a"])).expect("a retry");
    next.run_to_end(&[], &[]);
    assert!(!next.inputs.contains_key("pay"), "{:?}", next.inputs);

    // The map may have another list, so no result can be kept.
    let mapped = [
        task("a").next("m"),
        map("m", "xs", &[task("pay").non_idempotent()]),
    ];
    let not_idempotent = RetryError::NotIdempotent {
        path: "m.0.pay".into(),
        advice: Advice {
            steps: vec!["m".to_owned()],
            repeated: vec!["m.0.pay".into(), "m.1.pay".into(), "m.2.pay".into()],
        },
    };
    check(&mapped, &[], named(&["a"]), Err(not_idempotent));
    check(
        &mapped,
        &[],
        named(&["a", "m"]),
        Ok("a m.0.pay m.1.pay m.2.pay"),
    );
}

#[test]
fn a_map_merges_reused_results_with_new_ones() {
    let steps = [map("m", "xs", &[task("s")]).next("z"), task("z")];
    let graph = graph(&steps);
    let mut harness = Harness::new(2);
    harness.submit(&graph, PARAMETERS);
    let first = [
        ("m.0.s", "y", "10"),
        ("m.0.s", "~last", "1"),
        ("m.2.s", "y", "30"),
    ];
    harness.run_to_end(&["m.1.s"], &first);
    let mut next = retried(&harness, &graph, RetrySelection::Failed).expect("a retry");
    assert_eq!(next.running_paths(), ["m.1.s"]);

    next.succeed("m.1.s", &[("y", "20"), ("~last", "2")]);
    assert_eq!(next.input("z", "y").as_deref(), Some("[10, 20, 30]"));
    assert_eq!(
        next.input("z", "last").as_deref(),
        Some("2"),
        "exported: the last item wins"
    );
}

#[test]
fn earlier_attempts_are_kept_and_numbering_continues() {
    let graph = graph(&[task("a").next("b"), task("b").attempts(2)]);
    let mut harness = Harness::new(2);
    harness.submit(&graph, PARAMETERS);
    harness.run_to_end(&["b"], &[("a", "x", "7")]);
    let mut next = retried(&harness, &graph, RetrySelection::Failed).expect("a retry");
    let fence = next.fence("b");
    assert!(
        harness.state.leases.last_fence < fence.0,
        "fences only grow"
    );
    assert_eq!(next.running[&fence].name.attempt, 3);
    assert_eq!(next.input("b", "x").as_deref(), Some("7"));

    next.finish(fence, TrialStatus::Failed(ExitReason::Code(1)), &[]);
    next.run_to_end(&["b"], &[]);
    let numbers = |harness: &Harness, path: &str| -> Vec<u32> {
        record(harness, path)
            .attempts
            .iter()
            .map(|attempt| attempt.number)
            .collect()
    };

    assert_eq!(
        (numbers(&next, "a"), numbers(&next, "b")),
        (vec![1], vec![1, 2, 3, 4])
    );
    assert_eq!(
        record(&next, "a"),
        NodeRecord {
            end_index: record(&next, "a").end_index,
            ..record(&harness, "a")
        }
    );

    let mut last = retried(&next, &graph, RetrySelection::Failed).expect("another retry");
    last.run_to_end(&[], &[]);
    assert_eq!(last.ended[&RunNo(1)], RunStatus::Succeeded);
    assert_eq!(numbers(&last, "b"), [1, 2, 3, 4, 5]);

    let view = last.state.run(RunNo(1)).expect("the run is not archived");
    assert_eq!(view.record().generation, 2);
}

/// Results must survive a retry that is cancelled before it has reached them.
#[test]
fn a_cancelled_retry_preserves_unreached_results() {
    let steps = [map("m", "xs", &[map("n", "xs", &[task("s")])]).max_parallel(1)];
    let graph = graph(&steps);
    let mut harness = Harness::new(2);
    harness.submit(&graph, PARAMETERS);
    harness.run_to_end(&["m.0.n.0.s"], &[]);
    let mut next = retried(&harness, &graph, RetrySelection::Failed).expect("a retry");
    assert_eq!(next.running_paths(), ["m.0.n.0.s"]);

    next.cancel(RunNo(1));
    let fence = next.fence("m.0.n.0.s");
    next.finish(fence, TrialStatus::Cancelled, &[]);
    assert_eq!(next.ended[&RunNo(1)], RunStatus::Cancelled);

    let mut last = retried(&next, &graph, RetrySelection::Failed).expect("another retry");
    assert_eq!(last.running_paths(), ["m.0.n.0.s"]);
    last.run_to_end(&[], &[]);
    assert_eq!(last.ended[&RunNo(1)], RunStatus::Succeeded);
}

#[test]
fn retrying_a_cancelled_run_runs_its_unstarted_steps() {
    let graph = graph(&[
        map("m", "xs", &[task("s")]).max_parallel(1).next("z"),
        task("z"),
    ]);
    let mut harness = Harness::new(2);
    harness.submit(&graph, PARAMETERS);
    harness.succeed("m.0.s", &[]);
    harness.cancel(RunNo(1));
    let fence = harness.fence("m.1.s");
    harness.finish(fence, TrialStatus::Succeeded, &[]);
    assert_eq!(harness.ended[&RunNo(1)], RunStatus::Cancelled);

    let mut next = retried(&harness, &graph, RetrySelection::Failed).expect("a retry");
    assert_eq!(next.running_paths(), ["m.2.s"]);
    next.run_to_end(&[], &[]);
    assert_eq!(next.ended[&RunNo(1)], RunStatus::Succeeded);
}

/// `idempotent: false`, and its outcome is unknown.
#[test]
fn an_unknown_attempt_reruns_only_if_selected() {
    let graph = graph(&[task("a").non_idempotent(), stub("b").needs(&["a"])]);
    let mut harness = Harness::new(2);
    harness.submit(&graph, PARAMETERS);
    harness.lose_trial("a");
    assert_eq!(harness.ended[&RunNo(1)], RunStatus::Failed);
    assert_eq!(
        retried(&harness, &graph, RetrySelection::Failed).err(),
        Some(RetryError::NothingToRun)
    );
    let next = retried(&harness, &graph, named(&["a"])).expect("a retry");
    assert_eq!(next.running_paths(), ["a"]);
}

#[test]
fn an_interrupted_non_idempotent_step_reruns_only_if_selected() {
    let graph = graph(&[
        task("a").non_idempotent(),
        task("b"),
        task("c").needs(&["a", "b"]),
    ]);
    let mut harness = Harness::new(2);
    harness.submit(&graph, PARAMETERS);
    harness.cancel(RunNo(1));
    for step in ["a", "b"] {
        let fence = harness.fence(step);
        harness.finish(fence, TrialStatus::Cancelled, &[]);
    }

    let mut next = retried(&harness, &graph, RetrySelection::Failed).expect("a retry");
    assert_eq!(next.running_paths(), ["b"]);
    next.run_to_end(&[], &[]);
    assert_eq!(
        next.ended[&RunNo(1)],
        RunStatus::Failed,
        "{}",
        next.status_line(RunNo(1))
    );

    let last = retried(&next, &graph, named(&["a"])).expect("another retry");
    assert_eq!(last.running_paths(), ["a"]);
}

#[test]
fn a_non_idempotent_step_that_a_retry_did_not_reach_reruns_only_if_that_retry_named_it() {
    let graph = graph(&[task("a").next("pay"), task("pay").non_idempotent()]);
    let mut harness = Harness::new(2);
    harness.submit(&graph, PARAMETERS);
    harness.run_to_end(&[], &[]);
    for is_cancelled in [false, true] {
        for names in [&["a"][..], &["a", "pay"]] {
            let mut next = retried(&harness, &graph, named(names)).expect("a retry");
            for _ in 0..2 {
                if is_cancelled {
                    next.cancel(RunNo(1));
                    next.finish(next.fence("a"), TrialStatus::Cancelled, &[]);
                } else {
                    next.fail("a");
                }
                next = retried(&next, &graph, RetrySelection::Failed).expect("another retry");
            }
            next.run_to_end(&[], &[]);
            let is_repeated = next.inputs.contains_key("pay");
            assert_eq!(is_repeated, names.contains(&"pay"), "{is_cancelled}");
        }
    }
}

#[test]
fn only_an_archived_run_gets_a_next_generation() {
    let graph = graph(&[task("a")]);
    let mut harness = Harness::new(2);
    let run = harness.submit(&graph, PARAMETERS);
    harness.run_to_end(&["a"], &[]);
    let steps = imported_steps(&harness, run, &graph, RetrySelection::Failed).expect("a retry");
    let import = |harness: &mut Harness, generation| {
        let submit = harness.submission("run-1", &graph, PARAMETERS);
        let steps = Payload::Inline(steps.clone());
        harness.apply(vec![Command::Import(Box::new(ImportRun {
            submit,
            generation,
            steps,
        }))])
    };

    let id = RunId::new("run-1");
    let taken = Reply::Refused(Refusal::RunIdTaken { run: id.clone() });
    assert_eq!(
        import(&mut harness, 1),
        std::slice::from_ref(&taken),
        "it is still there"
    );

    harness.apply(vec![Command::Archived {
        namespace: Namespace::DEFAULT,
        runs: vec![run],
    }]);
    assert_eq!(
        import(&mut harness, 0),
        [taken],
        "a new run needs a name of its own"
    );
    assert_eq!(
        import(&mut harness, 1),
        [Reply::Submitted {
            run: id,
            number: RunNo(2)
        }]
    );
    assert_eq!(harness.running_paths(), ["a"]);
}

/// Retried until nothing fails, with occasional cancels.
#[test]
fn a_retried_run_ends_as_if_nothing_had_failed() {
    let run = RunNo(1);
    for seed in 0..seeds() {
        let mut rng = Rng(seed << 32);
        let graph = graph(&random::random_steps(&mut rng, 0));
        let mut harness = Harness::new(3);
        harness.submit(&graph, &random::PARAMETERS);
        loop {
            let mut events_until_cancel = if rng.chance(30) {
                rng.below(12)
            } else {
                u64::MAX
            };

            while !harness.ended.contains_key(&run) {
                random::random_event(&mut harness, &mut rng, seed);
                events_until_cancel = events_until_cancel.saturating_sub(1);
                if events_until_cancel == 0 && !harness.ended.contains_key(&run) {
                    harness.cancel(run);
                    events_until_cancel = u64::MAX;
                }
            }

            let is_open = |node: &NodeRecord| match node.status {
                NodeStatus::Cancelled => true,
                NodeStatus::Failed => !node.attempts.is_empty(),
                _ => false,
            };

            if !records(&harness, run).iter().any(is_open) {
                break;
            }
            let next = retried_with(
                &harness,
                &graph,
                &random::PARAMETERS,
                RetrySelection::AllFailed,
            );
            harness = next.unwrap_or_else(|error| panic!("seed {seed}: {error:?}"));
        }

        if harness.ended[&run] == RunStatus::Cancelled {
            // Everything had ended when the cancel came.
            continue;
        }
        random::with_model_result(&graph, seed, true, |succeeds, outputs, model| {
            random::check_against_model(&harness, run, seed, succeeds, outputs, &model);
        });
    }
}

#[test]
fn reused_items_that_lead_to_fail_still_fail() {
    let graph = graph(&[map("m", "xs", &[task("s").next("fail")]), task("other")]);
    let parameters = [("xs", "[1, 2, 3]")];
    let mut harness = Harness::new(4);
    let run = harness.submit(&graph, &parameters);
    harness.settle();
    let outcomes = std::mem::take(&mut harness.running)
        .into_iter()
        .map(|(fence, start)| {
            let status = match &*start.name.path {
                "other" => TrialStatus::Failed(ExitReason::Code(1)),
                _ => TrialStatus::Succeeded,
            };
            outcome(fence, status, &[])
        });
    harness.apply(vec![Command::Outcomes {
        worker: WORKER,
        outcomes: outcomes.collect(),
    }]);
    harness.settle();

    let mut next = retried_with(&harness, &graph, &parameters, RetrySelection::Failed)
        .expect("a step has failed");
    let running: Vec<_> = next.running.keys().copied().collect();
    assert_eq!(running.len(), 1, "the items do not run again");

    next.finish(running[0], TrialStatus::Succeeded, &[]);
    assert_eq!(next.ended[&run], RunStatus::Failed);
}

/// Identically ended items are reused as a range, with unchanged records. Others run again.
#[test]
fn a_retry_reuses_many_items_at_once() {
    let steps = [map("m", "xs", &[task("s"), stub("t")]).next("z"), task("z")];
    let graph = graph(&steps);
    let list: Vec<String> = (0..100).map(|item| item.to_string()).collect();
    let parameters = [("xs", &*format!("[{}]", list.join(", ")))];
    let mut harness = Harness::new(100);
    harness.submit(&graph, &parameters);
    harness.settle();
    let outcomes = harness.running.iter().map(|(fence, start)| {
        let fails = ["m.30.s", "m.31.s", "m.70.s"].contains(&&*start.name.path);
        let ending = if fails {
            TrialStatus::Failed(ExitReason::Code(1))
        } else {
            TrialStatus::Succeeded
        };
        outcome(*fence, ending, &[])
    });
    let outcomes: Vec<_> = outcomes.collect();
    assert_eq!(outcomes.len(), 100, "all run at once");

    harness.running.clear();
    harness.apply(vec![Command::Outcomes {
        worker: WORKER,
        outcomes,
    }]);
    harness.settle();

    let mut next = retried_with(&harness, &graph, &parameters, RetrySelection::Failed)
        .expect("some have failed");
    assert_eq!(next.running_paths(), ["m.30.s", "m.31.s"], "two at once");

    let run_log = next.state.node_records(RunNo(1)).expect("the run is live");
    let repeated = run_log
        .filter(|entry| matches!(entry, RunLogEntry::Repeated(_)))
        .count();
    assert_eq!(repeated, 3, "before, between and behind them");

    next.run_to_end(&[], &[]);
    assert_eq!(next.ended[&RunNo(1)], RunStatus::Succeeded);
    for (before, current) in records(&harness, RunNo(1))
        .iter()
        .zip(records(&next, RunNo(1)))
    {
        assert_eq!(
            (&before.path, current.status),
            (&current.path, NodeStatus::Succeeded)
        );
        let is_reused = before.status == NodeStatus::Succeeded && before.path.starts_with("m.");
        assert!(
            !is_reused || before.attempts == current.attempts,
            "{before:?} {current:?}"
        );
    }
}
