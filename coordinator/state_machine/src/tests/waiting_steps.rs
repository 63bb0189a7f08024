//! Steps that wait for other steps: their CPUs, their number, and the deadlocks that they can cause.

use dagmar_interpreter::query::DecisionKind;
use dagmar_scheduler::command::WorkerHello;
use dagmar_scheduler::namespaces::NamespaceSetting::{CpuMillis, Gpus};
use dagmar_scheduler::query::WaitReason;
use dagmar_state_types::ruleset::Ruleset;
use dagmar_types::collections::SortedMap;
use dagmar_types::graph::Graph;
use dagmar_types::ids::{Fence, RunNo, Session, WorkerId, WorkerNo};
use dagmar_types::lease::{CallOutcome, StepProgress, StepRequest, TrialStatus};
use dagmar_types::limits::RESERVE_AFTER;
use dagmar_types::time::Span;
use dagmar_types::value::Value;

use super::builder::{Step, StepKind, graph, map, task};
use super::calls::{calls_of, command, function_graph};
use super::exclusive::advance;
use super::harness::{Harness, WORKER, hello};
use super::pools::set_rate;
use super::quotas::context_in;
use super::random::{Rng, seeds};
use super::waits::{child_step, submit_child};
use crate::command::Command;

/// The first lease, which is that of the first run's function.
const FIRST: Fence = Fence(1);

/// One worker, and the definitions `plain` and `gpu`.
fn cluster(cpus: u32, gpus: u64) -> Harness {
    let mut harness = Harness::new(cpus);
    add_worker(&mut harness, WORKER, cpus, gpus);
    define(&mut harness, "plain", graph(&[task("t")]));
    define(&mut harness, "gpu", graph(&[with_gpu("t")]));
    harness
}

fn add_worker(harness: &mut Harness, worker: WorkerId, cpus: u32, gpus: u64) {
    harness.apply(vec![Command::Hello(WorkerHello {
        resources: vec![("gpus".to_owned(), gpus)],
        ..hello(worker, 1, cpus)
    })]);
}

fn define(harness: &mut Harness, name: &str, definition: Graph) {
    harness.sections.insert(name.to_owned(), definition);
}

fn with_gpu(name: &str) -> Step {
    task(name).resource("gpus", 1)
}

fn progress(harness: &Harness, fence: Fence) -> StepProgress {
    harness
        .state
        .step_progress(WorkerNo(0), fence, 0, usize::MAX)
        .unwrap()
}

fn send(harness: &mut Harness, fence: Fence, requests: Vec<StepRequest>) {
    let first = progress(harness, fence).accepted;
    harness.apply(vec![command(WORKER, fence, first, requests)]);
    harness.settle();
}

fn await_calls(harness: &mut Harness, fence: Fence, definition: &str, numbers: &[u8]) {
    send(harness, fence, calls_of(definition, numbers));
    send(harness, fence, vec![StepRequest::Wait]);
}

fn return_from(harness: &mut Harness, fence: Fence) {
    send(harness, fence, vec![StepRequest::Resume]);
    harness.finish(fence, TrialStatus::Succeeded, &[("document", "null")]);
}

/// Lets time pass until the next deadline, which the state must have asked for.
fn reach_deadline(harness: &mut Harness) {
    let deadline = harness
        .state
        .next_deadline()
        .expect("nothing would ever happen again");
    harness.time = harness.time.max(deadline.0);
    harness.apply(vec![Command::Continue]);
    harness.settle();
}

/// The reasons of the failed calls of a function.
fn failures(harness: &Harness, fence: Fence) -> String {
    let mut reasons = String::new();
    for delivery in progress(harness, fence).deliveries {
        if let CallOutcome::Failed(failure) = delivery.outcome {
            reasons.push_str(&failure.reason);
        }
    }
    reasons
}

#[test]
fn a_waiting_function_releases_its_cpu_and_its_quota_and_resumes_at_once() {
    let mut harness = cluster(1, 0);
    harness.configure("default", &[CpuMillis(Some(1_000))]);
    let run = harness.submit(&function_graph(task("f")), &[]);
    await_calls(&mut harness, FIRST, "plain", &[1, 2]);
    assert_eq!(harness.running_paths(), ["f", "s.0.t"]);
    let waiting = WaitReason::WaitingForSteps { is_producer: false };
    assert!(harness.wait_reasons(run, Some("f")).contains(&waiting));

    send(&mut harness, FIRST, vec![StepRequest::Resume]);
    harness.succeed("s.0.t", &[]);
    assert_eq!(harness.running_paths(), ["f"]);
    send(&mut harness, FIRST, vec![StepRequest::Wait]);
    assert_eq!(harness.running_paths(), ["f", "s.1.t"]);
}

#[test]
fn resumed_functions_keep_from_other_namespaces_only_what_a_new_lease_would_get() {
    let mut harness = cluster(2, 0);
    harness.configure("default", &[CpuMillis(Some(1_000))]);
    let fences = [1, 2, 3].map(Fence);
    for fence in fences {
        harness.submit(&function_graph(task("f")), &[]);
        send(&mut harness, fence, vec![StepRequest::Wait]);
    }
    for fence in fences {
        send(&mut harness, fence, vec![StepRequest::Resume]);
    }

    harness.submit(&graph(&[task("own")]), &[]);
    harness.submit_to("other", &[task("a"), task("b")]);
    assert_eq!(harness.running_paths(), ["f", "f", "f", "a"]);
    harness.finish(FIRST, TrialStatus::Cancelled, &[]);
    assert_eq!(harness.running_paths(), ["f", "f", "a", "b"]);
}

/// Starts a function in each namespace with that many GPUs, of a worker that has no more. Then each
/// awaits a call that needs one. Returns whose calls have failed.
fn deadlock_between(functions: &[(&str, u64)]) -> Vec<bool> {
    let mut harness = cluster(8, functions.iter().map(|(_, gpus)| gpus).sum());
    for (number, (namespace, gpus)) in functions.iter().enumerate() {
        let function = match gpus {
            0 => task("f"),
            _ => task("f").resource("gpus", *gpus),
        };
        harness.configure(namespace, &[]);
        let mut submit = harness.submission(&format!("r{number}"), &function_graph(function), &[]);
        submit.context = context_in(namespace);
        harness.apply(vec![Command::Submit(submit)]);
        harness.settle();
    }

    let fences = Vec::from_iter(harness.running.keys().copied());
    for fence in &fences {
        await_calls(&mut harness, *fence, "gpu", &[1]);
    }
    reach_deadline(&mut harness);
    let has_failed = |fence| !failures(&harness, fence).is_empty();
    fences.into_iter().map(has_failed).collect()
}

#[test]
fn a_deadlock_fails_a_call_only_in_a_namespace_that_blocks_itself() {
    let bystander = deadlock_between(&[("a", 1), ("a", 1), ("b", 0)]);
    assert_eq!(bystander, [false, true, false]);
    let cycle = deadlock_between(&[("a", 1), ("a", 1), ("b", 1)]);
    assert_eq!(cycle, [false; 3]);
}

#[test]
fn a_call_fails_if_its_own_function_holds_what_it_needs() {
    let check = |mut harness: Harness, adjust: fn(Step) -> Step, needed: &str| {
        define(&mut harness, "same", graph(&[adjust(task("t"))]));
        harness.submit(&function_graph(adjust(task("f"))), &[]);
        await_calls(&mut harness, FIRST, "plain", &[1]);
        await_calls(&mut harness, FIRST, "same", &[2]);
        reach_deadline(&mut harness);
        let reason = failures(&harness, FIRST);
        assert!(
            reason.contains(needed) && reason.contains("(f)"),
            "{reason}"
        );
    };
    check(cluster(2, 1), |step| step.resource("gpus", 1), "GPUs");
    check(cluster(2, 1), |step| step.mutex("db"), "the mutex `db`");

    let mut limited = cluster(2, 8);
    limited.configure("default", &[Gpus(Some(1))]);
    check(limited, |step| step.resource("gpus", 1), "the GPU quota");
}

#[test]
fn a_series_of_calls_needs_no_further_entries_to_check_for_deadlocks() {
    let mut harness = cluster(1, 0);
    harness.submit(&function_graph(task("f")), &[]);
    for number in 0..10 {
        await_calls(&mut harness, FIRST, "plain", &[number]);
        harness.time += Span::from_millis(100).0;
        let deadline = harness.state.next_deadline();
        assert!(deadline.is_none_or(|at| at.0 > harness.time), "{number}");
        harness.succeed(&format!("s.{number}.t"), &[]);
    }
}

#[test]
fn a_call_waits_while_the_holder_of_its_gpu_can_finish() {
    let mut harness = cluster(2, 2);
    let second = Fence(2);
    for _ in 0..2 {
        harness.submit(&function_graph(with_gpu("f")), &[]);
    }
    await_calls(&mut harness, FIRST, "plain", &[1]);
    await_calls(&mut harness, second, "gpu", &[1]);
    reach_deadline(&mut harness);
    assert_eq!(failures(&harness, second), "");
    assert_eq!(
        harness.state.next_deadline(),
        None,
        "an idle run needs no checks"
    );

    // Now they block each other, and only the younger one gives way.
    harness.succeed("s.0.t", &[]);
    await_calls(&mut harness, FIRST, "gpu", &[2]);
    reach_deadline(&mut harness);
    assert!(failures(&harness, second).contains("(run-1/f, f)"));
    return_from(&mut harness, second);
    assert!(harness.running_paths().contains(&"s.1.t"));
}

#[test]
fn a_call_does_not_fail_while_another_worker_may_take_it_later() {
    let mut harness = cluster(1, 1);
    let worker = WorkerId(99);
    add_worker(&mut harness, worker, 1, 1);
    harness.apply(vec![Command::Drain {
        worker,
        enabled: true,
    }]);
    harness.submit(&function_graph(with_gpu("f")), &[]);
    await_calls(&mut harness, FIRST, "gpu", &[1]);
    reach_deadline(&mut harness);
    assert_eq!(failures(&harness, FIRST), "");
}

#[test]
fn a_call_does_not_wait_forever_for_a_worker_that_left_while_idle() {
    let mut harness = cluster(1, 1);
    let worker = WorkerId(99);
    add_worker(&mut harness, worker, 1, 1);
    let session = Session(1);
    harness.apply(vec![Command::WorkerSuspended { worker, session }]);
    harness.submit(&function_graph(with_gpu("f")), &[]);
    await_calls(&mut harness, FIRST, "gpu", &[1]);
    reach_deadline(&mut harness);
    assert_eq!(failures(&harness, FIRST), "");
    reach_deadline(&mut harness);
    assert!(failures(&harness, FIRST).contains("GPUs"));
}

#[test]
fn a_function_that_blocks_nobody_survives_the_deadlock_of_others() {
    let mut harness = cluster(3, 2);
    for function in [with_gpu("f"), with_gpu("f"), task("f").mutex("db")] {
        harness.submit(&function_graph(function), &[]);
    }
    let fences = [1, 2, 3].map(Fence);
    for fence in fences {
        await_calls(&mut harness, fence, "gpu", &[1]);
    }
    reach_deadline(&mut harness);
    let have_failed = fences.map(|fence| !failures(&harness, fence).is_empty());
    assert_eq!(have_failed, [false, true, false]);
}

#[test]
fn a_deadlock_through_a_child_run_is_found() {
    let mut harness = cluster(1, 1);
    define(&mut harness, "child", graph(&[child_step()]));
    let run = harness.submit(&function_graph(with_gpu("f")), &[("target", "prod")]);
    await_calls(&mut harness, FIRST, "child", &[1]);
    // The row of the call follows the three rows of the pipeline.
    let DecisionKind::Child(request) = harness.state.decision_request(run, 3).unwrap().kind else {
        panic!("the call starts no child run");
    };
    let child = submit_child(&mut harness, &graph(&[with_gpu("x")]), &request.parent).unwrap();
    reach_deadline(&mut harness);
    assert_eq!(harness.run_result(child), "run ✗");
    assert_eq!(progress(&harness, FIRST).deliveries.len(), 1);
}

#[test]
fn a_local_call_with_nodes_needs_the_gpus_of_all_its_ranks() {
    let mut harness = cluster(2, 2);
    harness.apply(vec![Command::Hello(WorkerHello {
        enforces_pools: true,
        resources: vec![("gpus".to_owned(), 2)],
        ..hello(WORKER, 1, 2)
    })]);
    define(&mut harness, "ranks", graph(&[with_gpu("t").nodes(2)]));
    harness.submit(&function_graph(with_gpu("f")), &[]);
    await_calls(&mut harness, FIRST, "ranks", &[1]);
    assert_eq!(harness.running_paths(), ["f"]);
    reach_deadline(&mut harness);
    assert!(failures(&harness, FIRST).contains("GPUs"));
}

#[test]
fn nothing_is_reserved_for_a_step_that_needs_the_gpu_of_a_waiting_function() {
    let mut limited = cluster(8, 8);
    limited.configure("default", &[CpuMillis(Some(1_000)), Gpus(Some(1))]);
    // Here `other` lacks the quota at first, and then only the worker's GPU.
    let mut few_cpus = cluster(8, 1);
    few_cpus.configure("default", &[CpuMillis(Some(1_000))]);
    for mut harness in [cluster(1, 1), limited, few_cpus] {
        harness.submit(&function_graph(with_gpu("f")), &[]);
        harness.submit(&graph(&[with_gpu("other")]), &[]);
        advance(&mut harness, RESERVE_AFTER);
        await_calls(&mut harness, FIRST, "plain", &[1]);
        assert_eq!(harness.running_paths(), ["f", "s.0.t"]);
    }
}

/// A run whose producer has started, and holds the only GPU.
fn stream_into(consumer: Step) -> Harness {
    let mut stream = map("each", "p", &[consumer]).needs(&["p"]);
    if let StepKind::Map { items, .. } = &mut stream.kind {
        items.stream = true;
    }
    let mut harness = cluster(1, 1);
    harness.submit(&graph(&[with_gpu("p").returns("p"), stream]), &[]);
    harness
}

fn continues_after_waiting(mut harness: Harness) -> bool {
    let item = StepRequest::Yield(Value::infer("1"));
    send(&mut harness, FIRST, vec![item, StepRequest::Wait]);
    reach_deadline(&mut harness);
    progress(&harness, FIRST).yield_limit == u64::MAX
}

#[test]
fn a_producer_continues_only_if_its_consumers_cannot_start() {
    let no_worker = task("s").requires("zone", "none");
    for (consumer, continues) in [(task("s"), false), (with_gpu("s"), true), (no_worker, true)] {
        assert_eq!(continues_after_waiting(stream_into(consumer)), continues);
    }
}

#[test]
fn a_producer_finishes_while_all_workers_are_drained() {
    let mut harness = stream_into(task("s"));
    harness.apply(vec![Command::Drain {
        worker: WORKER,
        enabled: true,
    }]);
    assert!(continues_after_waiting(harness));
}

const DRAIN: Command = Command::Drain {
    worker: WORKER,
    enabled: true,
};

#[test]
fn a_function_leaves_a_drained_worker_if_its_calls_can_run_nowhere() {
    let mut harness = cluster(1, 0);
    harness.submit(&function_graph(task("f")), &[]);
    await_calls(&mut harness, FIRST, "plain", &[1]);
    harness.apply(vec![DRAIN]);
    await_calls(&mut harness, FIRST, "plain", &[2]);
    reach_deadline(&mut harness);
    assert_eq!(harness.cancels, [], "the first call may be all it needs");

    harness.succeed("s.0.t", &[]);
    reach_deadline(&mut harness);
    assert_eq!(harness.cancels, [FIRST]);
    let lease = harness.state.lease(FIRST).unwrap();
    assert!(lease.is_cancelled, "a worker that reconnects is told again");

    harness.finish(FIRST, TrialStatus::Cancelled, &[]);
    add_worker(&mut harness, WorkerId(99), 2, 0);
    assert_eq!(harness.running[&harness.fence("f")].name.attempt, 1);
}

#[test]
fn a_drain_stops_no_function_that_can_finish_or_could_not_start_again() {
    let mut with_busy_worker = cluster(1, 0);
    with_busy_worker.submit(&function_graph(task("f")), &[]);
    add_worker(&mut with_busy_worker, WorkerId(99), 1, 0);
    with_busy_worker.submit(&graph(&[task("other")]), &[]);

    let mut not_idempotent = cluster(1, 0);
    not_idempotent.submit(&function_graph(task("f").non_idempotent()), &[]);

    for mut harness in [with_busy_worker, not_idempotent] {
        harness.apply(vec![DRAIN]);
        await_calls(&mut harness, FIRST, "plain", &[1]);
        reach_deadline(&mut harness);
        assert_eq!(harness.cancels, []);
    }
}

#[test]
fn a_run_starts_only_a_few_of_many_waiting_functions() {
    let mut harness = cluster(1, 0);
    define(&mut harness, "nested", function_graph(task("f")));
    define(&mut harness, "slow", graph(&[task("t").pool("db")]));
    harness.submit(&function_graph(task("f")), &[]);
    await_calls(&mut harness, FIRST, "nested", &Vec::from_iter(0..30));
    for item in 0..8 {
        let fence = harness.fence(&format!("s.{item}.f"));
        await_calls(&mut harness, fence, "slow", &[1]);
    }
    assert_eq!(harness.running.len(), 1 + 8);
    let reasons = harness.wait_reasons(RunNo(1), Some("s.8.f"));
    assert_eq!(reasons, [WaitReason::TooManyWaiting { count: 8 }]);
}

/// Recursive functions compete for CPUs, GPUs, a pool and a quota, also with another namespace.
#[test]
fn every_random_recursion_ends() {
    for seed in 0..seeds().div_ceil(4) {
        let mut rng = Rng(seed << 32);
        let mut harness = cluster(1 + rng.below(3) as u32, 1 + rng.below(3));
        harness.change_ruleset(|ruleset| ruleset.run_open_steps = 20);
        set_rate(&mut harness, 1 + rng.below(3) as u32, "10/s");
        if rng.chance(30) {
            harness.configure("default", &[CpuMillis(Some(1_000)), Gpus(Some(2))]);
        }

        let holds_resources = seed % 3 > 0;
        let mut random_step = |name| match rng.below(5) {
            0 if holds_resources => with_gpu(name),
            1 if holds_resources => task(name).pool("db"),
            2 => task(name).priority(1),
            _ => task(name),
        };
        define(&mut harness, "nested", function_graph(random_step("f")));
        define(&mut harness, "leaf", graph(&[random_step("t")]));
        harness.submit(&function_graph(random_step("f")), &[]);
        harness.submit(&function_graph(random_step("f")), &[]);
        harness.submit_to("other", &[with_gpu("a"), with_gpu("b"), task("c")]);

        let failures = play_functions(&mut harness, &mut rng, 3);
        assert!(
            holds_resources || failures.is_empty(),
            "seed {seed}: {failures}"
        );
    }
}

/// Plays all processes in a random order until the runs have ended. Returns the failures of calls.
fn play_functions(harness: &mut Harness, rng: &mut Rng, runs: usize) -> String {
    let mut awaited: SortedMap<Fence, u8> = SortedMap::new();
    let mut all_failures = String::new();
    for _ in 0..2_000 {
        if harness.ended.len() == runs {
            return all_failures;
        }
        let mut able: Vec<Fence> = harness.running.keys().copied().collect();
        able.retain(|fence| {
            let has_all =
                |count: &u8| progress(harness, *fence).deliveries.len() == usize::from(*count);
            awaited.get(fence).is_none_or(has_all)
        });
        if able.is_empty() {
            reach_deadline(harness);
            continue;
        }
        if rng.chance(10) {
            advance(harness, Span(rng.below(2 * RESERVE_AFTER.0)));
        }

        let fence = able[rng.below(able.len() as u64) as usize];
        let path = harness.running[&fence].name.path.clone();
        let has_waited = awaited.contains_key(&fence);
        if has_waited {
            all_failures.push_str(&failures(harness, fence));
            return_from(harness, fence);
        } else if path.ends_with('f') {
            let count = 1 + rng.below(3) as u8;
            let recurses = path.matches('s').count() < 3 && rng.chance(60);
            let definition = if recurses { "nested" } else { "leaf" };
            await_calls(harness, fence, definition, &Vec::from_iter(0..count));
            awaited.insert(fence, count);
        } else {
            harness.finish(fence, TrialStatus::Succeeded, &[]);
        }
    }
    panic!("the runs never end: {:?}", harness.running_paths());
}

#[test]
fn a_resumed_function_within_its_fair_share_does_not_starve_its_namespace() {
    let mut harness = cluster(4, 0);
    harness.submit(&function_graph(task("f")), &[]);
    send(&mut harness, FIRST, vec![StepRequest::Wait]);
    let backlog = Vec::from_iter((0..9).map(|number| task(&format!("s{number}"))));
    harness.submit_to("other", &backlog);
    send(&mut harness, FIRST, vec![StepRequest::Resume]);

    harness.submit(&graph(&[task("own")]), &[]);
    harness.succeed("s0", &[]);
    harness.succeed("s1", &[]);
    assert_eq!(harness.running_paths()[..4], ["f", "s2", "s3", "own"]);
}

#[test]
fn a_step_does_not_reserve_the_cpus_that_its_namespace_has_overcommitted() {
    let mut harness = cluster(2, 0);
    harness.submit(&function_graph(task("f").cpus(2_000)), &[]);
    send(&mut harness, FIRST, vec![StepRequest::Wait]);
    harness.submit(&graph(&[task("beside_f")]), &[]);
    send(&mut harness, FIRST, vec![StepRequest::Resume]);
    add_worker(&mut harness, WorkerId(99), 2, 0);
    harness.submit(&graph(&[task("elsewhere")]), &[]);

    let urgent = task("urgent").cpus(2_000).priority(1);
    harness.submit(&graph(&[urgent, task("small").non_idempotent()]), &[]);
    harness.succeed("elsewhere", &[]);
    assert_eq!(harness.running_paths(), ["f", "beside_f", "urgent"]);
}

#[test]
fn waiting_functions_leave_some_leases_of_a_worker_to_other_namespaces() {
    let ruleset = Ruleset {
        worker_leases: 4,
        ..Ruleset::current()
    };
    let mut harness = Harness::with_ruleset(1, ruleset);
    harness.configure("other", &[]);
    for _ in 0..4 {
        harness.submit(&function_graph(task("f")), &[]);
    }
    for fence in [1, 2, 3].map(Fence) {
        send(&mut harness, fence, vec![StepRequest::Wait]);
    }

    harness.submit_to("other", &[task("foreign")]);
    assert_eq!(harness.running_paths(), ["f", "f", "f", "foreign"]);
}
