//! The calls of a dynamic function. Each test plays the process of the function `f`, whose calls
//! run in the section `s`.

mod cleanup;
mod known_calls;
mod next_attempt;
mod random;
mod rights;

use dagmar_run_log::RunLogEntry;
use dagmar_run_log::retry::RetrySelection;
use dagmar_state_types::reply::Reply;
use dagmar_types::graph::{CompositeMode, Graph};
use dagmar_types::ids::{Digest, Fence, RunNo, WorkerId, WorkerNo};
use dagmar_types::lease::{
    AddedWork, Call, CallKey, CallOutcome, NamedValue, StepProgress, StepRequest, StepRequests,
    TrialStatus,
};
use dagmar_types::value::Value;

use super::builder::{Mode, Step, composite, graph, task};
use super::harness::{Harness, WORKER, hello};
use super::reacquire::{lose_worker, reconnect};
use super::retry::retried_with;
use crate::command::Command;
use crate::tests::harness::{artifact, outcome};

const RUN: RunNo = RunNo(1);

/// A graph with the task `f` as a dynamic function, and a step after it.
pub fn function_graph(function: Step) -> Graph {
    let mode = Mode::Dynamic {
        parameter: "document".to_owned(),
    };
    let section = composite("s", mode, &[]).next("after").with_fail_fast();
    let mut graph = graph(&[
        function.returns("document").next("s"),
        section,
        task("after"),
    ]);
    if let CompositeMode::Dynamic { has_calls, .. } = &mut graph.composites[0].mode {
        *has_calls = true;
    }
    graph
}

fn harness_with_definitions() -> Harness {
    let mut harness = Harness::new(16);
    for (name, definition) in [
        ("one", graph(&[task("t")])),
        ("two", graph(&[task("a").next("b"), task("b")])),
        ("once", graph(&[task("pay").non_idempotent()])),
        ("nested", function_graph(task("f"))),
    ] {
        harness.sections.insert(name.to_owned(), definition);
    }
    harness
}

fn start(function: Step) -> Harness {
    let mut harness = harness_with_definitions();
    harness.submit(&function_graph(function), &[]);
    harness
}

fn key(number: u8) -> CallKey {
    CallKey(Digest([number; 32]))
}

fn define(name: &str) -> StepRequest {
    StepRequest::Define {
        definition: Digest::of(name.as_bytes()),
        document: Value::text(name),
    }
}

/// The number is both the key and the argument `x`.
fn call_of(definition: &str, number: u8) -> Call {
    Call {
        key: key(number),
        definition: Digest::of(definition.as_bytes()),
        arguments: vec![NamedValue {
            name: "x".into(),
            value: Value::from_raw_json(number.to_string()),
        }],
        producers: Vec::new(),
        has_explicit_key: true,
        repeats: None,
        ends_seen: 0,
        is_unwinding: false,
    }
}

pub fn calls_of(definition: &str, numbers: &[u8]) -> Vec<StepRequest> {
    let calls = numbers
        .iter()
        .map(|number| StepRequest::Call(call_of(definition, *number)));
    [define(definition)].into_iter().chain(calls).collect()
}

pub fn command(worker: WorkerId, fence: Fence, first: u64, requests: Vec<StepRequest>) -> Command {
    Command::StepRequests {
        worker,
        requests: StepRequests {
            fence,
            first,
            requests,
        },
    }
}

fn progress(harness: &Harness, fence: Fence) -> StepProgress {
    harness
        .state
        .step_progress(WorkerNo(0), fence, 0, usize::MAX)
        .unwrap()
}

fn send(harness: &mut Harness, requests: Vec<StepRequest>) {
    let fence = harness.fence("f");
    let first = progress(harness, fence).accepted;
    harness.apply(vec![command(WORKER, fence, first, requests)]);
    harness.settle();
}

fn call(harness: &mut Harness, definition: &str, numbers: &[u8]) {
    send(harness, calls_of(definition, numbers));
}

fn return_from_function(harness: &mut Harness) {
    harness.succeed("f", &[("document", "null"), ("result", "7")]);
}

fn raise_in_function(harness: &mut Harness) {
    let raised = StepRequest::Raised {
        unwinding_call: None,
    };
    send(harness, vec![raised]);
    harness.fail("f");
}

/// Makes a call after the function has seen all ends so far.
fn make(harness: &mut Harness, call: Call) {
    let ends_seen = progress(harness, harness.fence("f")).delivery_end;
    let call = StepRequest::Call(Call { ends_seen, ..call });
    send(harness, vec![define("one"), define("once"), call]);
}

fn confirm_cancel(harness: &mut Harness, path: &str) {
    let fence = harness.fence(path);
    assert!(harness.cancels.contains(&fence), "{path} was not cancelled");
    harness.finish(fence, TrialStatus::Cancelled, &[]);
}

/// What the running attempt of `f` is told, such as `2 succeeded, 1 failed`.
fn deliveries(harness: &Harness) -> String {
    let mut parts = Vec::new();
    for delivery in progress(harness, harness.fence("f")).deliveries {
        let outcome = match delivery.outcome {
            CallOutcome::Succeeded(_) => "succeeded",
            CallOutcome::Failed(_) => "failed",
            CallOutcome::Unknown(_) => "unknown",
            CallOutcome::Cancelled => "cancelled",
            CallOutcome::Expected => "expected",
        };
        parts.push(format!("{} {outcome}", delivery.key.0.0[0]));
    }
    parts.join(", ")
}

fn reason(harness: &Harness, path: &str) -> String {
    let found = harness
        .state
        .node_records(RUN)
        .unwrap()
        .find_map(|entry| match entry {
            RunLogEntry::Node(node) if *node.path == *path => Some(node.reason.to_string()),
            _ => None,
        });
    found.unwrap()
}

fn retried(harness: &Harness) -> Harness {
    let graph = harness.state.graph(RUN).unwrap();
    retried_with(harness, graph, &[], RetrySelection::Failed).unwrap()
}

#[test]
fn calls_run_beside_their_function_which_decides_about_their_failures() {
    let mut harness = start(task("f"));
    call(&mut harness, "one", &[1, 2, 3]);
    assert_eq!(harness.state.graph(RUN).unwrap().sections.len(), 2);
    assert_eq!(harness.input("s.1.t", "x").as_deref(), Some("2"));

    harness.fail("s.1.t");
    harness.succeed("s.2.t", &[("result", "1")]);
    harness.succeed("s.0.t", &[]);
    assert_eq!(harness.cancels, []);
    assert_eq!(deliveries(&harness), "2 failed, 3 succeeded, 1 succeeded");
    let part = harness
        .state
        .step_progress(WorkerNo(0), harness.fence("f"), 1, 1)
        .unwrap();
    assert_eq!(
        (part.deliveries.len(), part.next_delivery, part.delivery_end),
        (1, 2, 3)
    );

    return_from_function(&mut harness);
    assert_eq!(harness.input("after", "result").as_deref(), Some("7"));
    harness.succeed("after", &[]);
    assert_eq!(harness.run_result(RUN), "run ✓");
}

#[test]
fn a_function_returns_a_section_or_makes_calls_but_not_both() {
    let mut harness = start(task("f"));
    harness.succeed("f", &[("document", "one")]);
    assert_eq!(harness.running_paths(), ["s.dag.t"]);

    let mut harness = start(task("f"));
    send(&mut harness, vec![define("one")]);
    harness.succeed("f", &[("document", "one")]);
    assert_eq!(harness.run_result(RUN), "run ✗");
}

#[test]
fn requests_count_once_in_order_and_only_from_the_holder_of_the_latest_lease() {
    let mut harness = start(task("f"));
    let zombie = harness.fence("f");
    harness.lose_trial("f");
    let fence = harness.fence("f");
    let stranger = WorkerId(99);
    let replies = harness.apply(vec![
        Command::Hello(hello(stranger, 1, 1)),
        command(WORKER, zombie, 0, calls_of("one", &[1])),
        command(stranger, fence, 0, calls_of("one", &[2])),
        command(WORKER, fence, 1, calls_of("one", &[3])),
        command(WORKER, fence, 0, calls_of("one", &[4])),
        command(WORKER, fence, 0, calls_of("one", &[5, 6])),
    ]);
    harness.settle();

    assert_eq!(replies[1..3], [Reply::Dropped, Reply::Dropped]);
    assert_eq!(progress(&harness, fence).accepted, 3);
    assert_eq!(harness.running.len(), 3);
    assert_eq!(harness.input("s.0.t", "x").as_deref(), Some("4"));
    assert_eq!(harness.input("s.1.t", "x").as_deref(), Some("6"));
}

#[test]
fn a_reacquired_lease_continues_its_requests() {
    let mut harness = start(task("f"));
    let fence = harness.fence("f");
    send(&mut harness, vec![define("one")]);
    lose_worker(&mut harness, 1);
    call(&mut harness, "one", &[1]);
    assert_eq!(reconnect(&mut harness, 1, &[fence.0]), []);

    assert_eq!(progress(&harness, fence).accepted, 3);
    assert_eq!(harness.running_paths(), ["f", "s.0.t"]);
}

#[test]
fn a_lost_function_sees_the_same_ends_and_joins_its_running_calls() {
    let mut harness = start(task("f"));
    call(&mut harness, "one", &[1, 2, 3]);
    harness.succeed("s.2.t", &[]);
    harness.fail("s.0.t");
    harness.lose_trial("f");
    let added_work = harness.running[&harness.fence("f")].added_work;
    assert_eq!(
        added_work,
        Some(AddedWork::Calls {
            has_earlier_calls: true
        })
    );

    call(&mut harness, "one", &[1, 2, 3, 4]);
    assert_eq!(deliveries(&harness), "3 succeeded, 1 failed");
    assert_eq!(harness.running_paths(), ["s.1.t", "f", "s.3.t"]);
    assert_eq!(reason(&harness, "s"), "");
}

#[test]
fn a_function_that_takes_another_path_is_warned_and_its_old_calls_are_cancelled() {
    let mut harness = start(task("f"));
    call(&mut harness, "two", &[1]);
    harness.lose_trial("f");
    call(&mut harness, "one", &[2]);
    harness.succeed("s.1.t", &[]);
    return_from_function(&mut harness);
    assert_eq!(harness.running_paths(), ["s.0.a"]);

    confirm_cancel(&mut harness, "s.0.a");
    assert_eq!(harness.running_paths(), ["after"]);
    assert!(reason(&harness, "s").contains("call 1 is its first new one"));

    // These are `f`, `s`, the new call and `after`.
    assert_eq!(harness.state.run(RUN).unwrap().counts().total(), 4);
}

#[test]
fn the_warning_about_another_path_outlasts_the_failure_of_the_function() {
    let mut harness = start(task("f"));
    call(&mut harness, "one", &[1]);
    harness.lose_trial("f");
    call(&mut harness, "one", &[2]);
    harness.succeed("s.0.t", &[]);
    harness.succeed("s.1.t", &[]);
    harness.fail("f");

    let reason = reason(&harness, "s");
    assert!(
        reason.starts_with("upstream failed: f; warning:"),
        "{reason}"
    );
}

#[test]
fn a_failed_function_reruns_failed_steps_but_no_unknown_one() {
    let mut harness = start(task("f"));
    let requests = [calls_of("two", &[1]), calls_of("once", &[2, 3])].concat();
    send(&mut harness, requests.clone());
    harness.succeed("s.0.a", &[("y", "5")]);
    harness.fail("s.0.b");
    harness.lose_trial("s.1.pay");
    harness.fail("s.2.pay");
    raise_in_function(&mut harness);
    let mut harness = retried(&harness);
    assert_eq!(deliveries(&harness), "2 unknown");

    send(&mut harness, requests);
    assert_eq!(harness.input("s.0.b", "y").as_deref(), Some("5"));
    harness.succeed("s.0.b", &[]);
    assert_eq!(harness.running_paths(), ["f", "s.2.pay"]);
    assert_eq!(deliveries(&harness), "2 unknown, 1 succeeded");
}

#[test]
fn a_cancelled_call_runs_again_unless_it_may_have_had_its_effect() {
    let mut harness = start(task("f"));
    let requests = [calls_of("one", &[1, 2]), calls_of("once", &[3])].concat();
    send(&mut harness, requests.clone());
    send(
        &mut harness,
        [1, 2, 3].map(key).map(StepRequest::Cancel).to_vec(),
    );
    confirm_cancel(&mut harness, "s.0.t");
    confirm_cancel(&mut harness, "s.2.pay");
    assert_eq!(deliveries(&harness), "1 cancelled, 3 unknown");

    // The second call is made again while its process is still being stopped.
    harness.lose_trial("f");
    send(&mut harness, requests);
    confirm_cancel(&mut harness, "s.1.t");
    assert_eq!(deliveries(&harness), "3 unknown");
    assert_eq!(harness.running_paths(), ["f", "s.0.t", "s.1.t"]);
}

#[test]
fn only_a_call_that_runs_again_takes_a_new_definition() {
    let mut harness = start(task("f"));
    harness
        .sections
        .insert("patient".to_owned(), graph(&[task("t").attempts(9)]));
    call(&mut harness, "one", &[1, 2]);
    harness.succeed("s.0.t", &[]);
    send(&mut harness, vec![StepRequest::Cancel(key(2))]);
    confirm_cancel(&mut harness, "s.1.t");
    harness.lose_trial("f");

    call(&mut harness, "patient", &[1, 2]);
    assert_eq!(harness.running_paths(), ["f", "s.1.t"]);
    assert_eq!(
        harness.running[&harness.fence("s.1.t")].task.max_attempts,
        9
    );
}

#[test]
fn a_function_cannot_handle_the_stop_of_its_run() {
    let mut harness = start(task("f"));
    call(&mut harness, "one", &[1]);
    harness.cancel(RUN);
    confirm_cancel(&mut harness, "s.0.t");
    call(&mut harness, "one", &[2]);
    assert_eq!(deliveries(&harness), "");

    confirm_cancel(&mut harness, "f");
    assert!(harness.ended.contains_key(&RUN));
}

#[test]
fn a_refused_request_fails_the_function_even_if_its_process_succeeds() {
    let without_key = Call {
        has_explicit_key: false,
        ..call_of("once", 1)
    };
    let huge = StepRequest::Define {
        definition: key(0).0,
        document: Value::text(&"x".repeat(200_000)),
    };
    for (requests, expected) in [
        (calls_of("nonsense", &[1]), "this is no section"),
        (vec![StepRequest::Call(call_of("one", 1))], "has not sent"),
        (
            vec![define("once"), StepRequest::Call(without_key)],
            "needs `key=`",
        ),
        (vec![StepRequest::Cancel(key(1))], "has not made"),
        (vec![StepRequest::EndOfItems], "cannot yield"),
        (vec![huge], "cannot add work"),
    ] {
        let mut harness = start(task("f").attempts(3));
        harness.change_ruleset(|ruleset| ruleset.state_limit_kb = 200);
        send(&mut harness, requests);
        assert_eq!(harness.cancels, [harness.fence("f")], "{expected}");

        return_from_function(&mut harness);
        assert_eq!(harness.run_result(RUN), "run ✗");
        assert!(reason(&harness, "f").contains(expected), "{expected}");
    }
}

#[test]
fn a_retried_run_keeps_the_order_of_ends_and_the_calls_that_it_does_not_reach() {
    let mut harness = start(task("f"));
    call(&mut harness, "one", &[1, 2]);
    call(&mut harness, "two", &[3]);
    for path in ["s.1.t", "s.0.t", "s.2.a"] {
        harness.succeed(path, &[]);
    }
    harness.fail("s.2.b");
    harness.fail("f");

    let mut second = retried(&harness);
    second.fail("f");
    let mut third = retried(&second);
    assert_eq!(deliveries(&third), "2 succeeded, 1 succeeded");
    call(&mut third, "one", &[1, 2]);
    call(&mut third, "two", &[3]);
    assert_eq!(third.running_paths(), ["f", "s.2.b"]);

    third.succeed("s.2.b", &[]);
    return_from_function(&mut third);
    third.fail("after");
    assert_eq!(retried(&third).running_paths(), ["after"]);
}

#[test]
fn the_identity_of_a_call_does_not_depend_on_its_number() {
    let identity = |order: &[u8], path: &str| {
        let mut harness = start(task("f"));
        call(&mut harness, "one", order);
        harness.running[&harness.fence(path)]
            .name
            .call_identity
            .unwrap()
    };
    assert_eq!(identity(&[1, 2], "s.0.t"), identity(&[2, 1], "s.1.t"));
    assert_ne!(identity(&[1, 2], "s.0.t"), identity(&[2, 1], "s.0.t"));
}

#[test]
fn changed_project_files_reach_every_later_call() {
    let changed = dagmar_types::changed_files::ChangedFiles {
        first: "data.csv".into(),
        last: "data.csv".into(),
        step: "t".into(),
    };
    let mut harness = start(task("f"));
    call(&mut harness, "one", &[1, 2]);
    let mut ended = outcome(harness.fence("s.0.t"), TrialStatus::Succeeded, &[]);
    ended.metadata.changed_files = vec![changed.clone()];
    harness.report(ended);
    call(&mut harness, "one", &[3]);

    let seen = |path| harness.running[&harness.fence(path)].scope.changed_files();
    assert_eq!(["s.1.t", "s.2.t"].map(seen), [vec![], vec![changed]]);
}

#[test]
fn artifacts_reach_the_consumers_of_a_call_and_the_steps_after_the_function() {
    let model = [artifact("model", "content")];
    let mut harness = start(task("f"));
    call(&mut harness, "one", &[1]);
    harness.put("s.0.t", TrialStatus::Succeeded, model[0].clone());
    let consumer = Call {
        producers: vec![key(1)],
        ..call_of("one", 2)
    };
    send(&mut harness, vec![StepRequest::Call(consumer)]);
    assert_eq!(harness.artifacts("s.1.t"), model);

    harness.succeed("s.1.t", &[]);
    return_from_function(&mut harness);
    assert_eq!(harness.artifacts("after"), model);
}
