//! Sections that steps generate at run time.

use dagmar_common::graph::{CompositeMode, Graph, SecretSource};
use dagmar_common::record::RunStatus;

use super::builder::{Mode, Step, composite, graph, map, task};
use super::harness::Harness;
use crate::command::Command;
use crate::query::DecisionKind;

/// Runs the section that the value of `parameter` names.
fn dynamic(name: &str, parameter: &str) -> Step {
    composite(name, Mode::Dynamic { parameter: parameter.to_owned() }, &[])
}

fn setup(sections: &[(&str, Graph)]) -> Harness {
    let mut harness = Harness::new(8);
    harness
        .sections
        .extend(sections.iter().map(|(name, graph)| ((*name).to_owned(), graph.clone())));
    harness
}

#[test]
fn a_generated_section_runs_like_a_static_one() {
    let plan = graph(&[task("a").next("b"), task("b")]);
    let steps =
        [task("plan").next("run"), dynamic("run", "made").next("after"), task("after").cpus(2_000)];
    let mut harness = setup(&[("two steps", plan)]);
    let run = harness.submit(&graph(&steps), &[]);
    harness.succeed("plan", &[("made", "two steps")]);
    harness.succeed("run.dag.a", &[("x", "1")]);
    assert_eq!(harness.input("run.dag.b", "x").as_deref(), Some("1"));
    harness.succeed("run.dag.b", &[]);
    assert_eq!(harness.input("after", "x").as_deref(), Some("1"));
    harness.succeed("after", &[]);
    assert_eq!(harness.status_line(run), "after✓ plan✓ run✓ run.dag.a✓ run.dag.b✓");
    assert_eq!(harness.ended[&run], RunStatus::Succeeded);
}

#[test]
fn items_run_different_sections_and_equal_ones_are_compiled_once() {
    let one = graph(&[task("a")]);
    let two = graph(&[task("a").on_failure("h"), task("h").next("success")]);
    let mut harness = setup(&[("one", one), ("two", two)]);
    let steps = [map("m", "xs", &[dynamic("use", "x")])];
    let run = harness.submit(&graph(&steps), &[("xs", r#"["one", "two", "one"]"#)]);
    assert_eq!(harness.state.graph(run).map(|graph| graph.sections.len()), Some(4));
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
    let failure = harness.state.node_records(run).and_then(|mut records| records.next());
    let failure = format!("{failure:?}");
    assert!(failure.contains("cannot run section: this is no section"), "{failure}");
}

/// Another file of the pipeline can have another source.
#[test]
fn a_generated_section_inherits_the_secret_source() {
    let source = SecretSource::Dotenv { file: "prod.env".to_owned() };
    let mut graph = graph(&[task("other"), dynamic("s", "made")]);
    graph.tasks[0].secrets.names = vec!["K".to_owned()];
    let CompositeMode::Dynamic { secrets, .. } = &mut graph.composites[0].mode else { panic!() };
    *secrets = source.clone();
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
    let Some(DecisionKind::Section { secrets, .. }) = request.map(|request| request.kind) else {
        panic!()
    };
    assert_eq!(secrets, source);
}

/// Without the limit such a run would never end.
#[test]
fn a_recursive_section_fails_at_the_depth_limit() {
    let mut harness = setup(&[("again", graph(&[dynamic("s", "made")]))]);
    let run = harness.submit(&graph(&[dynamic("s", "made")]), &[("made", "again")]);
    assert_eq!(harness.ended[&run], RunStatus::Failed);
}
