//! When the agent asks about resident processes, and when it releases them.

use dagmar_types::graph::{ProcessReuse, PythonFunction};
use dagmar_types::lease::ResidentFunction;
use dagmar_types::limits::{FORK_SERVER_IDLE_TIME, RESIDENT_IDLE_DELAY};

use super::*;

fn call(fence: u64, path: &str) -> ToWorker {
    let function = PythonFunction {
        path: path.into(),
        reuse: ProcessReuse::Always,
        ..Default::default()
    };
    let function = Function::Process(TaskCommand::Python(function));
    ToWorker::Start(vec![start_of(fence, &format!("s{fence}"), function, 1_000)])
}

fn release(path: &str) -> ToWorker {
    ToWorker::Release(ResidentFunction {
        run: RunNo(1),
        path: Some(path.into()),
    })
}

/// An agent that has run `m:f` once, and whose outcome is recorded.
fn after_one_call() -> Harness {
    let mut harness = Harness::ready();
    harness.message_count(call(1, "m:f"));
    harness.end_process(1, TrialStatus::Succeeded);
    harness.message_count(ToWorker::Recorded(vec![Fence(1)]));
    harness.assert_actions("runs 1, outcomes 1:Succeeded, forgets [1]");
    harness
}

#[test]
fn an_idle_function_is_reported_until_it_is_released() {
    let mut harness = after_one_call();
    assert_eq!(
        harness.agent.next_wakeup(),
        Some(BootTime(0) + RESIDENT_IDLE_DELAY)
    );

    for _ in 0..2 {
        harness.advance(1);
        harness.assert_actions("idle m:f");
    }
    harness.message_count(release("m:f"));
    harness.message_count(release("m:f"));
    harness.advance(1);
    harness.assert_actions("releases m:f");
}

#[test]
fn a_run_with_its_own_fork_servers_is_reported_until_they_must_have_exited() {
    let function = PythonFunction {
        reuse: ProcessReuse::Never,
        ..Default::default()
    };
    let function = Function::Process(TaskCommand::Python(function));
    let mut start = start_of(1, "s1", function, 1_000);
    start.has_namespaces = true;
    let mut harness = Harness::ready();
    harness.message_count(ToWorker::Start(vec![start]));
    harness.end_process(1, TrialStatus::Succeeded);
    harness.message_count(ToWorker::Recorded(vec![Fence(1)]));
    harness.actions.clear();
    harness.advance(1);
    harness.assert_actions("idle run");

    harness.feed(AgentInput::Disconnected {
        stream: StreamNo(harness.stream),
    });
    harness.advance(FORK_SERVER_IDLE_TIME.as_std().as_secs());
    harness.connect(None);
    harness.respond_to_hello(&[]);
    harness.assert_actions("hello, releases run, beat");
}

#[test]
fn a_function_with_a_lease_is_neither_reported_nor_released() {
    let mut harness = after_one_call();
    harness.message_count(call(2, "m:f"));
    harness.message_count(call(3, "m:g"));
    harness.end_process(3, TrialStatus::Succeeded);
    harness.message_count(ToWorker::Recorded(vec![Fence(3)]));
    harness.actions.clear();
    harness.advance(1);
    harness.message_count(release("m:f"));
    harness.assert_actions("idle m:g");
}

#[test]
fn residents_outlive_a_leader_and_are_reported_to_the_next() {
    let mut harness = after_one_call();
    harness.feed(AgentInput::Disconnected {
        stream: StreamNo(harness.stream),
    });
    harness.advance(60);
    assert_eq!(harness.agent.next_wakeup(), None);
    harness.connect(None);
    harness.assert_actions("hello");
    harness.respond_to_hello(&[]);
    harness.assert_actions("idle m:f, beat");
}

#[test]
fn a_worker_that_takes_no_more_leases_releases_without_asking() {
    let mut harness = after_one_call();
    harness.message_count(call(2, "m:g"));
    harness.message_count(ToWorker::Stale);
    harness.assert_actions("runs 2, releases m:f");
    harness.end_process(2, TrialStatus::Succeeded);
    harness.message_count(ToWorker::Rejected(vec![Fence(2)]));
    harness.assert_actions("outcomes 2:Succeeded, forgets [2], releases m:g, rejoins");

    let mut harness = after_one_call();
    harness.feed(AgentInput::ShutDown);
    harness.assert_actions("releases m:f");
}
