//! Sections that steps generate at run time.

use dagmar_interpreter::query::DecisionKind;
use dagmar_interpreter::rules::NodeDecision;
use dagmar_interpreter::state::graph::{DecodedGraph, ExtendError, SharedGraph};
use dagmar_run_log::{RunLogEntry, RunStatus};
use dagmar_state_types::payload::{Payload, StagedChunk, StagedPart};
use dagmar_state_types::reply::Reply;
use dagmar_state_types::ruleset::Ruleset;
use dagmar_types::graph::{CompositeMode, Graph, PathSizeError, SecretSource, SectionRole, encode};
use dagmar_types::ids::{Digest, NodeNo, RunNo, SectionNo};
use dagmar_types::namespace::Namespace;

use super::builder::{Mode, Step, composite, graph, map, stub, task};
use super::harness::Harness;
use crate::command::Command;

/// Runs the section that the value of `parameter` names.
fn dynamic(name: &str, parameter: &str) -> Step {
    composite(
        name,
        Mode::Dynamic {
            parameter: parameter.to_owned(),
        },
        &[],
    )
}

fn setup(sections: &[(&str, Graph)]) -> Harness {
    let mut harness = Harness::new(8);
    harness.sections.extend(
        sections
            .iter()
            .map(|(name, graph)| ((*name).to_owned(), graph.clone())),
    );
    harness
}

#[test]
fn a_generated_section_runs_like_a_static_one() {
    let plan = graph(&[task("a").next("b"), task("b")]);
    let steps = [
        task("plan").next("run"),
        dynamic("run", "made").next("after"),
        task("after").cpus(2_000),
    ];
    let mut harness = setup(&[("two steps", plan)]);
    let run = harness.submit(&graph(&steps), &[]);
    harness.succeed("plan", &[("made", "two steps")]);
    harness.succeed("run.dag.a", &[("x", "1")]);
    assert_eq!(harness.input("run.dag.b", "x").as_deref(), Some("1"));

    harness.succeed("run.dag.b", &[]);
    assert_eq!(harness.input("after", "x").as_deref(), Some("1"));
    harness.succeed("after", &[]);
    assert_eq!(
        harness.status_line(run),
        "after✓ plan✓ run✓ run.dag.a✓ run.dag.b✓"
    );
    assert_eq!(harness.ended[&run], RunStatus::Succeeded);
}

#[test]
fn items_run_different_sections_and_equal_ones_are_compiled_once() {
    let one = graph(&[task("a")]);
    let two = graph(&[task("a").on_failure("h"), task("h").next("success")]);
    let mut harness = setup(&[("one", one), ("two", two)]);
    let steps = [map("m", "xs", &[dynamic("use", "x")])];
    let run = harness.submit(&graph(&steps), &[("xs", r#"["one", "two", "one"]"#)]);
    assert_eq!(
        harness.state.graph(run).map(|graph| graph.sections.len()),
        Some(4)
    );

    harness.run_to_end(&["m.1.use.dag.a"], &[]);
    assert_eq!(
        harness.status_line(run),
        "m✓ m.0.use✓ m.0.use.dag.a✓ m.1.use✓ m.1.use.dag.a✗ m.1.use.dag.h✓ m.2.use✓ \
         m.2.use.dag.a✓"
    );
}

#[test]
fn an_invalid_generated_section_fails_its_step() {
    let steps = [dynamic("s", "made").on_failure("h"), task("h")];
    let mut harness = setup(&[]);
    let run = harness.submit(&graph(&steps), &[("made", "nonsense")]);
    assert_eq!(harness.status_line(run), "hl s✗");

    let failure = harness
        .state
        .node_records(run)
        .and_then(|mut records| records.next());
    let failure = format!("{failure:?}");
    assert!(
        failure.contains("cannot run section: this is no section"),
        "{failure}"
    );
}

/// Another file of the pipeline can have another source.
#[test]
fn a_generated_section_inherits_the_secret_source() {
    let source = SecretSource::Dotenv {
        file: "prod.env".to_owned(),
    };
    let mut graph = graph(&[task("other"), dynamic("s", "made")]);
    graph.tasks[0].secrets.names = vec!["K".to_owned()];
    let CompositeMode::Dynamic { defaults, .. } = &mut graph.composites[0].mode else {
        panic!()
    };

    defaults.secrets = source.clone();
    let mut harness = Harness::new(1);
    harness.expect_run(&graph);
    let submit = harness.submission("run-1", &graph, &[("made", "x")]);
    harness.apply(vec![Command::Submit(submit)]);
    while harness.decision_requests.is_empty() {
        harness.apply(vec![Command::Continue]);
    }

    let request = harness
        .decision_requests
        .iter()
        .find_map(|(run, node)| harness.state.decision_request(*run, *node));
    let Some(DecisionKind::Section { defaults, .. }) = request.map(|request| request.kind) else {
        panic!()
    };
    assert_eq!(defaults.secrets, source);
}

/// Without the limit such a run would never end.
#[test]
fn a_recursive_section_fails_at_the_depth_limit() {
    let mut harness = setup(&[("again", graph(&[dynamic("s", "made")]))]);
    let run = harness.submit(&graph(&[dynamic("s", "made")]), &[("made", "again")]);
    assert_eq!(harness.ended[&run], RunStatus::Failed);
}

/// A run that waits for its section, and the decision that refers to this one as staged.
fn awaiting_staged(section: &Graph) -> (Harness, Command, Command) {
    let mut harness = Harness::new(1);
    let outer = graph(&[dynamic("s", "made")]);
    harness.expect_run(&outer);
    let submit = harness.submission("run-1", &outer, &[("made", "x")]);
    harness.apply(vec![Command::Submit(submit)]);
    let (run, node) = harness.decision_requests.pop().unwrap();
    let ticket = harness.state.decision_request(run, node).unwrap().ticket;
    let bytes = encode(section);
    let digest = Digest::of(&bytes);
    let total = bytes.len() as u64;
    let stage = Command::Stage {
        namespace: Namespace::DEFAULT,
        chunk: StagedChunk {
            part: StagedPart::Graph,
            digest,
            offset: 0,
            total,
            bytes,
        },
    };
    let decision = NodeDecision::Section(Payload::Staged(digest));
    (
        harness,
        stage,
        Command::Decided {
            run,
            node,
            ticket,
            decision,
        },
    )
}

#[test]
fn a_staged_section_runs_once_it_is_verified() {
    let (mut harness, stage, decided) = awaiting_staged(&graph(&[task("a")]));
    assert_eq!(
        harness.apply(vec![stage, decided.clone()]),
        [Reply::Done, Reply::RetryLater]
    );
    assert_eq!(harness.apply(vec![decided]), [Reply::Done]);
    assert_eq!(harness.running_paths(), ["s.dag.a"]);
    assert!(
        harness.state.staging[&Namespace::DEFAULT]
            .payloads
            .is_empty()
    );
}

#[test]
fn a_section_that_is_not_staged_any_more_is_requested_again() {
    let (mut harness, _, decided) = awaiting_staged(&graph(&[task("a")]));
    harness.apply(vec![decided]);
    assert_eq!(harness.decision_requests.len(), 1);
}

#[test]
fn the_staged_section_of_a_cancelled_run_is_discarded() {
    let (mut harness, stage, decided) = awaiting_staged(&graph(&[task("a")]));
    harness.apply(vec![stage]);
    harness.cancel(RunNo(1));
    assert_eq!(harness.apply(vec![decided]), [Reply::Dropped]);
    assert!(
        harness.state.staging[&Namespace::DEFAULT]
            .payloads
            .is_empty()
    );
}

#[test]
fn the_sections_of_a_run_share_its_limits() {
    let large = |name: &str| graph(&[task(name).with(&[("text", &"x".repeat(600))])]);
    let limits = [
        (
            Ruleset {
                generated_kib: 1,
                ..Ruleset::current()
            },
            "sections of this run exceed",
        ),
        (
            Ruleset {
                generated_steps: 3,
                ..Ruleset::current()
            },
            "more than 3 steps",
        ),
    ];
    for (ruleset, reason) in limits {
        let mut harness = setup(&[("one", large("a")), ("two", large("b"))]);
        harness.apply(vec![Command::LeaderUp(Box::new(ruleset))]);
        let steps = [map("m", "xs", &[dynamic("s", "x")])];
        let run = harness.submit(&graph(&steps), &[("xs", r#"["one", "two"]"#)]);
        assert_eq!(harness.state.graph(run).unwrap().sections.len(), 3);
        let records = format!(
            "{:?}",
            Vec::from_iter(harness.state.node_records(run).unwrap())
        );
        assert!(records.contains(reason), "{records}");
    }
}

/// A replica that restores a snapshot derives everything from the whole graph.
#[test]
fn an_extended_graph_equals_one_that_is_built_at_once() {
    let with_secret = |name: &str, steps: &[Step]| {
        let mut section = graph(steps);
        section.tasks[0].secrets.names = vec![name.to_owned()];
        section
    };

    let inner = map("n", "xs", &[task("b").returns("y")]).with_fail_fast();
    let one = with_secret(
        "K",
        &[task("a").returns("x"), inner, task("end").when("always()")],
    );
    let sections = [
        ("one", one),
        ("two", with_secret("L", &[task("c")])),
        ("three", graph(&[task("d")])),
    ];
    let mut harness = setup(&sections);
    let submitted = graph(&[task("first"), map("m", "xs", &[dynamic("s", "x")])]);
    harness.submit(&submitted, &[("xs", r#"["one", "two", "three"]"#)]);

    let extended = &harness.state.runs.get(0).graph;
    let decoded = dagmar_types::graph::decode(&encode(&extended.graph)).unwrap();
    assert_eq!(decoded, *extended.graph);
    assert!(decoded.extends_graph(&submitted));
    assert_eq!(decoded.tasks[0].secrets.masked, ["K", "L"]);
    assert!(decoded.task_at("m.0.s.dag.a").is_some() && decoded.task_at("m.1.s.dag.c").is_some());

    let derived = |graph: &SharedGraph| {
        let tables = (
            graph.tasks.clone(),
            graph.step_counts.clone(),
            graph.has_fail_fast,
        );
        let sections = (0..graph.graph.sections.len() as u32).map(SectionNo);
        let costs = Vec::from_iter(sections.map(|section| *graph.frame_costs(section)));
        (
            tables,
            graph.list_outputs.clone(),
            graph.finalizers.clone(),
            costs,
        )
    };
    let restored = DecodedGraph::decode(&encode(&decoded), u32::MAX).unwrap();
    assert_eq!(derived(extended), derived(&SharedGraph::new(restored)));
}

/// Runs a section that generates itself in a step of this name, until that fails. Returns the
/// number of sections and the reason.
fn recurse(name: &str) -> (usize, String) {
    let recursive = graph(&[dynamic(name, "made")]);
    let mut harness = setup(&[("itself", recursive.clone())]);
    let run = harness.submit(&recursive, &[("made", "itself")]);
    let extended = harness.state.graph(run).unwrap();
    // A snapshot is verified when it is restored.
    assert_eq!(extended.verify(), Ok(()));

    let view = harness.state.run(run).unwrap();
    let Some(RunLogEntry::Node(innermost)) = view.node_records().last() else {
        panic!("a run log ends with a step");
    };
    (extended.sections.len(), innermost.reason.to_string())
}

#[test]
fn recursion_ends_at_the_limit_of_depth_or_of_paths() {
    let (sections, reason) = recurse("solve_every_subtrees_steps");
    assert_eq!(sections, 65);
    assert!(reason.contains("more than 64 levels deep"), "{reason}");

    let (sections, reason) = recurse(&"n".repeat(250));
    assert_eq!(sections, 8);
    assert!(reason.contains("has 2290 bytes"), "{reason}");
}

#[test]
fn generated_sections_share_the_limit_on_all_paths() {
    // Each of these has 37 MB of paths.
    let stubs = Vec::from_iter((0..20_000).map(|number| stub(&format!("s{number}"))));
    let mut steps = vec![dynamic("use", "made")];
    for _ in 0..7 {
        steps = vec![map(&"n".repeat(255), "xs", &steps)];
    }
    let decode = |graph: &Graph| {
        DecodedGraph::decode(&encode(graph), Ruleset::current().level).expect("it is valid")
    };
    let mut shared = SharedGraph::new(decode(&graph(&steps)));
    let mut extend = |source: &[u8]| {
        shared.extend(
            (SectionNo(7), NodeNo(0)),
            Digest::of(source),
            SectionRole::Generated,
            decode(&graph(&stubs)),
            &Ruleset::current(),
        )
    };
    assert!(extend(b"first").is_ok());
    assert!(matches!(
        extend(b"second"),
        Err(ExtendError::Paths(PathSizeError::TotalTooLarge))
    ));
}
