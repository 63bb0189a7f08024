//! Sections that steps generate at run time.

use dagmar_common::graph::{CompositeMode, Graph, SecretSource};
use dagmar_common::record::RunStatus;

use super::builder::{Mode, Step, composite, graph, map, task};
use super::world::World;
use crate::ask::Asked;
use crate::command::Command;

/// Runs the section that the value of `parameter` names.
fn written(name: &str, parameter: &str) -> Step {
    composite(name, Mode::Written { parameter: parameter.to_owned() }, &[])
}

fn world(sections: &[(&str, Graph)]) -> World {
    let mut world = World::new(8);
    world.sections.extend(sections.iter().map(|(name, graph)| ((*name).to_owned(), graph.clone())));
    world
}

#[test]
fn a_generated_section_runs_like_a_static_one() {
    let plan = graph(&[task("a").next("b"), task("b")]);
    let steps =
        [task("plan").next("run"), written("run", "made").next("after"), task("after").cpus(2_000)];
    let mut world = world(&[("two steps", plan)]);
    let run = world.submit(&graph(&steps), &[]);
    world.succeed("plan", &[("made", "two steps")]);
    world.succeed("run.dag.a", &[("x", "1")]);
    assert_eq!(world.sees("run.dag.b", "x").as_deref(), Some("1"));
    world.succeed("run.dag.b", &[]);
    assert_eq!(world.sees("after", "x").as_deref(), Some("1"));
    world.succeed("after", &[]);
    assert_eq!(world.shape(run), "after✓ plan✓ run✓ run.dag.a✓ run.dag.b✓");
    assert_eq!(world.ended[&run], RunStatus::Succeeded);
}

#[test]
fn each_item_can_run_another_section_and_equal_ones_are_compiled_once() {
    let one = graph(&[task("a")]);
    let two = graph(&[task("a").fails("h"), task("h").next("success")]);
    let mut world = world(&[("one", one), ("two", two)]);
    let steps = [map("m", "xs", &[written("use", "x")])];
    let run = world.submit(&graph(&steps), &[("xs", r#"["one", "two", "one"]"#)]);
    assert_eq!(world.state.graph(run).map(|graph| graph.sections.len()), Some(4));
    world.play(&["m.1.use.dag.a"], &[]);
    assert_eq!(
        world.shape(run),
        "m✓ m.0.use✓ m.0.use.dag.a✓ m.1.use✓ m.1.use.dag.a✗ m.1.use.dag.h✓ m.2.use✓ \
         m.2.use.dag.a✓"
    );
}

#[test]
fn an_invalid_generated_section_fails_its_step() {
    let steps = [written("s", "made").fails("h"), task("h")];
    let mut world = world(&[]);
    let run = world.submit(&graph(&steps), &[("made", "nonsense")]);
    assert_eq!(world.shape(run), "hl s✗");
    let failure = world.state.node_records(run).and_then(|mut records| records.next());
    let failure = format!("{failure:?}");
    assert!(failure.contains("its section cannot run: this is no section"), "{failure}");
}

/// Another file of the pipeline can have another source.
#[test]
fn a_section_has_the_source_of_secrets_of_the_file_that_runs_it() {
    let source = SecretSource::Dotenv { file: "prod.env".to_owned() };
    let mut graph = graph(&[task("other"), written("s", "made")]);
    graph.tasks[0].secrets.names = vec!["K".to_owned()];
    let CompositeMode::Written { secrets, .. } = &mut graph.composites[0].mode else { panic!() };
    *secrets = source.clone();
    let mut world = World::new(1);
    world.expect_run(&graph);
    let submit = world.submission("run-1", &graph, &[("made", "x")]);
    world.apply(vec![Command::Submit(submit)]);
    while world.questions.is_empty() {
        world.apply(vec![Command::Continue]);
    }
    let asked = world.questions.iter().find_map(|(run, node)| world.state.question(*run, *node));
    let Some(Asked::Section { secrets, .. }) = asked.map(|question| question.asked) else {
        panic!()
    };
    assert_eq!(secrets, source);
}

/// Without the limit such a run would never end.
#[test]
fn a_section_that_runs_itself_ends_at_the_limit_of_depth() {
    let mut world = world(&[("again", graph(&[written("s", "made")]))]);
    let run = world.submit(&graph(&[written("s", "made")]), &[("made", "again")]);
    assert_eq!(world.ended[&run], RunStatus::Failed);
}
