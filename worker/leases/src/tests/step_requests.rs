//! Tests of processes that add work to their runs.

use dagmar_types::lease::{
    LeaseState, ProgressAnswer, ProgressQuery, StepProgress, StepRequest, StepRequests,
};

use super::*;

const FENCE: Fence = Fence(1);

/// Starts a process that takes both CPUs.
fn with_process(mut harness: Harness) -> Harness {
    harness.message_count(ToWorker::Start(vec![process(FENCE.0, "function", 2_000)]));
    harness.actions.clear();
    harness
}

fn request(number: u64, request: StepRequest) -> AgentInput {
    AgentInput::Requests(StepRequests {
        fence: FENCE,
        first: number,
        requests: vec![request],
    })
}

fn query(next_delivery: u64) -> AgentInput {
    AgentInput::QueryProgress(ProgressQuery::first(FENCE, next_delivery))
}

fn answer(next_delivery: u64, accepted: u64) -> ToWorker {
    let query = ProgressQuery::first(FENCE, next_delivery);
    let progress = StepProgress {
        fence: FENCE,
        accepted,
        yield_limit: 0,
        may_clean_up: false,
        deliveries: Vec::new(),
        next_delivery,
        delivery_end: next_delivery,
    };
    ToWorker::Progress(Box::new(ProgressAnswer { query, progress }))
}

#[test]
fn a_new_stream_repeats_only_what_is_unanswered() {
    let mut harness = with_process(Harness::ready());
    harness.feed(query(0));
    harness.feed(request(0, StepRequest::Wait));
    harness.feed(request(1, StepRequest::Resume));
    harness.message_count(answer(0, 1));
    harness.feed(query(5));

    harness.connect(None);
    harness.actions.clear();
    harness.feed(request(2, StepRequest::Wait));
    harness.assert_actions("");

    harness.respond_to_hello(&[]);
    assert_eq!(
        harness.actions,
        ["query 5", "requests 1..2", "requests 2..3", "beat"]
    );
}

#[test]
fn only_the_latest_query_is_answered_and_only_once() {
    let mut harness = with_process(Harness::ready());
    harness.turn(vec![query(5), query(3)]);
    harness.actions.clear();
    harness.message_count(answer(5, 0));
    harness.assert_actions("");

    harness.message_count(answer(3, 0));
    harness.message_count(answer(3, 0));
    harness.assert_actions("progress 1");
}

#[test]
fn a_cleanup_outlasts_a_cancel_until_the_leader_stops_it() {
    let mut harness = with_process(Harness::ready());
    for may_clean_up in [true, false] {
        harness.feed(query(0));
        harness.actions.clear();
        let mut message = answer(0, 0);
        if let ToWorker::Progress(answer) = &mut message {
            answer.progress.may_clean_up = may_clean_up;
        }
        harness.message_count(message);
        harness.message_count(ToWorker::Cancel(vec![FENCE]));
        let expected = format!("cleanup {may_clean_up}");
        assert_eq!(harness.actions, [expected.as_str(), "progress 1"]);
        harness.actions.clear();
    }
}

#[test]
fn a_process_lends_its_cpus_only_while_it_waits() {
    let mut harness = with_process(Harness::busy());
    let calls = vec![process(2, "a", 2_000), process(3, "b", 2_000)];
    harness.message_count(ToWorker::Start(calls));
    assert_eq!(harness.agent.fences()[1].state, LeaseState::Queued);

    harness.feed(request(0, StepRequest::Wait));
    harness.feed(request(1, StepRequest::Wait));
    assert_eq!(harness.agent.fences()[1].state, LeaseState::Running);

    harness.feed(request(2, StepRequest::Resume));
    harness.feed(AgentInput::ProcessStopped { fence: Fence(2) });
    assert_eq!(harness.agent.fences()[2].state, LeaseState::Queued);
}

#[test]
fn a_stale_worker_stops_a_process_that_waits_for_the_leader() {
    let mut harness = with_process(Harness::ready());
    harness.feed(query(0));
    harness.actions.clear();
    harness.message_count(ToWorker::Stale);

    let stop = AgentOutput::Stop {
        fence: FENCE,
        reason: StopCause::NotLeased,
    };
    harness.assert_actions(&describe(&stop));
}

#[test]
fn a_resumed_process_keeps_only_the_trials_of_its_own_tenant_waiting() {
    let mut harness = with_process(Harness::ready());
    harness.feed(request(0, StepRequest::Wait));
    harness.feed(request(1, StepRequest::Resume));

    let mut foreign = process(3, "foreign", 2_000);
    foreign.name.namespace = "other".parse().unwrap();
    let mut own = process(2, "own", 2_000);
    // It would otherwise wait in the queue of its supervisor.
    Arc::make_mut(&mut own.task).guarantees.at_most_once = true;
    harness.message_count(ToWorker::Start(vec![own, foreign]));

    let states = Vec::from_iter(harness.agent.fences().iter().map(|held| held.state));
    assert_eq!(states[1..], [LeaseState::Queued, LeaseState::Running]);
}
