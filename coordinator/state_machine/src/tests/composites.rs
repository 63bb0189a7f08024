//! Worked examples of composites: parallel branches, conditionals, loops, and `fail_fast`.

use dagmar_run_log::RunStatus;
use dagmar_types::ids::{RequestId, RunId, Session};
use dagmar_types::lease::TrialStatus;
use dagmar_types::limits::LOST_AFTER;
use dagmar_types::namespace::Namespace;

use super::builder::{Mode, Step, composite, graph, map, stub, task};
use super::harness::{Harness, WORKER};
use super::random::records;
use crate::command::Command;

const PARAMETERS: &[(&str, &str)] = &[
    ("xs", "[1, 2, 3]"),
    ("yes", "true"),
    ("word", "\"two\""),
    ("one", "1"),
    ("text", "\"true\""),
];

#[track_caller]
fn check(steps: &[Step], failing: &[&str], expected: &str) -> Harness {
    Harness::new(4).check(&graph(steps), PARAMETERS, failing, expected)
}

fn parallel(name: &str, left: &[Step], right: &[Step]) -> Step {
    composite(name, Mode::Parallel, &[("x", left), ("y", right)])
}

#[test]
fn a_failed_branch_fails_its_parallel_step() {
    let step = parallel("p", &[task("a")], &[task("b")]);
    check(
        std::slice::from_ref(&step),
        &["p.x.a"],
        "p✗ p.x.a✗ p.y.b✓, run ✗",
    );
    let steps = [step.on_failure("h"), task("h").next("success")];
    check(&steps, &["p.x.a"], "h✓ p✗ p.x.a✗ p.y.b✓, run ✓");
}

/// Runs a `fail_fast` parallel step whose branch x fails while y runs.
#[track_caller]
fn with_fail_fast(left: &[Step]) -> (Harness, dagmar_types::ids::RunNo) {
    let right = [task("b").next("c"), task("c")];
    let steps = [
        parallel("p", left, &right).with_fail_fast().next("after"),
        task("after"),
    ];
    let mut harness = Harness::new(4);
    let run = harness.submit(&graph(&steps), PARAMETERS);
    harness.fail("p.x.a");
    (harness, run)
}

#[test]
fn a_handled_failure_stops_nothing() {
    let (mut harness, run) =
        with_fail_fast(&[task("a").on_failure("h"), task("h").next("success")]);
    assert!(harness.cancels.is_empty());
    harness.run_to_end(&[], &[]);
    assert_eq!(
        harness.status_line(run),
        "after✓ p✓ p.x.a✗ p.x.h✓ p.y.b✓ p.y.c✓"
    );
}

#[test]
fn an_unhandled_failure_cancels_running_steps() {
    let (mut harness, run) = with_fail_fast(&[task("a")]);
    let running = harness.fence("p.y.b");
    assert_eq!(harness.cancels, [running]);
    assert!(
        !harness.status_line(run).contains("p✗"),
        "its process still runs"
    );
    harness.finish(running, TrialStatus::Cancelled, &[]);
    assert_eq!(harness.status_line(run), "after– p✗ p.x.a✗ p.y.b⊘ p.y.c–");
    assert_eq!(harness.ended.get(&run), Some(&RunStatus::Failed));
}

/// A worker starts prefetched trials without asking, so this one may have run.
#[test]
fn fail_fast_cancels_a_step_whose_prefetched_lease_was_lost() {
    let branches = parallel("p", &[task("a")], &[task("b")]).with_fail_fast();
    let mut harness = Harness::new(1);
    let run = harness.submit(&graph(&[task("first").next("p"), branches]), PARAMETERS);
    harness.succeed("first", &[]);
    assert_eq!(
        harness.running_paths(),
        ["p.x.a", "p.y.b"],
        "the second is prefetched"
    );

    harness.apply(vec![Command::WorkerSuspended {
        worker: WORKER,
        session: Session(1),
    }]);
    harness.time += LOST_AFTER.0;
    harness.apply(vec![Command::WorkerLost {
        worker: WORKER,
        started: vec![],
        unsent: vec![],
    }]);
    harness.fail("p.x.a");
    assert_eq!(harness.status_line(run), "first✓ p✗ p.x.a✗ p.y.b⊘");
}

#[test]
fn fail_fast_does_not_stop_a_started_handler() {
    let right = [task("b").on_failure("h"), task("h").next("success")];
    let steps = [parallel("p", &[task("a")], &right).with_fail_fast()];
    let mut harness = Harness::new(4);
    let run = harness.submit(&graph(&steps), PARAMETERS);
    harness.fail("p.y.b");
    harness.fail("p.x.a");
    assert!(harness.cancels.is_empty(), "the handler continues");
    harness.succeed("p.y.h", &[]);
    assert_eq!(harness.status_line(run), "p✗ p.x.a✗ p.y.b✗ p.y.h✓");
}

#[test]
fn fail_fast_of_a_map_opens_no_more_items() {
    let mut harness = Harness::new(1);
    let steps = [map("m", "xs", &[task("s")])
        .max_parallel(1)
        .with_fail_fast()];
    let run = harness.submit(&graph(&steps), PARAMETERS);
    harness.fail("m.0.s");
    assert_eq!(harness.status_line(run), "m✗ m.0.s✗");
    let counts = harness.state.run(run).expect("the run exists").counts();
    assert_eq!((counts.failed, counts.skipped, counts.cancelled), (2, 2, 0));
}

fn conditional(parameter: &str, names: &[&str]) -> Step {
    let steps = [stub("s")];
    let branches: Vec<(&str, &[Step])> = names.iter().map(|name| (*name, &steps[..])).collect();
    composite(
        "c",
        Mode::Conditional {
            parameter: parameter.into(),
        },
        &branches,
    )
}

#[test]
fn a_conditional_runs_the_branch_that_matches_the_value() {
    check(
        &[conditional("yes", &["False", "True"])],
        &[],
        "c✓ c.True.s✓, run ✓",
    );
    check(
        &[conditional("yes", &["false", "true"])],
        &[],
        "c✓ c.true.s✓, run ✓",
    );
    check(
        &[conditional("text", &["True", "true"])],
        &[],
        "c✓ c.true.s✓, run ✓",
    );
    check(&[conditional("one", &["1", "2"])], &[], "c✓ c.1.s✓, run ✓");
    check(
        &[conditional("word", &["one", "default"])],
        &[],
        "c✓ c.default.s✓, run ✓",
    );
    let harness = check(&[conditional("word", &["one"])], &[], "c✗, run ✗");
    assert_eq!(
        &*records(&harness, dagmar_types::ids::RunNo(1))[0].reason,
        "no branch for \"two\""
    );

    let harness = check(
        &[conditional("nope", &["one", "default"])],
        &[],
        "c✗, run ✗",
    );
    let reason = &records(&harness, dagmar_types::ids::RunNo(1))[0].reason;
    assert_eq!(
        &**reason,
        "parameter `nope` not found (needed to choose a branch)"
    );
}

fn loop_steps(max_iterations: u32) -> [Step; 2] {
    let body = [task("a")];
    let mode = Mode::Loop {
        max_iterations,
        break_on: "done".into(),
    };
    [
        composite("l", mode, &[("", &body)])
            .next("after")
            .on_failure("after"),
        task("after"),
    ]
}

#[test]
fn a_loop_ends_at_its_limit_or_break_condition() {
    let mut harness = Harness::new(1);
    let run = harness.submit(&graph(&loop_steps(3)), &[("n", "0")]);
    for number in 0..3 {
        let path = format!("l.{number}.a");
        assert_eq!(harness.input(&path, "n"), Some(number.to_string()));
        assert_eq!(harness.input(&path, "i"), Some(number.to_string()));
        harness.succeed(&path, &[("n", &(number + 1).to_string())]);
    }

    assert_eq!(harness.input("after", "n").as_deref(), Some("3"));
    assert_eq!(harness.input("after", "i"), None);
    harness.succeed("after", &[]);
    assert_eq!(harness.status_line(run), "after✓ l✓ l.0.a✓ l.1.a✓ l.2.a✓");

    let mut harness = Harness::new(1);
    let run = harness.submit(&graph(&loop_steps(9)), &[]);
    harness.succeed("l.0.a", &[("done", "\"true\"")]);
    harness.succeed("l.1.a", &[("done", "true")]);
    harness.succeed("after", &[]);
    assert_eq!(harness.status_line(run), "after✓ l✓ l.0.a✓ l.1.a✓");
}

#[test]
fn a_failed_loop_keeps_its_outputs() {
    let mut harness = Harness::new(1);
    let run = harness.submit(&graph(&loop_steps(5)), &[]);
    harness.succeed("l.0.a", &[("x", "0"), ("y", "0")]);
    harness.succeed("l.1.a", &[("x", "1")]);
    harness.fail("l.2.a");
    assert_eq!(harness.input("after", "x").as_deref(), Some("1"));
    assert_eq!(harness.input("after", "y").as_deref(), Some("0"));
    assert_eq!(&*records(&harness, run)[0].reason, "iteration 2 failed");
}

#[test]
fn the_branch_declared_later_wins() {
    let steps = [
        parallel("p", &[task("a")], &[task("b")]).next("after"),
        task("after"),
    ];
    for order in [["p.x.a", "p.y.b"], ["p.y.b", "p.x.a"]] {
        let mut harness = Harness::new(4);
        harness.submit(&graph(&steps), PARAMETERS);
        for path in order.iter() {
            harness.succeed(path, &[("k", &format!("\"{path}\""))]);
        }
        assert_eq!(harness.input("after", "k").as_deref(), Some("\"p.y.b\""));
    }
}

#[test]
fn an_item_of_a_cancelled_map_may_fail_at_the_same_time() {
    let mut harness = Harness::new(1);
    let items = map("m", "xs", &[task("s")])
        .with_fail_fast()
        .max_parallel(1);
    let run = harness.submit(&graph(&[items]), &[("xs", "[1, 2, 3]")]);
    harness.apply(vec![Command::Cancel {
        namespace: Namespace::DEFAULT,
        request: RequestId(9),
        run: RunId::new(&format!("run-{run}")),
        reason: "enough".into(),
    }]);
    harness.fail("m.0.s");
    assert_eq!(harness.ended[&run], RunStatus::Cancelled);

    let counts = harness
        .state
        .run(run)
        .expect("the run is not archived")
        .counts();
    assert_eq!(
        (counts.failed, counts.cancelled, counts.skipped),
        (1, 3, 0),
        "with the map"
    );
}

/// `fail_fast` changes what runs, and never how the run ends.
#[test]
fn fail_fast_does_not_change_the_result_of_random_pipelines() {
    use super::builder::StepKind;
    use super::random::{PARAMETERS, Rng, random_event, random_steps, seeds, with_model_result};

    fn add_fail_fast(steps: &mut [Step], rng: &mut Rng) {
        for step in steps {
            match &mut step.kind {
                StepKind::Map {
                    body, fail_fast, ..
                } => {
                    *fail_fast = rng.chance(50);
                    add_fail_fast(body, rng);
                }
                StepKind::Composite {
                    mode,
                    branches,
                    fail_fast,
                } => {
                    // A failed loop keeps what its iterations have written so far.
                    *fail_fast = rng.chance(50) && !matches!(mode, Mode::Loop { .. });
                    for (_, body) in branches.iter_mut() {
                        add_fail_fast(body, rng);
                    }
                }
                _ => {}
            }
        }
    }

    for seed in 0..seeds() {
        let mut rng = Rng(seed << 32);
        let mut steps = random_steps(&mut rng, 0);
        add_fail_fast(&mut steps, &mut rng);
        let graph = graph(&steps);
        let mut harness = Harness::new(3);
        let run = harness.submit(&graph, &PARAMETERS);
        while !harness.ended.contains_key(&run) {
            random_event(&mut harness, &mut rng, seed);
        }

        with_model_result(&graph, seed, false, |succeeds, _, model| {
            let status = if succeeds {
                RunStatus::Succeeded
            } else {
                RunStatus::Failed
            };

            assert_eq!(harness.ended[&run], status, "seed {seed}");
            for record in records(&harness, run)
                .iter()
                .filter(|record| !record.path.contains('.'))
            {
                let (end, _) = &model.results[&*record.path];
                assert_eq!(record.status, *end, "seed {seed}: {}", record.path);
            }
        });
    }
}
