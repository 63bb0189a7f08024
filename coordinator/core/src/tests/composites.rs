//! Worked examples of composites: parallel branches, conditionals, loops, and `fail_fast`.

use dagmar_common::ids::{RequestId, RunId};
use dagmar_common::lease::Ending;
use dagmar_common::record::RunStatus;

use super::builder::{Mode, Step, composite, graph, map, stub, task};
use super::random::records;
use super::world::World;
use crate::command::Command;

const GIVEN: &[(&str, &str)] = &[
    ("xs", "[1, 2, 3]"),
    ("yes", "true"),
    ("word", "\"two\""),
    ("one", "1"),
    ("text", "\"true\""),
];

/// Runs the pipeline; `expected` is the end of every node and of the run.
#[track_caller]
fn check(steps: &[Step], failing: &[&str], expected: &str) -> World {
    let mut world = World::new(4);
    let run = world.submit(&graph(steps), GIVEN);
    world.play(failing, &[]);
    let status = match world.ended.get(&run) {
        Some(RunStatus::Succeeded) => "run ✓",
        Some(RunStatus::Failed) => "run ✗",
        other => panic!("the run ended as {other:?}: {}", world.shape(run)),
    };
    assert_eq!(format!("{}, {status}", world.shape(run)), expected);
    world
}

fn both(name: &str, left: &[Step], right: &[Step]) -> Step {
    composite(name, Mode::Parallel, &[("x", left), ("y", right)])
}

#[test]
fn a_branch_fails() {
    let step = both("p", &[task("a")], &[task("b")]);
    check(std::slice::from_ref(&step), &["p.x.a"], "p✗ p.x.a✗ p.y.b✓, run ✗");
    let steps = [step.fails("h"), task("h").next("success")];
    check(&steps, &["p.x.a"], "h✓ p✗ p.x.a✗ p.y.b✓, run ✓");
}

/// Runs a `fail_fast` parallel step whose branch x fails while y runs.
#[track_caller]
fn with_fail_fast(left: &[Step]) -> (World, dagmar_common::ids::RunNo) {
    let right = [task("b").next("c"), task("c")];
    let steps = [both("p", left, &right).with_fail_fast().next("after"), task("after")];
    let mut world = World::new(4);
    let run = world.submit(&graph(&steps), GIVEN);
    world.fail("p.x.a");
    (world, run)
}

#[test]
fn a_handled_failure_stops_nothing() {
    let (mut world, run) = with_fail_fast(&[task("a").fails("h"), task("h").next("success")]);
    assert!(world.cancels.is_empty());
    world.play(&[], &[]);
    assert_eq!(world.shape(run), "after✓ p✓ p.x.a✗ p.x.h✓ p.y.b✓ p.y.c✓");
}

#[test]
fn an_unhandled_failure_stops_what_runs() {
    let (mut world, run) = with_fail_fast(&[task("a")]);
    let running = world.fence("p.y.b");
    assert_eq!(world.cancels, [running]);
    assert!(!world.shape(run).contains("p✗"), "its process still runs");
    world.end(running, Ending::Cancelled, &[]);
    assert_eq!(world.shape(run), "after– p✗ p.x.a✗ p.y.b⊘ p.y.c–");
    assert_eq!(world.ended.get(&run), Some(&RunStatus::Failed));
}

#[test]
fn fail_fast_spares_a_started_handler() {
    let right = [task("b").fails("h"), task("h").next("success")];
    let steps = [both("p", &[task("a")], &right).with_fail_fast()];
    let mut world = World::new(4);
    let run = world.submit(&graph(&steps), GIVEN);
    world.fail("p.y.b");
    world.fail("p.x.a");
    assert!(world.cancels.is_empty(), "the handler goes on");
    world.succeed("p.y.h", &[]);
    assert_eq!(world.shape(run), "p✗ p.x.a✗ p.y.b✗ p.y.h✓");
}

#[test]
fn fail_fast_of_a_map_opens_no_more_items() {
    let mut world = World::new(1);
    let steps = [map("m", "xs", &[task("s")]).parallel(1).with_fail_fast()];
    let run = world.submit(&graph(&steps), GIVEN);
    world.fail("m.0.s");
    assert_eq!(world.shape(run), "m✗ m.0.s✗");
    let counts = world.state.run(run).expect("it is here").counts();
    assert_eq!((counts.failed, counts.skipped, counts.cancelled), (2, 2, 0));
}

fn choice(parameter: &str, names: &[&str]) -> Step {
    let steps = [stub("s")];
    let branches: Vec<(&str, &[Step])> = names.iter().map(|name| (*name, &steps[..])).collect();
    composite("c", Mode::Conditional { parameter: parameter.into() }, &branches)
}

#[test]
fn a_conditional_runs_the_branch_that_is_named_like_the_value() {
    check(&[choice("yes", &["False", "True"])], &[], "c✓ c.True.s✓, run ✓");
    check(&[choice("yes", &["false", "true"])], &[], "c✓ c.true.s✓, run ✓");
    check(&[choice("text", &["True", "true"])], &[], "c✓ c.true.s✓, run ✓");
    check(&[choice("one", &["1", "2"])], &[], "c✓ c.1.s✓, run ✓");
    check(&[choice("word", &["one", "default"])], &[], "c✓ c.default.s✓, run ✓");
    let world = check(&[choice("word", &["one"])], &[], "c✗, run ✗");
    assert_eq!(&*records(&world, dagmar_common::ids::RunNo(1))[0].reason, "no branch for \"two\"");
    let world = check(&[choice("nope", &["one", "default"])], &[], "c✗, run ✗");
    let reason = &records(&world, dagmar_common::ids::RunNo(1))[0].reason;
    assert_eq!(&**reason, "no parameter `nope` to choose a branch by");
}

fn again(most: u32) -> [Step; 2] {
    let body = [task("a")];
    let mode = Mode::Loop { most, break_on: "done".into() };
    [composite("l", mode, &[("", &body)]).next("after").fails("after"), task("after")]
}

#[test]
fn a_loop_ends_at_its_limit_or_break_condition() {
    let mut world = World::new(1);
    let run = world.submit(&graph(&again(3)), &[("n", "0")]);
    for number in 0..3 {
        let path = format!("l.{number}.a");
        assert_eq!(world.sees(&path, "n"), Some(number.to_string()));
        assert_eq!(world.sees(&path, "i"), Some(number.to_string()));
        world.succeed(&path, &[("n", &(number + 1).to_string())]);
    }
    assert_eq!(world.sees("after", "n").as_deref(), Some("3"));
    assert_eq!(world.sees("after", "i"), None);
    world.succeed("after", &[]);
    assert_eq!(world.shape(run), "after✓ l✓ l.0.a✓ l.1.a✓ l.2.a✓");

    let mut world = World::new(1);
    let run = world.submit(&graph(&again(9)), &[]);
    world.succeed("l.0.a", &[("done", "\"true\"")]);
    world.succeed("l.1.a", &[("done", "true")]);
    world.succeed("after", &[]);
    assert_eq!(world.shape(run), "after✓ l✓ l.0.a✓ l.1.a✓");
}

#[test]
fn a_failed_loop_keeps_its_outputs() {
    let mut world = World::new(1);
    let run = world.submit(&graph(&again(5)), &[]);
    world.succeed("l.0.a", &[("x", "0"), ("y", "0")]);
    world.succeed("l.1.a", &[("x", "1")]);
    world.fail("l.2.a");
    assert_eq!(world.sees("after", "x").as_deref(), Some("1"));
    assert_eq!(world.sees("after", "y").as_deref(), Some("0"));
    assert_eq!(&*records(&world, run)[0].reason, "iteration 2 failed");
}

#[test]
fn the_branch_declared_later_wins() {
    let steps = [both("p", &[task("a")], &[task("b")]).next("after"), task("after")];
    for order in [["p.x.a", "p.y.b"], ["p.y.b", "p.x.a"]] {
        let mut world = World::new(4);
        world.submit(&graph(&steps), GIVEN);
        order.iter().for_each(|path| world.succeed(path, &[("k", &format!("\"{path}\""))]));
        assert_eq!(world.sees("after", "k").as_deref(), Some("\"p.y.b\""));
    }
}

#[test]
fn an_item_of_a_cancelled_map_may_fail_at_the_same_time() {
    let mut world = World::new(1);
    let items = map("m", "xs", &[task("s")]).with_fail_fast().parallel(1);
    let run = world.submit(&graph(&[items]), &[("xs", "[1, 2, 3]")]);
    world.apply(vec![Command::Cancel {
        request: RequestId(9),
        run: RunId::new(&format!("run-{run}")),
        reason: "enough".into(),
    }]);
    world.fail("m.0.s");
    assert_eq!(world.ended[&run], RunStatus::Cancelled);
    let counts = world.state.run(run).expect("it is not archived").counts();
    assert_eq!((counts.failed, counts.cancelled, counts.skipped), (1, 3, 0), "with the map");
}

/// `fail_fast` changes what runs, and never how the run ends.
#[test]
fn random_pipelines_end_alike_with_fail_fast() {
    use super::builder::Kind;
    use super::random::{GIVEN, Rng, expected, random_event, seeds, steps};

    fn add_fail_fast(steps: &mut [Step], rng: &mut Rng) {
        for step in steps {
            match &mut step.kind {
                Kind::Map { body, is_hasty, .. } => {
                    *is_hasty = rng.is(50);
                    add_fail_fast(body, rng);
                }
                Kind::Composite { mode, branches, is_hasty } => {
                    // A failed loop keeps what its iterations have written so far.
                    *is_hasty = rng.is(50) && !matches!(mode, Mode::Loop { .. });
                    branches.iter_mut().for_each(|(_, body)| add_fail_fast(body, rng));
                }
                _ => {}
            }
        }
    }

    for seed in 0..seeds() {
        let mut rng = Rng(seed << 32);
        let mut steps = steps(&mut rng, 0);
        add_fail_fast(&mut steps, &mut rng);
        let graph = graph(&steps);
        let mut world = World::new(3);
        let run = world.submit(&graph, &GIVEN);
        while !world.ended.contains_key(&run) {
            random_event(&mut world, &mut rng, seed);
        }
        expected(&graph, seed, false, |succeeds, _, model| {
            let status = if succeeds { RunStatus::Succeeded } else { RunStatus::Failed };
            assert_eq!(world.ended[&run], status, "seed {seed}");
            for record in records(&world, run).iter().filter(|record| !record.path.contains('.')) {
                let (end, _) = &model.ends[&*record.path];
                assert_eq!(record.status, *end, "seed {seed}: {}", record.path);
            }
        });
    }
}
