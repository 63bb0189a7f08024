//! Worked examples of conditions and finalizers.

use dagmar_run_log::{ApprovalDecision, RunState};
use dagmar_scheduler::query::pending_approvals;
use dagmar_state_types::reply::Reply;
use dagmar_types::ids::{Fence, RunNo};
use dagmar_types::lease::{ExitReason, TrialStatus};

use super::builder::{Mode, Step, approval, composite, graph, map, stub, task};
use super::harness::Harness;
use super::random::records;
use crate::command::Command;
use crate::tests::harness::artifact;

const PARAMETERS: &[(&str, &str)] = &[("xs", "[1, 2, 3]"), ("none", "[]"), ("no", "false")];

#[track_caller]
fn check(steps: &[Step], failing: &[&str], expected: &str) -> Harness {
    Harness::new(4).check(&graph(steps), PARAMETERS, failing, expected)
}

fn notify() -> Step {
    task("tell").when("failure()")
}

fn cleanup() -> Step {
    task("clean").when("always()")
}

#[test]
fn a_condition_on_a_step_state_overrides_the_join() {
    let steps = [
        task("a"),
        task("b").needs(&["a"]),
        task("c").needs(&["a"]),
        task("d").needs(&["b", "c"]),
        task("z").when("d is UpstreamFailed"),
    ];
    check(&steps, &["b"], "a✓ b✗ c✓ d– z✓, run ✗");
    check(&steps, &[], "a✓ b✓ c✓ d✓ z–, run ✓");
}

#[test]
fn an_upstream_failure_passes_along_every_kind_of_edge() {
    let steps = [
        task("a").next("b"),
        task("b").on_failure("c"),
        task("c"),
        task("d").needs(&["c"]).when("off"),
        task("e").when("d is Skipped"),
        task("z").when("e is UpstreamFailed"),
    ];
    let harness = check(&steps, &["a"], "a✗ b– c– d– e– z✓, run ✗");
    assert_eq!(
        &*records(&harness, RunNo(1))[3].reason,
        "upstream failed: a"
    );
    check(&steps, &[], "a✓ b✓ c– d– e✓ z–, run ✓");
}

#[test]
fn a_false_condition_does_not_hide_an_upstream_failure() {
    let steps = [
        task("a"),
        task("b").when("a is Succeeded"),
        task("c").when("b is Skipped"),
    ];
    check(&steps, &["a"], "a✗ b– c–, run ✗");
}

#[test]
fn an_upstream_failure_ends_where_a_handler_rejoins_the_chain() {
    let steps = [
        task("a").next("b").on_failure("h"),
        task("h").next("b"),
        task("b").when("no"),
        task("c").when("b is Skipped"),
    ];
    check(&steps, &["a"], "a✗ b– c✓ h✓, run ✓");
}

#[test]
fn a_blocked_step_ends_its_chain_unless_that_leads_to_fail() {
    for (end, expected) in [
        ("success", "a✗ b– h– i–, run ✓"),
        ("fail", "a✗ b– h– i✓, run ✗"),
    ] {
        let steps = [
            task("a").next("b").on_failure("h"),
            task("b"),
            task("h").when("b is Skipped").next("i"),
            task("i").next(end),
        ];
        check(&steps, &["a"], expected);
    }
}

#[test]
fn a_false_condition_skips_its_step() {
    let chain = |when| {
        [
            task("a").next("b"),
            task("b").next("c").when(when),
            task("c"),
        ]
    };

    check(&chain("off"), &[], "a✓ b– c✓, run ✓");
    check(&chain("no"), &[], "a✓ b– c✓, run ✓");
    let needs = |when| {
        [
            task("a"),
            task("b").needs(&["a"]).when(when),
            task("c").needs(&["b"]),
        ]
    };

    check(&needs("off"), &[], "a✓ b– c–, run ✓");
    check(&needs("no"), &[], "a✓ b– c–, run ✓");
    let harness = check(&[task("b").when("nope")], &[], "b✗, run ✗");
    let reason = &records(&harness, RunNo(1))[0].reason;
    assert_eq!(
        &**reason,
        "cannot evaluate condition: there is no such parameter"
    );
}

#[test]
fn a_skipped_step_continues_its_chain_only_if_it_was_reached() {
    let joins = |when| {
        [
            task("a").next("c").on_failure("h"),
            task("c"),
            task("h").next("c").when(when),
        ]
    };

    let mut harness = Harness::new(4);
    let run = harness.submit(&graph(&joins("a is Succeeded")), PARAMETERS);
    harness.succeed("a", &[]);
    assert_eq!(harness.running_paths(), ["h"], "c starts after h has ended");

    harness.succeed("h", &[("x", "1")]);
    assert_eq!(harness.input("c", "x").as_deref(), Some("1"));
    harness.run_to_end(&[], &[]);
    assert_eq!(harness.status_line(run), "a✓ c✓ h✓");

    let disabled = [
        task("a"),
        task("b").needs(&["a"]).next("x").when("off"),
        task("x"),
    ];
    check(&disabled, &[], "a✓ b– x✓, run ✓");
    let declined = [
        task("a"),
        task("b").next("x").when("a is Failed"),
        task("x"),
    ];
    check(&declined, &[], "a✓ b– x–, run ✓");
}

#[test]
fn fail_fast_spares_a_handler_chain_after_a_bypassed_step() {
    for when in ["off", "no"] {
        let body = [
            task("a").on_failure("h"),
            task("h").next("i"),
            task("i").when(when).next("j"),
            task("j"),
        ];
        let branches: [(&str, &[Step]); 2] = [("x", &body), ("y", &[task("b")])];
        let step = composite("p", Mode::Parallel, &branches).with_fail_fast();
        let mut harness = Harness::new(4);
        harness.submit(&graph(&[step]), PARAMETERS);

        harness.fail("p.x.a");
        harness.fail("p.y.b");
        harness.succeed("p.x.h", &[]);
        assert_eq!(harness.running_paths(), ["p.x.j"], "{when}");
    }
}

#[test]
fn only_listed_exit_codes_are_retried() {
    let mut graph = graph(&[task("a").attempts(3)]);
    graph.tasks[0].retry_on = vec![75];
    let mut harness = Harness::new(1);
    let run = harness.submit(&graph, PARAMETERS);
    harness.finish(
        harness.fence("a"),
        TrialStatus::Failed(ExitReason::Code(75)),
        &[],
    );
    assert_eq!(harness.running_paths(), ["a"]);

    harness.finish(
        harness.fence("a"),
        TrialStatus::Failed(ExitReason::Code(1)),
        &[],
    );
    assert_eq!(harness.run_result(run), "run ✗");
}

#[test]
fn a_handler_gets_the_files_of_an_attempt_that_is_not_retried() {
    let mut graph = graph(&[task("a").attempts(3).on_failure("h"), task("h")]);
    graph.tasks[0].retry_on = vec![75];
    let mut harness = Harness::new(1);
    harness.submit(&graph, PARAMETERS);
    let file = |content| artifact("report", content);
    let exit = |code| TrialStatus::Failed(ExitReason::Code(code));

    harness.put("a", exit(75), file("1"));
    assert_eq!(harness.artifacts("a"), []);

    harness.put("a", exit(1), file("2"));
    assert_eq!(harness.artifacts("h"), [file("2")]);
}

#[test]
fn a_failure_triggers_failure_steps() {
    check(
        &[task("a").next("b"), task("b"), notify()],
        &["a"],
        "a✗ b– tell✓, run ✗",
    );
    check(
        &[task("a").next("b"), task("b"), notify()],
        &[],
        "a✓ b✓ tell–, run ✓",
    );
    let needs = [task("a"), task("b").needs(&["a"]), notify().needs(&["b"])];
    check(&needs, &["a"], "a✗ b– tell✓, run ✗");
    check(&needs, &[], "a✓ b✓ tell–, run ✓");
    let handled = [task("a").on_failure("h"), task("h").next("fail"), notify()];
    check(&handled, &["a"], "a✗ h✓ tell✓, run ✗");
    let handled = [
        task("a").on_failure("h"),
        task("h").next("success"),
        notify(),
    ];
    check(&handled, &["a"], "a✗ h✓ tell–, run ✓");
}

#[test]
fn a_failure_is_seen_after_a_cleanup_and_after_a_handler_that_led_to_fail() {
    check(
        &[task("a"), cleanup(), notify().needs(&["clean"])],
        &["a"],
        "a✗ clean✓ tell✓, run ✗",
    );
    check(
        &[task("a"), cleanup(), notify().needs(&["clean"])],
        &[],
        "a✓ clean✓ tell–, run ✓",
    );
    let handled = [
        task("a").on_failure("b"),
        task("b").next("c"),
        task("c").next("fail"),
        notify().needs(&["c"]),
    ];
    check(&handled, &["a"], "a✗ b✓ c✓ tell✓, run ✗");
}

#[test]
fn finalizers_run_after_the_run_times_out() {
    let mut graph = graph(&[task("a"), cleanup(), notify()]);
    graph.time_limit = Some(dagmar_types::time::Span::from_secs(60));
    let mut harness = Harness::new(4);
    let run = harness.submit(&graph, PARAMETERS);
    harness.time += 61_000_000;
    harness.apply(vec![Command::Continue]);
    harness.settle();
    let running = harness.fence("a");
    assert_eq!(harness.cancels, [running]);

    harness.finish(running, TrialStatus::Cancelled, &[]);
    harness.run_to_end(&[], &[]);
    assert_eq!(
        format!("{}, {}", harness.status_line(run), harness.run_result(run)),
        "a⊘ clean✓ tell✓, run ✗"
    );
}

#[test]
fn a_cleanup_after_a_cancel_has_a_time_limit() {
    let steps = [task("a"), cleanup().cpus(8_000), notify()];
    let mut harness = Harness::new(4);
    let run = harness.submit(&graph(&steps), PARAMETERS);
    harness.cancel(run);
    harness.finish(harness.fence("a"), TrialStatus::Cancelled, &[]);
    assert!(harness.ended.is_empty(), "it waits for a worker");
    harness.time += 301_000_000;
    harness.apply(vec![Command::Continue]);
    harness.settle();
    let end = format!("{}, {}", harness.status_line(run), harness.run_result(run));
    assert_eq!(end, "a⊘ clean⊘ tell⊘, run ⊘");
    assert_eq!(harness.state.next_deadline(), None);
}

#[test]
fn the_lease_of_a_cleanup_is_not_cancelled_with_its_run() {
    let is_cancelled = |harness: &Harness, path: &str| {
        let lease = harness.state.lease(harness.fence(path));
        lease.expect("it is leased").is_cancelled
    };
    let mut harness = Harness::new(4);
    let run = harness.submit(&graph(&[task("a"), cleanup()]), PARAMETERS);
    harness.cancel(run);
    assert!(is_cancelled(&harness, "a"));

    harness.finish(harness.fence("a"), TrialStatus::Cancelled, &[]);
    assert!(!is_cancelled(&harness, "clean"));

    harness.cancel(run);
    assert!(is_cancelled(&harness, "clean"));
}

#[test]
fn a_second_cancel_ends_the_cleanup() {
    let mut harness = Harness::new(4);
    let run = harness.submit(&graph(&[task("a"), cleanup().attempts(3)]), PARAMETERS);
    harness.cancel(run);
    harness.finish(harness.fence("a"), TrialStatus::Cancelled, &[]);
    let running = harness.fence("clean");
    assert!(!harness.cancels.contains(&running));
    harness.cancel(run);
    assert!(harness.cancels.contains(&running));
    harness.finish(running, TrialStatus::Cancelled, &[]);
    assert_eq!(harness.run_result(run), "run ⊘");
}

#[test]
fn only_started_items_are_cleaned_up() {
    let body = [task("work"), cleanup()];
    let list = format!("[{}0]", "0, ".repeat(999));
    let mut harness = Harness::new(4);
    let steps = [map("m", "many", &body).max_parallel(4)];
    let run = harness.submit(&graph(&steps), &[("many", &list)]);
    assert_eq!(harness.running.len(), 4);

    harness.cancel(run);
    let running: Vec<Fence> = harness.running.keys().copied().collect();
    for fence in running {
        harness.finish(fence, TrialStatus::Cancelled, &[]);
    }

    assert_eq!(
        harness.running_paths(),
        ["m.0.clean", "m.1.clean", "m.2.clean", "m.3.clean"]
    );

    harness.run_to_end(&[], &[]);
    assert_eq!(harness.run_result(run), "run ⊘");
}

#[test]
fn a_failed_finalizer_triggers_only_finalizers_that_need_it() {
    let steps = [map("m", "xs", &[task("x")]), notify()];
    check(&steps, &["m.2.x"], "m✗ m.0.x✓ m.1.x✓ m.2.x✗ tell✓, run ✗");
    check(
        &[task("a"), cleanup(), notify()],
        &["clean"],
        "a✓ clean✗ tell–, run ✗",
    );
    let after = [task("a"), cleanup(), notify().needs(&["clean"])];
    check(&after, &["clean"], "a✓ clean✗ tell✓, run ✗");
    check(&after, &[], "a✓ clean✓ tell–, run ✓");
}

#[test]
fn finalizers_and_handlers_receive_the_failures() {
    let steps = [
        map("m", "xs", &[task("x")]).on_failure("h"),
        task("h").next("fail"),
        notify(),
    ];
    let mut harness = Harness::new(4);
    harness.submit(&graph(&steps), PARAMETERS);
    harness.succeed("m.0.x", &[]);
    harness.fail("m.1.x");
    harness.succeed("m.2.x", &[]);
    let expected = concat!(
        r#"[{"step": "m[1].x", "item": 2, "attempt": 1, "reason": "exit 1", "last_lines": ""}]"#,
        "\n"
    );
    for name in ["h", "tell"] {
        let preceding = harness.running[&harness.fence(name)]
            .preceding_steps
            .clone()
            .expect("preceding steps");
        assert_eq!(
            (&*preceding.state, &*preceding.failures),
            ("failed", expected),
            "{name}"
        );
        harness.succeed(name, &[]);
    }
}

#[test]
fn nested_finalizer_steps_receive_failures_in_declaration_order() {
    let branches: [(&str, &[Step]); 2] = [("y", &[task("a")]), ("x", &[task("a")])];
    let channels = [map("each", "xs", &[task("send")])];
    let nested = composite(
        "tell",
        Mode::Nested { with: Vec::new() },
        &[("", &channels)],
    );
    let steps = [
        composite("p", Mode::Parallel, &branches).on_failure("h"),
        map("h", "xs", &[task("send")]).next("fail"),
        map("m", "xs", &[task("a")]),
        nested.when("failure()"),
    ];
    let mut harness = Harness::new(16);
    harness.submit(&graph(&steps), PARAMETERS);
    for path in ["m.2.a", "p.x.a", "m.0.a", "p.y.a"] {
        harness.fail(path);
    }

    harness.succeed("m.1.a", &[]);
    let reported = |harness: &Harness, path: &str| {
        let preceding = harness.running[&harness.fence(path)]
            .preceding_steps
            .clone()
            .expect("preceding steps");
        assert_eq!(&*preceding.state, "failed", "{path}");
        let steps = preceding
            .failures
            .lines()
            .map(|line| line.split('"').nth(3).unwrap().to_owned());
        steps.collect::<Vec<_>>()
    };

    for item in 0..3 {
        let path = format!("h.{item}.send");
        assert_eq!(reported(&harness, &path), ["p.y.a", "p.x.a"]);
        harness.succeed(&path, &[]);
    }

    assert_eq!(
        reported(&harness, "tell.dag.each.1.send"),
        ["p.y.a", "p.x.a", "m[0].a", "m[2].a"]
    );
}

#[test]
fn each_section_runs_its_own_finalizers() {
    let body = [task("a"), cleanup()];
    let branches: [(&str, &[Step]); 1] = [("x", &body)];
    let step = composite("p", Mode::Parallel, &branches).on_failure("h");
    let steps = [step, task("h").next("success"), notify()];
    check(&steps, &["p.x.a"], "h✓ p✗ p.x.a✗ p.x.clean✓ tell–, run ✓");
    check(&[cleanup(), notify()], &[], "clean✓ tell–, run ✓");
    check(&[map("m", "none", &body)], &[], "m✓, run ✓");
}

#[test]
fn a_finalizer_sees_all_outputs_of_its_section() {
    let mut harness = Harness::new(4);
    harness.submit(
        &graph(&[cleanup(), task("a"), stub("b"), task("c")]),
        PARAMETERS,
    );
    harness.succeed("a", &[("x", "1")]);
    harness.succeed("c", &[("y", "2")]);
    assert_eq!(harness.input("clean", "x").as_deref(), Some("1"));
    assert_eq!(harness.input("clean", "y").as_deref(), Some("2"));
}

#[test]
fn a_new_leader_receives_pending_decision_requests() {
    let mut harness = Harness::new(4);
    let graph = graph(&[task("a").when("yes")]);
    harness.expect_run(&graph);
    let submit = harness.submission("run-1", &graph, &[("yes", "true")]);
    harness.apply(vec![Command::Submit(submit)]);
    while harness.decision_requests.is_empty() {
        harness.apply(vec![Command::Continue]);
    }
    // The first leader is gone before it has answered.
    let lost = std::mem::take(&mut harness.decision_requests);
    harness.apply(vec![Command::leader_up()]);
    assert_eq!(harness.decision_requests, lost);
}

#[test]
fn an_approval_waits_for_a_user_and_ends_with_its_run() {
    let graph = graph(&[
        task("a").next("b"),
        approval("b").when("yes").next("c"),
        task("c"),
    ]);
    let decision = |is_approved, comment: &str| {
        let by = "anna".to_owned();
        let comment = comment.to_owned();
        let at = Default::default();
        ApprovalDecision {
            is_approved,
            user: by,
            comment,
            decided_at: at,
        }
    };

    let decide = |text: &str, is_approved: Option<bool>| {
        let mut harness = Harness::new(4);
        let run = harness.submit(&graph, &[("yes", "true")]);
        harness.succeed("a", &[]);
        let open = pending_approvals(&harness.state, run);
        assert_eq!(
            open.iter()
                .map(|approval| &*approval.path)
                .collect::<Vec<_>>(),
            ["b"]
        );

        let reported = |harness: &Harness| harness.state.run(run).unwrap().record().reason;
        assert_eq!(reported(&harness), "waiting for approval: b");
        assert_eq!(
            harness.state.run(run).unwrap().record().state(),
            RunState::AwaitingApproval
        );

        match is_approved {
            Some(is_approved) => {
                let late = Command::decide_approval(&open[0], decision(!is_approved, "late"));
                let replies = harness.apply(vec![
                    Command::decide_approval(&open[0], decision(is_approved, text)),
                    late,
                ]);
                let refused =
                    Reply::Refused(dagmar_state_types::reply::Refusal::NotAwaitingApproval);
                assert_eq!(replies, [Reply::Done, refused], "the first decision wins");
            }
            None => harness.cancel(run),
        }

        harness.settle();
        assert_eq!(pending_approvals(&harness.state, run), []);
        assert!(!reported(&harness).contains("approval"));

        harness.run_to_end(&[], &[]);
        let node = records(&harness, run)
            .into_iter()
            .find(|node| &*node.path == "b")
            .unwrap();
        assert_eq!(
            node.approval.map(|value| *value),
            is_approved.map(|value| decision(value, text))
        );

        let reason = node.reason;
        (
            format!("{}, {}", harness.status_line(run), harness.run_result(run)),
            reason.to_string(),
        )
    };

    let reported = |shape: &str, reason: &str| (shape.to_owned(), reason.to_owned());
    assert_eq!(
        decide("", Some(true)),
        reported("a✓ b✓ c✓, run ✓", &decision(true, "").to_string())
    );
    assert_eq!(
        decide("too late", Some(false)),
        reported("a✓ b✗ c–, run ✗", &decision(false, "too late").to_string())
    );
    assert_eq!(
        decide("", None),
        reported("a✓ b⊘ c–, run ⊘", "the run was stopped")
    );
}
