//! Worked examples of conditions and closing steps.

use dagmar_common::ids::{Fence, RunNo};
use dagmar_common::lease::{Ending, ExitReason};
use dagmar_common::record::RunStatus;
use dagmar_common::record::{ApprovalDecision, RunState};

use super::builder::{Mode, Step, approval, composite, graph, map, stub, task};
use super::random::records;
use super::world::World;
use crate::ask::approvals;
use crate::command::Command;
use crate::effect::Reply;

const GIVEN: &[(&str, &str)] = &[("xs", "[1, 2, 3]"), ("none", "[]"), ("no", "false")];

fn sign(world: &World, run: RunNo) -> &'static str {
    match world.ended.get(&run) {
        Some(RunStatus::Succeeded) => "run ✓",
        Some(RunStatus::Failed) => "run ✗",
        Some(RunStatus::Cancelled) => "run ⊘",
        other => panic!("the run ended as {other:?}: {}", world.shape(run)),
    }
}

/// Runs the pipeline; `expected` is the end of every node and of the run.
#[track_caller]
fn check(steps: &[Step], failing: &[&str], expected: &str) -> World {
    let mut world = World::new(4);
    let run = world.submit(&graph(steps), GIVEN);
    world.play(failing, &[]);
    assert_eq!(format!("{}, {}", world.shape(run), sign(&world, run)), expected);
    world
}

fn notify() -> Step {
    task("tell").when("failure()")
}

fn clean() -> Step {
    task("clean").when("always()")
}

#[test]
fn a_condition_on_a_step_state_overrides_the_join() {
    let steps = [
        task("a"),
        task("b").needs(&["a"]),
        task("c").needs(&["a"]),
        task("d").needs(&["b", "c"]),
        task("z").when("d is Skipped"),
    ];
    check(&steps, &["b"], "a✓ b✗ c✓ d– z✓, run ✗");
    check(&steps, &[], "a✓ b✓ c✓ d✓ z–, run ✓");
}

#[test]
fn a_condition_that_is_false() {
    let chain = |when| [task("a").next("b"), task("b").next("c").when(when), task("c")];
    check(&chain("off"), &[], "a✓ b– c✓, run ✓");
    check(&chain("no"), &[], "a✓ b– c✓, run ✓");
    let needs = |when| [task("a"), task("b").needs(&["a"]).when(when), task("c").needs(&["b"])];
    check(&needs("off"), &[], "a✓ b– c–, run ✓");
    check(&needs("no"), &[], "a✓ b– c–, run ✓");
    let world = check(&[task("b").when("nope")], &[], "b✗, run ✗");
    let reason = &records(&world, RunNo(1))[0].reason;
    assert_eq!(&**reason, "its condition has no value: there is no such parameter");
}

#[test]
fn heads_and_members_that_decide() {
    let joins = |when| [task("a").next("c").fails("h"), task("c"), task("h").next("c").when(when)];
    let mut world = World::new(4);
    let run = world.submit(&graph(&joins("a is Succeeded")), GIVEN);
    world.succeed("a", &[]);
    assert_eq!(world.paths(), ["h"], "c starts after h has ended");
    world.succeed("h", &[("x", "1")]);
    assert_eq!(world.sees("c", "x").as_deref(), Some("1"));
    world.play(&[], &[]);
    assert_eq!(world.shape(run), "a✓ c✓ h✓");
    let switched = [task("a"), task("b").needs(&["a"]).next("x").when("off"), task("x")];
    check(&switched, &[], "a✓ b– x✓, run ✓");
    let declined = [task("a"), task("b").next("x").when("a is Failed"), task("x")];
    check(&declined, &[], "a✓ b– x–, run ✓");
}

#[test]
fn only_listed_exit_codes_are_retried() {
    let mut graph = graph(&[task("a").attempts(3)]);
    graph.tasks[0].retry_on = vec![75];
    let mut world = World::new(1);
    let run = world.submit(&graph, GIVEN);
    world.end(world.fence("a"), Ending::Failed(ExitReason::Code(75)), &[]);
    assert_eq!(world.paths(), ["a"]);
    world.end(world.fence("a"), Ending::Failed(ExitReason::Code(1)), &[]);
    assert_eq!(sign(&world, run), "run ✗");
}

#[test]
fn a_failure_triggers_failure_steps() {
    check(&[task("a").next("b"), task("b"), notify()], &["a"], "a✗ b– tell✓, run ✗");
    check(&[task("a").next("b"), task("b"), notify()], &[], "a✓ b✓ tell–, run ✓");
    let needs = [task("a"), task("b").needs(&["a"]), notify().needs(&["b"])];
    check(&needs, &["a"], "a✗ b– tell✓, run ✗");
    check(&needs, &[], "a✓ b✓ tell–, run ✓");
    let handled = [task("a").fails("h"), task("h").next("fail"), notify()];
    check(&handled, &["a"], "a✗ h✓ tell✓, run ✗");
    let handled = [task("a").fails("h"), task("h").next("success"), notify()];
    check(&handled, &["a"], "a✗ h✓ tell–, run ✓");
}

#[test]
fn a_failure_is_seen_after_a_cleanup_and_after_a_handler_that_led_to_fail() {
    check(&[task("a"), clean(), notify().needs(&["clean"])], &["a"], "a✗ clean✓ tell✓, run ✗");
    check(&[task("a"), clean(), notify().needs(&["clean"])], &[], "a✓ clean✓ tell–, run ✓");
    let led =
        [task("a").fails("b"), task("b").next("c"), task("c").next("fail"), notify().needs(&["c"])];
    check(&led, &["a"], "a✗ b✓ c✓ tell✓, run ✗");
}

#[test]
fn the_time_limit_of_the_run_passes() {
    let mut graph = graph(&[task("a"), clean(), notify()]);
    graph.time_limit = Some(dagmar_common::time::Span::from_secs(60));
    let mut world = World::new(4);
    let run = world.submit(&graph, GIVEN);
    world.time += 61_000_000;
    world.apply(vec![Command::Continue]);
    world.settle();
    let running = world.fence("a");
    assert_eq!(world.cancels, [running]);
    world.end(running, Ending::Cancelled, &[]);
    world.play(&[], &[]);
    assert_eq!(format!("{}, {}", world.shape(run), sign(&world, run)), "a⊘ clean✓ tell✓, run ✗");
}

#[test]
fn a_cleanup_after_a_cancel_has_a_time_limit() {
    let steps = [task("a"), clean().cpus(8_000), notify()];
    let mut world = World::new(4);
    let run = world.submit(&graph(&steps), GIVEN);
    world.cancel(run);
    world.end(world.fence("a"), Ending::Cancelled, &[]);
    assert!(world.ended.is_empty(), "it waits for a worker");
    world.time += 301_000_000;
    world.apply(vec![Command::Continue]);
    world.settle();
    let end = format!("{}, {}", world.shape(run), sign(&world, run));
    assert_eq!(end, "a⊘ clean⊘ tell⊘, run ⊘");
    assert_eq!(world.state.next_deadline(), None);
}

#[test]
fn a_second_cancel_ends_the_cleanup() {
    let mut world = World::new(4);
    let run = world.submit(&graph(&[task("a"), clean().attempts(3)]), GIVEN);
    world.cancel(run);
    world.end(world.fence("a"), Ending::Cancelled, &[]);
    let running = world.fence("clean");
    assert!(!world.cancels.contains(&running));
    world.cancel(run);
    assert!(world.cancels.contains(&running));
    world.end(running, Ending::Cancelled, &[]);
    assert_eq!(sign(&world, run), "run ⊘");
}

#[test]
fn only_started_items_are_cleaned_up() {
    let body = [task("work"), clean()];
    let list = format!("[{}0]", "0, ".repeat(999));
    let mut world = World::new(4);
    let steps = [map("m", "many", &body).parallel(4)];
    let run = world.submit(&graph(&steps), &[("many", &list)]);
    assert_eq!(world.running.len(), 4);
    world.cancel(run);
    let running: Vec<Fence> = world.running.keys().copied().collect();
    running.into_iter().for_each(|fence| world.end(fence, Ending::Cancelled, &[]));
    assert_eq!(world.paths(), ["m.0.clean", "m.1.clean", "m.2.clean", "m.3.clean"]);
    world.play(&[], &[]);
    assert_eq!(sign(&world, run), "run ⊘");
}

#[test]
fn which_failures_trigger_which_closing_steps() {
    let steps = [map("m", "xs", &[task("x")]), notify()];
    check(&steps, &["m.2.x"], "m✗ m.0.x✓ m.1.x✓ m.2.x✗ tell✓, run ✗");
    check(&[task("a"), clean(), notify()], &["clean"], "a✓ clean✗ tell–, run ✗");
    let after = [task("a"), clean(), notify().needs(&["clean"])];
    check(&after, &["clean"], "a✓ clean✗ tell✓, run ✗");
    check(&after, &[], "a✓ clean✓ tell–, run ✓");
}

#[test]
fn a_closing_step_and_a_handler_learn_what_failed() {
    let steps = [map("m", "xs", &[task("x")]).fails("h"), task("h").next("fail"), notify()];
    let mut world = World::new(4);
    world.submit(&graph(&steps), GIVEN);
    world.succeed("m.0.x", &[]);
    world.fail("m.1.x");
    world.succeed("m.2.x", &[]);
    let expected = concat!(
        r#"[{"step": "m.1.x", "item": 2, "attempt": 1, "reason": "exit 1", "last_lines": ""}]"#,
        "\n"
    );
    for name in ["h", "tell"] {
        let before = world.running[&world.fence(name)].before.clone().expect("it is told");
        assert_eq!((&*before.state, &*before.failures), ("failed", expected), "{name}");
        world.succeed(name, &[]);
    }
}

#[test]
fn steps_inside_of_a_closing_step_learn_what_failed_in_the_order_of_the_file() {
    let branches: [(&str, &[Step]); 2] = [("y", &[task("a")]), ("x", &[task("a")])];
    let channels = [map("each", "xs", &[task("send")])];
    let inside = composite("tell", Mode::Nested { with: Vec::new() }, &[("", &channels)]);
    let steps = [
        composite("p", Mode::Parallel, &branches).fails("h"),
        map("h", "xs", &[task("send")]).next("fail"),
        map("m", "xs", &[task("a")]),
        inside.when("failure()"),
    ];
    let mut world = World::new(16);
    world.submit(&graph(&steps), GIVEN);
    for path in ["m.2.a", "p.x.a", "m.0.a", "p.y.a"] {
        world.fail(path);
    }
    world.succeed("m.1.a", &[]);
    let reported = |world: &World, path: &str| {
        let before = world.running[&world.fence(path)].before.clone().expect("it is told");
        assert_eq!(&*before.state, "failed", "{path}");
        let steps = before.failures.lines().map(|line| line.split('"').nth(3).unwrap().to_owned());
        steps.collect::<Vec<_>>()
    };
    for item in 0..3 {
        let path = format!("h.{item}.send");
        assert_eq!(reported(&world, &path), ["p.y.a", "p.x.a"]);
        world.succeed(&path, &[]);
    }
    assert_eq!(reported(&world, "tell.dag.each.1.send"), ["p.y.a", "p.x.a", "m.0.a", "m.2.a"]);
}

#[test]
fn sections_close_by_themselves() {
    let body = [task("a"), clean()];
    let branches: [(&str, &[Step]); 1] = [("x", &body)];
    let step = composite("p", Mode::Parallel, &branches).fails("h");
    let steps = [step, task("h").next("success"), notify()];
    check(&steps, &["p.x.a"], "h✓ p✗ p.x.a✗ p.x.clean✓ tell–, run ✓");
    check(&[clean(), notify()], &[], "clean✓ tell–, run ✓");
    check(&[map("m", "none", &body)], &[], "m✓, run ✓");
}

#[test]
fn a_closing_step_sees_all_that_its_section_wrote() {
    let mut world = World::new(4);
    world.submit(&graph(&[clean(), task("a"), stub("b"), task("c")]), GIVEN);
    world.succeed("a", &[("x", "1")]);
    world.succeed("c", &[("y", "2")]);
    assert_eq!(world.sees("clean", "x").as_deref(), Some("1"));
    assert_eq!(world.sees("clean", "y").as_deref(), Some("2"));
}

#[test]
fn open_conditions_are_asked_again_under_a_new_leader() {
    let mut world = World::new(4);
    let graph = graph(&[task("a").when("yes")]);
    world.expect_run(&graph);
    let submit = world.submission("run-1", &graph, &[("yes", "true")]);
    world.apply(vec![Command::Submit(submit)]);
    while world.questions.is_empty() {
        world.apply(vec![Command::Continue]);
    }
    // The first leader is gone before it has answered.
    let lost = std::mem::take(&mut world.questions);
    world.apply(vec![Command::leader_up()]);
    assert_eq!(world.questions, lost);
}

#[test]
fn an_approval_waits_for_a_user_and_ends_with_its_run() {
    let graph = graph(&[task("a").next("b"), approval("b").when("yes").next("c"), task("c")]);
    let decision = |is_approved, comment: &str| {
        let (by, comment, at) = ("anna".to_owned(), comment.to_owned(), Default::default());
        ApprovalDecision { is_approved, by, comment, at }
    };
    let answer = |text: &str, is_approved: Option<bool>| {
        let mut world = World::new(4);
        let run = world.submit(&graph, &[("yes", "true")]);
        world.succeed("a", &[]);
        let open = approvals(&world.state, run);
        assert_eq!(open.iter().map(|one| &*one.path).collect::<Vec<_>>(), ["b"]);
        let reported = |world: &World| world.state.run(run).unwrap().record().reason;
        assert_eq!(reported(&world), "waits for approval: b");
        assert_eq!(world.state.run(run).unwrap().record().state(), RunState::AwaitingApproval);
        match is_approved {
            Some(is_approved) => {
                let late = open[0].decided(decision(!is_approved, "late"));
                let replies = world.apply(vec![open[0].decided(decision(is_approved, text)), late]);
                assert_eq!(replies, [Reply::Done, Reply::Dropped], "the first answer counts");
            }
            None => world.cancel(run),
        }
        world.settle();
        assert_eq!(approvals(&world.state, run), []);
        assert!(!reported(&world).contains("approval"));
        world.play(&[], &[]);
        let node = records(&world, run).into_iter().find(|node| &*node.path == "b").unwrap();
        assert_eq!(node.approval.map(|it| *it), is_approved.map(|it| decision(it, text)));
        let reason = node.reason;
        (format!("{}, {}", world.shape(run), sign(&world, run)), reason.to_string())
    };
    let reported = |shape: &str, reason: &str| (shape.to_owned(), reason.to_owned());
    assert_eq!(
        answer("", Some(true)),
        reported("a✓ b✓ c✓, run ✓", &decision(true, "").to_string())
    );
    assert_eq!(
        answer("too late", Some(false)),
        reported("a✓ b✗ c–, run ✗", &decision(false, "too late").to_string())
    );
    assert_eq!(answer("", None), reported("a✓ b⊘ c–, run ⊘", "the run was stopped"));
}
