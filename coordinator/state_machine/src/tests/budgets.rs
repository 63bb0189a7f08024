//! Budgets: open items are throttled, and what a namespace retains is limited.

use dagmar_interpreter::retry::RetryPlanner;
use dagmar_interpreter::rules::NodeDecision;
use dagmar_interpreter::state::scope;
use dagmar_run_log::RunStatus;
use dagmar_run_log::retry::RetrySelection;
use dagmar_scheduler::command::{ImportRun, SubmitRun};
use dagmar_scheduler::namespaces::NamespaceSetting;
use dagmar_scheduler::query::WaitReason;
use dagmar_state_types::exceeded::NamespaceLimit;
use dagmar_state_types::payload::{Payload, StagedChunk, StagedPart};
use dagmar_state_types::reply::{Refusal, Reply};
use dagmar_state_types::ruleset::Ruleset;
use dagmar_types::graph::{self, Graph, PathSizeError};
use dagmar_types::ids::{Digest, RunNo};
use dagmar_types::namespace::Namespace;

use super::builder::{Mode, Step, composite, graph, map, stub, task, try_graph};
use super::harness::Harness;
use super::retry::imported_steps;
use crate::command::Command;

const STATE_LIMIT: u64 = 400_000;

fn list(length: u32) -> String {
    format!("{:?}", Vec::from_iter(0..length))
}

/// `depth` maps over `xs`, one inside the other.
fn nested(depth: u32, body: &[Step]) -> Step {
    let innermost = map("m", "xs", body);
    (1..depth).fold(innermost, |inner, _| map("m", "xs", &[inner]))
}

fn numbered(count: u32, step: impl Fn(&str) -> Step) -> Vec<Step> {
    (0..count)
        .map(|number| step(&format!("s{number}")))
        .collect()
}

fn with_open_steps(cpus: u32, run_open_steps: u32) -> Harness {
    Harness::with_ruleset(
        cpus,
        Ruleset {
            run_open_steps,
            ..Ruleset::current()
        },
    )
}

fn with_state_limit() -> Harness {
    Harness::with_ruleset(2, Ruleset::current().with_state_limit(STATE_LIMIT))
}

/// The node rows that the run has ever needed at once.
fn rows(harness: &Harness, run: RunNo) -> usize {
    harness
        .state
        .runs
        .get(harness.state.runs.index_of(run).unwrap())
        .nodes
        .len()
}

fn footprint(harness: &Harness) -> u64 {
    harness.state.footprint(&Namespace::DEFAULT)
}

fn archive(harness: &mut Harness, run: RunNo) {
    harness.apply(vec![Command::Archived {
        namespace: Namespace::DEFAULT,
        runs: vec![run],
    }]);
}

#[track_caller]
pub fn refused_limit(reply: Reply) -> NamespaceLimit {
    match reply {
        Reply::Refused(Refusal::Limit(exceeded)) => exceeded.limit,
        other => panic!("not refused for a limit: {other:?}"),
    }
}

fn try_submit(harness: &mut Harness, submit: &SubmitRun) -> Reply {
    let reply = harness
        .apply(vec![Command::Submit(submit.clone())])
        .remove(0);
    harness.settle();
    reply
}

#[track_caller]
fn assert_stopped_at_the_limit(harness: &Harness, run: RunNo, case: &str) {
    let record = harness.state.run(run).unwrap().record();
    assert_eq!(record.status, RunStatus::Failed, "{case}");
    assert!(
        record.reason.contains("state limit of 400.0 kB"),
        "{case}: {}",
        record.reason
    );
    assert!(
        footprint(harness) < STATE_LIMIT * 3 / 2,
        "{case}: {}",
        footprint(harness)
    );
}

#[test]
fn nested_maps_open_a_bounded_number_of_steps() {
    let body = [task("t")];
    let wide_section = composite(
        "n",
        Mode::Nested { with: Vec::new() },
        &[("", &numbered(50, task))],
    );
    for (case, step) in [
        ("four levels", nested(4, &body)),
        (
            "max_parallel",
            map("m", "xs", &body).max_parallel(1_000_000),
        ),
        ("a wide body", nested(1, &numbered(50, task))),
        (
            "a wide section that starts later",
            nested(1, &[task("t").next("n"), wide_section]),
        ),
    ] {
        let mut harness = with_open_steps(1, 200);
        let run = harness.submit(&graph(&[step]), &[("xs", &list(1_000))]);
        for _ in 0..10 {
            let path = harness.running_paths()[0].to_owned();
            harness.succeed(&path, &[]);
        }

        assert!(
            (200..350).contains(&(rows(&harness, run) + 50)),
            "{case}: {}",
            rows(&harness, run)
        );

        let reason = WaitReason::OpenSteps {
            limit: 200,
            namespace: None,
        };
        assert!(
            harness.wait_reasons(run, Some("m")).contains(&reason),
            "{case}"
        );
    }
}

#[test]
fn a_throttled_map_takes_the_room_that_another_one_leaves() {
    let mut harness = with_open_steps(64, 3);
    let steps = [map("a", "xs", &[task("t")]), map("b", "xs", &[task("t")])];
    harness.submit(&graph(&steps), &[("xs", &list(4))]);
    assert_eq!(
        harness.running_paths(),
        ["a.0.t", "a.1.t", "a.2.t", "a.3.t", "b.0.t"]
    );

    harness.succeed("a.0.t", &[]);
    harness.succeed("a.1.t", &[]);
    assert_eq!(
        harness.running_paths(),
        ["a.2.t", "a.3.t", "b.0.t", "b.1.t", "b.2.t"]
    );
}

#[test]
fn the_runs_of_a_namespace_share_a_limit_on_open_steps() {
    let ruleset = Ruleset {
        namespace_open_steps: 20,
        run_open_steps_min: 2,
        ..Ruleset::current()
    };
    let mut harness = Harness::with_ruleset(64, ruleset);
    let graph = graph(&[nested(1, &[task("t")])]);
    let runs = [(); 2].map(|()| harness.submit(&graph, &[("xs", &list(25))]));

    // Besides these, each has the map and its first item.
    assert_eq!(runs.map(|run| rows(&harness, run) - 2), [20, 2]);
    let reason = WaitReason::OpenSteps {
        limit: 20,
        namespace: Some(Namespace::DEFAULT),
    };
    assert!(
        harness
            .wait_reasons(runs[1], Some("m.9.t"))
            .contains(&reason)
    );

    harness.run_to_end(&[], &[]);
    assert_eq!(runs.map(|run| harness.run_result(run)), ["run ✓"; 2]);
}

#[test]
fn a_run_that_retains_too_much_fails_however_it_grows() {
    let endless = |body: Step| {
        let mode = Mode::Loop {
            max_iterations: 100_000,
            break_on: "never".into(),
        };
        composite("l", mode, &[("", &[body])])
    };

    let bomb = || nested(4, &[stub("s")]);
    let large = format!("\"{}\"", "x".repeat(10_000));
    let items = format!("[{}]", [large.as_str(); 4].join(", "));
    let failing_stub = stub("s").next("fail");
    for (case, steps, xs) in [
        ("stubs", vec![bomb()], list(1_000)),
        ("short lists", vec![nested(40, &[stub("s")])], list(2)),
        ("loops", vec![endless(endless(stub("s")))], list(0)),
        (
            "failing items",
            vec![nested(4, &[failing_stub])],
            list(1_000),
        ),
        (
            "errors",
            vec![nested(4, &[task("t").with(&[("a", "$absent")])])],
            list(1_000),
        ),
        ("outputs", vec![nested(1, &[task("t")])], list(40)),
        (
            "merged outputs",
            vec![nested(10, &[task("t")]), nested(9, &[task("t")])],
            list(1),
        ),
        ("large items", vec![nested(8, &[stub("s")])], items),
        (
            "a finalizer",
            vec![stub("first"), bomb().when("always()")],
            list(1_000),
        ),
    ] {
        let mut steps = steps;
        for (number, step) in steps.iter_mut().enumerate() {
            step.name += &number.to_string();
        }
        let mut harness = with_state_limit();
        let run = harness.submit(&graph(&steps), &[("xs", &xs)]);
        harness.run_to_end(&[], &[("t", "out", &large), ("t", "more", &large)]);
        assert_stopped_at_the_limit(&harness, run, case);
        archive(&mut harness, run);
        assert_eq!(footprint(&harness), 0, "{case}");
    }
}

#[test]
fn joins_that_copy_values_are_charged() {
    let joins = numbered(100, |name| stub(name).needs(&["even", "odd"]));
    let steps = [vec![task("even"), task("odd")], joins].concat();
    let mut harness = with_state_limit();
    let run = harness.submit(&graph(&steps), &[]);
    for (first, step) in ["even", "odd"].into_iter().enumerate() {
        let names: Vec<String> = (first..200)
            .step_by(2)
            .map(|name| format!("v{name}"))
            .collect();
        harness.succeed(
            step,
            &Vec::from_iter(names.iter().map(|name| (name.as_str(), "1"))),
        );
    }
    assert_stopped_at_the_limit(&harness, run, "joins");
}

#[test]
fn all_references_to_a_long_item_share_one_copy() {
    let mut harness = Harness::new(1);
    harness.submit(
        &graph(&[nested(1, &[task("t")])]),
        &[("xs", &format!("[{}]", list(100)))],
    );
    let run = harness.state.runs.get(0);
    let [first, second] = [(); 2].map(|()| scope::find(run, 1, "x").unwrap());
    assert!(first.ptr_eq(&second));
}

#[test]
fn a_stopped_run_cleans_up_and_spares_small_runs_and_other_namespaces() {
    let mut harness = with_state_limit();
    let chain = [task("a").next("b"), task("b")];
    let small = harness.submit(&graph(&chain), &[]);
    let steps = [nested(4, &[stub("s")]), task("cleanup").when("failure()")];
    let runaway = harness.submit(&graph(&steps), &[("xs", &list(1_000))]);
    assert_eq!(harness.running_paths(), ["a", "cleanup"]);

    harness.run_to_end(&[], &[("a", "out", &"x".repeat(5_000))]);
    assert_stopped_at_the_limit(&harness, runaway, "stubs");
    assert_eq!(harness.run_result(small), "run ✓");

    let submit = harness.submission("next", &graph(&chain), &[]);
    let limit = refused_limit(try_submit(&mut harness, &submit));
    assert!(
        matches!(
            limit,
            NamespaceLimit::State {
                limit: STATE_LIMIT,
                ..
            }
        ),
        "{limit:?}"
    );

    harness.submit_to("other", &chain);
    archive(&mut harness, runaway);
    assert!(matches!(
        try_submit(&mut harness, &submit),
        Reply::Submitted { .. }
    ));
}

#[test]
fn a_retry_is_bounded_too_and_repeats_no_step_that_must_run_once() {
    let payments = map("pay", "ys", &[task("once").non_idempotent()]);
    let graph = graph(&[nested(4, &[stub("s")]), payments, task("other")]);
    let import = |generation, steps, xs: &str| {
        let mut harness = with_state_limit();
        let submit = harness.submission("run-1", &graph, &[("xs", xs), ("ys", "[1]")]);
        let import = ImportRun {
            submit,
            generation,
            steps: Payload::Inline(steps),
        };
        harness.apply(vec![Command::Import(Box::new(import))]);
        harness.settle();
        harness
    };

    let mut first = Harness::new(2);
    let run = first.submit(&graph, &[("xs", "[]"), ("ys", "[1]")]);
    first.run_to_end(&["other"], &[]);

    let steps = imported_steps(&first, run, &graph, RetrySelection::Failed).unwrap();
    let abandoned = import(1, steps, &list(1_000));
    assert_stopped_at_the_limit(&abandoned, run, "a retry");

    let mut planner = RetryPlanner::new(&graph, RetrySelection::Failed);
    for entry in abandoned.state.node_records(run).unwrap() {
        planner.push(&entry);
    }
    let mut plan = planner.finish().unwrap();
    for entry in abandoned.state.node_records(run).unwrap() {
        plan.push(entry).unwrap();
    }

    assert!(plan.reopens_composites());
    for entry in first.state.node_records(run).unwrap() {
        plan.push_earlier(entry).unwrap();
    }
    assert_eq!(
        import(2, plan.encode_steps(), "[]").running_paths(),
        ["other"]
    );
}

#[test]
fn many_runs_are_refused_before_they_endanger_those_in_progress() {
    let mut harness = with_state_limit();
    let graph = graph(&[task("a")]);
    let value = "x".repeat(30_000);
    let mut accepted = 0;
    let limit = loop {
        let submit = harness.submission(&format!("r{accepted}"), &graph, &[("p", &value)]);
        match try_submit(&mut harness, &submit) {
            Reply::Submitted { .. } if accepted < 20 => accepted += 1,
            reply => break refused_limit(reply),
        }
    };
    assert!(matches!(limit, NamespaceLimit::State { .. }), "{limit:?}");

    harness.run_to_end(&[], &[("a", "out", &"x".repeat(5_000))]);
    assert_eq!(
        Vec::from_iter(harness.ended.into_values()),
        vec![RunStatus::Succeeded; accepted]
    );
}

fn stage(harness: &mut Harness, graph: &Graph) -> Reply {
    let bytes = graph::encode(graph);
    let stage = Command::Stage {
        namespace: Namespace::DEFAULT,
        chunk: StagedChunk {
            part: StagedPart::Graph,
            digest: Digest::of(&bytes),
            offset: 0,
            total: bytes.len() as u64,
            bytes,
        },
    };
    harness.apply(vec![stage]).remove(0)
}

fn with_priorities(priorities: std::ops::Range<i32>) -> Graph {
    graph(&Vec::from_iter(
        priorities.map(|number| task(&format!("s{number}")).priority(number)),
    ))
}

#[test]
fn a_graph_counts_as_it_is_decoded_and_leaves_nothing_when_it_is_refused() {
    let mut harness = with_state_limit();
    let large = with_priorities(0..200);
    assert!(graph::encode(&large).len() < 10_000);
    assert!(matches!(
        refused_limit(stage(&mut harness, &large)),
        NamespaceLimit::Size { .. }
    ));

    let inline = harness.submission("inline", &large, &[]);
    assert!(matches!(
        refused_limit(try_submit(&mut harness, &inline)),
        NamespaceLimit::Size { .. }
    ));
    assert_eq!(footprint(&harness), 0);

    let smaller = with_priorities(0..50);
    assert_eq!(stage(&mut harness, &smaller), Reply::Done);
    let staged = footprint(&harness);
    assert!(staged > 100_000);

    let restored = crate::State::restore(super::harness::snapshot(&mut harness.state)).unwrap();
    assert_eq!(restored.footprint(&Namespace::DEFAULT), staged);

    let mut submit = harness.submission(&"long".repeat(100), &smaller, &[]);
    submit.graph = Payload::Staged(submit.graph.digest());
    assert!(matches!(
        try_submit(&mut harness, &submit),
        Reply::Refused(_)
    ));
    assert_eq!(footprint(&harness), 0);
}

/// Stubs inside maps whose names have 250 bytes.
fn with_long_paths(depth: u32, stubs: u32) -> Vec<Step> {
    let mut steps = numbered(stubs, stub);
    for _ in 0..depth {
        steps = vec![map(&"n".repeat(250), "xs", &steps)];
    }
    steps
}

#[test]
fn a_graph_with_long_paths_is_invalid() {
    let error = |depth, stubs| try_graph(&with_long_paths(depth, stubs)).err();
    assert_eq!(error(8, 1), None);
    let too_long = PathSizeError::TooLong {
        name: "s0".into(),
        bytes: 9 * 253 + 2,
    };
    assert_eq!(error(9, 1), Some(too_long.into()));
    assert_eq!(error(8, 34_000), Some(PathSizeError::TotalTooLarge.into()));
}

#[test]
fn a_run_whose_records_cannot_fit_is_refused_before_it_starts() {
    let mut harness = with_state_limit();
    let submit = harness.submission("long", &graph(&with_long_paths(8, 200)), &[("xs", "[1]")]);
    assert!(matches!(
        refused_limit(try_submit(&mut harness, &submit)),
        NamespaceLimit::Size { .. }
    ));
    assert_eq!(footprint(&harness), 0);
}

#[test]
fn scheduling_classes_are_limited_and_reused() {
    let mut harness = Harness::with_ruleset(
        8,
        Ruleset {
            namespace_classes: 4,
            ..Ruleset::current()
        },
    );
    let first = harness.submit(&with_priorities(0..3), &[]);
    let second = harness.submission("second", &with_priorities(2..6), &[]);
    assert_eq!(
        refused_limit(try_submit(&mut harness, &second)),
        NamespaceLimit::Requirements(4)
    );

    harness.run_to_end(&[], &[]);
    archive(&mut harness, first);
    assert!(matches!(
        try_submit(&mut harness, &second),
        Reply::Submitted { .. }
    ));
    assert_eq!(harness.running_paths(), ["s5", "s4", "s3", "s2"]);
    assert_eq!(harness.state.placer.classes.len(), 4);
}

#[test]
fn a_full_queue_refuses_a_run_until_it_has_room() {
    let mut harness = Harness::with_ruleset(
        8,
        Ruleset {
            queued_runs: 2,
            ..Ruleset::current()
        },
    );
    harness.configure("default", &[NamespaceSetting::LiveRuns(Some(1))]);
    let graph = graph(&[task("a")]);
    for _ in 0..3 {
        harness.submit(&graph, &[]);
    }

    let submit = harness.submission("fourth", &graph, &[]);
    assert_eq!(
        refused_limit(try_submit(&mut harness, &submit)),
        NamespaceLimit::QueuedRuns(2)
    );

    harness.succeed("a", &[]);
    assert!(matches!(
        try_submit(&mut harness, &submit),
        Reply::Submitted { .. }
    ));
}

#[test]
fn an_entry_binds_and_grants_only_a_few_costly_steps() {
    let value = format!("[0, \"{}\"]", "x".repeat(90_000));
    for step in [task("t"), task("t").when("go")] {
        let mut graph = graph(&[map("m", "xs", &[step.cpus(1)])]);
        let variable = ("X".to_owned(), "${p.0}".repeat(10));
        for task in graph.tasks.iter_mut() {
            task.environment.env.push(variable.clone());
        }
        let mut harness = Harness::new(16);
        harness.submit(&graph, &[("go", "true"), ("p", &value), ("xs", &list(30))]);

        assert_eq!(harness.running.len(), 30);
        let grants = Vec::from_iter(harness.running.values().map(|start| start.name.granted));
        assert!(
            grants
                .chunk_by(|a, b| a == b)
                .all(|in_entry| in_entry.len() <= 3),
            "{grants:?}"
        );
    }
}

#[test]
fn a_costly_step_asks_again_if_its_decision_comes_in_a_full_entry() {
    let mut graph = graph(&numbered(20, |name| task(name).needs(&[]).when("go")));
    let variable = ("X".to_owned(), "${p.0}".repeat(10));
    for task in graph.tasks.iter_mut() {
        task.environment.env.push(variable.clone());
    }

    let value = format!("[0, \"{}\"]", "x".repeat(90_000));
    let mut harness = Harness::new(1);
    harness.expect_run(&graph);
    let submit = harness.submission("r", &graph, &[("go", "true"), ("p", &value)]);
    harness.apply(vec![Command::Submit(submit)]);
    let deciding = |harness: &Harness| {
        harness
            .state
            .runs
            .get(harness.state.runs.index_of(RunNo(1)).unwrap())
            .deciding
            .clone()
    };

    let decide = |node| {
        let ticket = harness
            .state
            .decision_request(RunNo(1), node)
            .unwrap()
            .ticket;
        Command::Decided {
            run: RunNo(1),
            node,
            ticket,
            decision: NodeDecision::True,
        }
    };

    let decisions = deciding(&harness).into_iter().map(decide).collect();
    harness.apply(decisions);
    assert!((16..20).contains(&deciding(&harness).len()));

    harness.settle();
    assert!(deciding(&harness).is_empty());
}
