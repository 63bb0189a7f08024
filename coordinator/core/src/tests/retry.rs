//! Retrying: the worked examples, and random runs that end as if they had never failed.

use dagmar_common::graph::Graph;
use dagmar_common::ids::{RunId, RunNo};
use dagmar_common::lease::{Ending, ExitReason};
use dagmar_common::record::{Folder, NodeRecord, NodeStatus, RunLogEntry, RunStatus};

use super::builder::{Mode, Step, composite, graph as draw, map, stub, task};
use super::random::{self, Rng, records, seeds};
use super::world::{WORKER, World, outcome};
use crate::command::{Command, Import, Payload};
use crate::effect::{Refusal, Reply};
use crate::retry::{Planner, RetryError};
use dagmar_common::record::retry::RetrySelection;

const GIVEN: &[(&str, &str)] = &[("xs", "[1, 2, 3]")];
/// The values that steps write, by the name of the step.
const WRITES: &[(&str, &str, &str)] = &[("t", "y", "1")];

fn named(paths: &[&str]) -> RetrySelection {
    RetrySelection::Named(paths.iter().map(|path| path.to_string()).collect())
}

/// Encodes the steps that the next generation of a run imports.
fn steps(
    world: &World,
    run: RunNo,
    graph: &Graph,
    selection: RetrySelection,
) -> Result<Vec<u8>, RetryError> {
    let run_log = || world.state.node_records(run).expect("the run is not archived");
    let mut planner = Planner::new(graph, selection);
    let folded = folded(run_log());
    folded.iter().for_each(|entry| planner.push(entry));
    let mut plan = planner.finish()?;
    folded.into_iter().for_each(|entry| plan.push(entry).expect("a record can be encoded"));
    Ok(plan.steps())
}

/// The run log in its archived form.
fn folded(run_log: impl Iterator<Item = RunLogEntry>) -> Vec<RunLogEntry> {
    let (mut folder, mut all) = (Folder::default(), Vec::new());
    run_log.for_each(|entry| folder.push(entry, &mut all));
    folder.finish(&mut all);
    all
}

fn retried(world: &World, graph: &Graph, selection: RetrySelection) -> Result<World, RetryError> {
    retried_with(world, graph, GIVEN, selection)
}

/// The next generation of a run, in a world of its own.
pub fn retried_with(
    world: &World,
    graph: &Graph,
    given: &[(&str, &str)],
    selection: RetrySelection,
) -> Result<World, RetryError> {
    let run = RunNo(1);
    let steps = steps(world, run, graph, selection)?;
    let generation = world.state.run(run).expect("the run is not archived").record().generation;
    let mut next = World::new(2);
    next.expect_run(graph);
    let import = Import {
        submit: next.submission("run-1", graph, given),
        generation: generation + 1,
        steps: Payload::Inline(steps),
    };
    let replies = next.apply(vec![Command::Import(Box::new(import))]);
    assert_eq!(replies, [Reply::Submitted { run: RunId::new("run-1"), number: run }]);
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
    let graph = draw(steps);
    let mut world = World::new(2);
    let run = world.submit(&graph, GIVEN);
    world.play(failing, WRITES);
    assert!(world.ended.contains_key(&run));
    let again = retried(&world, &graph, selection).map(|mut next| {
        next.play(&[], WRITES);
        assert!(next.ended.contains_key(&run));
        next.seen.into_keys().collect::<Vec<_>>().join(" ")
    });
    assert_eq!(again.as_deref().map_err(Clone::clone), expected);
}

fn record(world: &World, path: &str) -> NodeRecord {
    records(world, RunNo(1))
        .into_iter()
        .find(|node| *node.path == *path)
        .expect("a step of the run")
}

#[test]
fn a_handled_failure_runs_again_by_name_only() {
    let steps = [task("a").next("b").fails("h"), task("b"), task("h").next("success")];
    check(&steps, &["a"], RetrySelection::Failed, Err(RetryError::NothingToRun));
    check(&steps, &["a"], named(&["a"]), Ok("a b"));
}

#[test]
fn a_handler_that_led_to_fail_runs_again_with_its_cause() {
    let steps = [task("a").next("b").fails("h"), task("b"), task("h").next("fail")];
    check(&steps, &["a"], RetrySelection::Failed, Ok("a b"));
    let graph = draw(&steps);
    let mut world = World::new(2);
    world.submit(&graph, GIVEN);
    world.play(&["a"], &[]);
    let mut next = retried(&world, &graph, RetrySelection::Failed).expect("a retry");
    next.play(&["a"], &[]);
    assert_eq!(next.shape(RunNo(1)), "a✗ b– h✓", "the handler runs again, too");
}

#[test]
fn a_handler_learns_of_a_failure_that_a_retry_has_kept() {
    let graph = draw(&[task("a").fails("h"), task("h").next("fail")]);
    let mut world = World::new(2);
    world.submit(&graph, GIVEN);
    world.fail("a");
    let reported = |world: &World| {
        world.running[&world.fence("h")].before.as_ref().map(|before| before.failures.to_string())
    };
    let first = reported(&world);
    assert!(first.as_ref().is_some_and(|reported| reported.contains("exit 1")), "{first:?}");
    world.succeed("h", &[]);
    let next = retried(&world, &graph, named(&["h"])).expect("a retry");
    assert_eq!(reported(&next), first);
}

#[test]
fn handled_failures_are_not_retried() {
    let chain = [task("a").next("c").fails("h"), task("h").next("c"), task("c")];
    check(&chain, &["a", "c"], RetrySelection::Failed, Ok("c"));
    check(&chain, &["a", "c"], RetrySelection::AllFailed, Ok("a c"));
}

#[test]
fn items_that_succeeded_are_kept() {
    let body = [task("s").next("t"), task("t")];
    let steps = [task("a").next("m"), map("m", "xs", &body).next("z"), task("z")];
    check(&steps, &["m.1.t"], RetrySelection::Failed, Ok("m.1.t z"));
    check(&steps, &["m.1.t", "m.2.s"], RetrySelection::Failed, Ok("m.1.t m.2.s m.2.t z"));
    check(&steps, &["m.1.t", "m.2.s"], named(&["m.1"]), Ok("m.1.t"));
    check(&steps, &["m.1.t"], named(&["m.0"]), Ok("m.0.s m.0.t"));
    check(&steps, &[], named(&["m.0.t"]), Ok("m.0.t z"));
    check(&steps, &[], named(&["a"]), Ok("a m.0.s m.0.t m.1.s m.1.t m.2.s m.2.t z"));
    let reduced = [map("m", "xs", &body).reduced().next("z"), task("z")];
    check(&reduced, &["m.1.t"], RetrySelection::Failed, Ok("m.1.t m.all.reducer z"));
    check(&reduced, &["m.all.reducer"], RetrySelection::Failed, Ok("m.all.reducer z"));
    check(&reduced, &["z"], RetrySelection::Failed, Ok("z"));
    let missing = RetryError::NoSuchStep { path: "m.3".into() };
    check(&steps, &["m.1.t"], named(&["m.3"]), Err(missing));
}

/// Each iteration starts with the values of the one before.
#[test]
fn later_iterations_run_again_after_an_earlier_one() {
    let body = [task("s").next("t"), task("t")];
    let mode = Mode::Loop { most: 12, break_on: "false".into() };
    let steps = [composite("l", mode, &[("", &body)]).next("z"), task("z")];
    let whole = |iteration| format!("l.{iteration}.s l.{iteration}.t");
    check(&steps, &[], named(&["l.10.t"]), Ok(&format!("l.10.t {} z", whole(11))));
    check(&steps, &[], named(&["l.10"]), Ok(&format!("{} {} z", whole(10), whole(11))));
    let last = format!("{} l.9.t z", whole(11));
    check(&steps, &[], named(&["l.9.t"]), Ok(&format!("{} {last}", whole(10))));
}

#[test]
fn closing_steps_run_again_with_what_they_close() {
    let steps = [
        task("make").next("train"),
        task("train"),
        task("clean").when("always()"),
        task("tell").when("failure()"),
    ];
    check(&steps, &["train"], RetrySelection::Failed, Ok("clean train"));
    check(&steps, &["clean"], RetrySelection::Failed, Ok("clean"));
}

#[test]
fn a_step_that_must_not_run_twice_keeps_its_result() {
    let closing = [task("a"), task("pay").once().when("always()")];
    check(&closing, &["a"], RetrySelection::Failed, Ok("a"));
    let chain = [task("a").next("pay"), task("pay").once().next("z"), task("z")];
    check(&chain, &["pay"], RetrySelection::Failed, Ok("pay z"));
    check(&chain, &[], named(&["a"]), Ok("a z"));
    check(&chain, &[], named(&["a", "pay"]), Ok("a pay z"));
    // A step that was cancelled while it ran may have done its work.
    let graph = draw(&[task("a").next("pay"), task("pay").once().next("z"), task("z")]);
    let mut world = World::new(2);
    let run = world.submit(&graph, GIVEN);
    world.succeed("a", &[]);
    world.cancel(run);
    world.end(world.fence("pay"), Ending::Cancelled, &[]);
    let mut next = retried(&world, &graph, named(&["a"])).expect("a retry");
    next.play(&[], &[]);
    assert!(!next.seen.contains_key("pay"), "{:?}", next.seen.keys());
    // The map may have another list, so no result can be kept.
    let mapped = [task("a").next("m"), map("m", "xs", &[task("pay").once()])];
    let twice = RetryError::RunsTwice { path: "m.0.pay".into() };
    check(&mapped, &[], named(&["a"]), Err(twice));
    check(&mapped, &[], named(&["a", "m"]), Ok("a m.0.pay m.1.pay m.2.pay"));
}

#[test]
fn a_map_merges_kept_results_with_new_ones() {
    let steps = [map("m", "xs", &[task("s")]).next("z"), task("z")];
    let graph = draw(&steps);
    let mut world = World::new(2);
    world.submit(&graph, GIVEN);
    let first = [("m.0.s", "y", "10"), ("m.0.s", "~last", "1"), ("m.2.s", "y", "30")];
    world.play(&["m.1.s"], &first);
    let mut next = retried(&world, &graph, RetrySelection::Failed).expect("a retry");
    assert_eq!(next.paths(), ["m.1.s"]);
    next.succeed("m.1.s", &[("y", "20"), ("~last", "2")]);
    assert_eq!(next.sees("z", "y").as_deref(), Some("[10, 20, 30]"));
    assert_eq!(next.sees("z", "last").as_deref(), Some("2"), "exported: the last item wins");
}

#[test]
fn earlier_attempts_are_kept_and_numbering_continues() {
    let graph = draw(&[task("a").next("b"), task("b").attempts(2)]);
    let mut world = World::new(2);
    world.submit(&graph, GIVEN);
    world.play(&["b"], &[("a", "x", "7")]);
    let mut next = retried(&world, &graph, RetrySelection::Failed).expect("a retry");
    let fence = next.fence("b");
    assert!(world.state.leases.last_fence < fence.0, "fences only grow");
    assert_eq!(next.running[&fence].name.attempt, 3);
    assert_eq!(next.sees("b", "x").as_deref(), Some("7"));
    next.end(fence, Ending::Failed(ExitReason::Code(1)), &[]);
    next.play(&["b"], &[]);
    let numbers = |world: &World, path: &str| -> Vec<u32> {
        record(world, path).attempts.iter().map(|attempt| attempt.number).collect()
    };
    assert_eq!((numbers(&next, "a"), numbers(&next, "b")), (vec![1], vec![1, 2, 3, 4]));
    assert_eq!(
        record(&next, "a"),
        NodeRecord { ended: record(&next, "a").ended, ..record(&world, "a") }
    );
    let mut last = retried(&next, &graph, RetrySelection::Failed).expect("another retry");
    last.play(&[], &[]);
    assert_eq!(last.ended[&RunNo(1)], RunStatus::Succeeded);
    assert_eq!(numbers(&last, "b"), [1, 2, 3, 4, 5]);
    let view = last.state.run(RunNo(1)).expect("the run is not archived");
    assert_eq!(view.record().generation, 2);
}

/// Results must survive a retry that is cancelled before it has reached them.
#[test]
fn a_cancelled_retry_keeps_what_it_had_not_reached() {
    let steps = [map("m", "xs", &[map("n", "xs", &[task("s")])]).parallel(1)];
    let graph = draw(&steps);
    let mut world = World::new(2);
    world.submit(&graph, GIVEN);
    world.play(&["m.0.n.0.s"], &[]);
    let mut next = retried(&world, &graph, RetrySelection::Failed).expect("a retry");
    assert_eq!(next.paths(), ["m.0.n.0.s"]);
    next.cancel(RunNo(1));
    let fence = next.fence("m.0.n.0.s");
    next.end(fence, Ending::Cancelled, &[]);
    assert_eq!(next.ended[&RunNo(1)], RunStatus::Cancelled);
    let mut last = retried(&next, &graph, RetrySelection::Failed).expect("another retry");
    assert_eq!(last.paths(), ["m.0.n.0.s"]);
    last.play(&[], &[]);
    assert_eq!(last.ended[&RunNo(1)], RunStatus::Succeeded);
}

#[test]
fn retrying_a_cancelled_run_runs_its_unstarted_steps() {
    let graph = draw(&[map("m", "xs", &[task("s")]).parallel(1).next("z"), task("z")]);
    let mut world = World::new(2);
    world.submit(&graph, GIVEN);
    world.succeed("m.0.s", &[]);
    world.cancel(RunNo(1));
    let fence = world.fence("m.1.s");
    world.end(fence, Ending::Succeeded, &[]);
    assert_eq!(world.ended[&RunNo(1)], RunStatus::Cancelled);
    let mut next = retried(&world, &graph, RetrySelection::Failed).expect("a retry");
    assert_eq!(next.paths(), ["m.2.s"]);
    next.play(&[], &[]);
    assert_eq!(next.ended[&RunNo(1)], RunStatus::Succeeded);
}

/// `idempotent: false`, and its outcome is unknown.
#[test]
fn an_unknown_attempt_runs_again_by_name_only() {
    let graph = draw(&[task("a").once(), stub("b").needs(&["a"])]);
    let mut world = World::new(2);
    world.submit(&graph, GIVEN);
    world.lose("a");
    assert_eq!(world.ended[&RunNo(1)], RunStatus::Failed);
    assert_eq!(
        retried(&world, &graph, RetrySelection::Failed).err(),
        Some(RetryError::NothingToRun)
    );
    let next = retried(&world, &graph, named(&["a"])).expect("a retry");
    assert_eq!(next.paths(), ["a"]);
}

#[test]
fn a_step_that_was_cancelled_while_it_ran_and_must_not_run_twice_runs_again_by_name_only() {
    let graph = draw(&[task("a").once(), task("b"), task("c").needs(&["a", "b"])]);
    let mut world = World::new(2);
    world.submit(&graph, GIVEN);
    world.cancel(RunNo(1));
    for step in ["a", "b"] {
        let fence = world.fence(step);
        world.end(fence, Ending::Cancelled, &[]);
    }
    let mut next = retried(&world, &graph, RetrySelection::Failed).expect("a retry");
    assert_eq!(next.paths(), ["b"]);
    next.play(&[], &[]);
    assert_eq!(next.ended[&RunNo(1)], RunStatus::Failed, "{}", next.shape(RunNo(1)));
    let last = retried(&next, &graph, named(&["a"])).expect("another retry");
    assert_eq!(last.paths(), ["a"]);
}

#[test]
fn a_generation_continues_an_archived_run_and_no_live_one() {
    let graph = draw(&[task("a")]);
    let mut world = World::new(2);
    let run = world.submit(&graph, GIVEN);
    world.play(&["a"], &[]);
    let steps = steps(&world, run, &graph, RetrySelection::Failed).expect("a retry");
    let import = |world: &mut World, generation| {
        let submit = world.submission("run-1", &graph, GIVEN);
        let steps = Payload::Inline(steps.clone());
        world.apply(vec![Command::Import(Box::new(Import { submit, generation, steps }))])
    };
    let id = RunId::new("run-1");
    let taken = Reply::Refused(Refusal::RunIdTaken { run: id.clone() });
    assert_eq!(import(&mut world, 1), std::slice::from_ref(&taken), "it is still there");
    world.apply(vec![Command::Archived { run: id.clone() }]);
    assert_eq!(import(&mut world, 0), [taken], "a new run needs a name of its own");
    assert_eq!(import(&mut world, 1), [Reply::Submitted { run: id, number: RunNo(2) }]);
    assert_eq!(world.paths(), ["a"]);
}

/// Retried until nothing fails, with occasional cancels.
#[test]
fn a_retried_run_ends_as_if_nothing_had_failed() {
    let run = RunNo(1);
    for seed in 0..seeds() {
        let mut rng = Rng(seed << 32);
        let graph = draw(&random::steps(&mut rng, 0));
        let mut world = World::new(3);
        world.submit(&graph, &random::GIVEN);
        loop {
            let mut left = if rng.is(30) { rng.of(12) } else { u64::MAX };
            while !world.ended.contains_key(&run) {
                random::random_event(&mut world, &mut rng, seed);
                left = left.saturating_sub(1);
                if left == 0 && !world.ended.contains_key(&run) {
                    world.cancel(run);
                    left = u64::MAX;
                }
            }
            let is_open = |node: &NodeRecord| match node.status {
                NodeStatus::Cancelled => true,
                NodeStatus::Failed => !node.attempts.is_empty(),
                _ => false,
            };
            if !records(&world, run).iter().any(is_open) {
                break;
            }
            let next = retried_with(&world, &graph, &random::GIVEN, RetrySelection::AllFailed);
            world = next.unwrap_or_else(|why| panic!("seed {seed}: {why:?}"));
        }
        if world.ended[&run] == RunStatus::Cancelled {
            // Everything had ended when the cancel came.
            continue;
        }
        random::expected(&graph, seed, true, |succeeds, wrote, model| {
            random::check(&world, run, seed, succeeds, wrote, &model);
        });
    }
}

/// Identically ended items are reused as a range, with unchanged records. Others run again.
#[test]
fn a_retry_reuses_many_items_at_once() {
    let steps = [map("m", "xs", &[task("s"), stub("t")]).next("z"), task("z")];
    let graph = draw(&steps);
    let list: Vec<String> = (0..100).map(|item| item.to_string()).collect();
    let given = [("xs", &*format!("[{}]", list.join(", ")))];
    let mut world = World::new(100);
    world.submit(&graph, &given);
    world.settle();
    let outcomes = world.running.iter().map(|(fence, start)| {
        let fails = ["m.30.s", "m.31.s", "m.70.s"].contains(&&*start.name.path);
        let ending = if fails { Ending::Failed(ExitReason::Code(1)) } else { Ending::Succeeded };
        outcome(*fence, ending, &[])
    });
    let outcomes: Vec<_> = outcomes.collect();
    assert_eq!(outcomes.len(), 100, "all run at once");
    world.running.clear();
    world.apply(vec![Command::Outcomes { worker: WORKER, outcomes }]);
    world.settle();

    let mut next =
        retried_with(&world, &graph, &given, RetrySelection::Failed).expect("some have failed");
    assert_eq!(next.paths(), ["m.30.s", "m.31.s"], "two at once");
    let run_log = next.state.node_records(RunNo(1)).expect("it goes on");
    let alike = run_log.filter(|entry| matches!(entry, RunLogEntry::Alike(_))).count();
    assert_eq!(alike, 3, "before, between and behind them");
    next.play(&[], &[]);
    assert_eq!(next.ended[&RunNo(1)], RunStatus::Succeeded);
    for (before, now) in records(&world, RunNo(1)).iter().zip(records(&next, RunNo(1))) {
        assert_eq!((&before.path, now.status), (&now.path, NodeStatus::Succeeded));
        let is_reused = before.status == NodeStatus::Succeeded && before.path.starts_with("m.");
        assert!(!is_reused || before.attempts == now.attempts, "{before:?} {now:?}");
    }
}
