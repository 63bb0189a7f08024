//! Tests of the agent alone: its outputs for every message of a leader and event of a process.

use std::sync::Arc;

use dagmar_types::graph::{Function, Resources, Task, TaskCommand};
use dagmar_types::ids::{Fence, Incarnation, LogIndex, NodeNo, RunId, RunNo, Session, StreamNo};
use dagmar_types::lease::{
    ExitReason, FromWorker, HelloResponse, LeaseVerdict, Outcome, Sequenced, StartTrial, ToWorker,
    TrialName, TrialStatus,
};
use dagmar_types::limits::{OUTCOME_BATCH_DELAY, SUPERVISOR_QUEUE_FACTOR};
use dagmar_types::namespace::Namespace;
use dagmar_types::output::{OutputSource, OutputValue};
use dagmar_types::time::{BootTime, Now, Span, WallTime};
use dagmar_types::value::Value;

use super::*;

mod barriers;
mod exclusive;
mod health;
mod resident_release;
mod shared_processes;
mod step_requests;
mod tenants;

const FILLER_FENCES: std::ops::Range<u64> = 91..91 + SUPERVISOR_QUEUE_FACTOR as u64;

/// An agent with two CPUs whose leader is the test.
struct Harness {
    agent: Agent,
    seconds: u64,
    stream: u64,
    message_count: u64,
    /// The agent's outputs since the last check, as text.
    actions: Vec<String>,
}

impl Harness {
    fn new() -> Self {
        let agent = Agent::new(WorkerIdentity {
            worker: Default::default(),
            incarnation: Incarnation {
                number: 1,
                nonce: 1,
            },
            name: "test".into(),
            cpu_millis: 2_000,
            labels: Vec::new(),
            ..WorkerIdentity::default()
        });
        Harness {
            agent,
            seconds: 0,
            stream: 0,
            message_count: 0,
            actions: Vec::new(),
        }
    }

    fn ready() -> Self {
        let mut harness = Harness::new();
        harness.connect(Some(Session(1)));
        harness.assert_actions("");
        harness
    }

    /// Fills the quota of trials that wait at the supervisor; two more CPUs fit before trials wait
    /// in the agent.
    fn busy() -> Self {
        let mut harness = Harness::ready();
        let others = FILLER_FENCES.map(|fence| process(fence, &format!("o{fence}"), 2_000));
        harness.message_count(ToWorker::Start(others.collect()));
        harness.actions.clear();
        harness
    }

    fn stop_fillers(&mut self) {
        for fence in FILLER_FENCES {
            self.feed(AgentInput::ProcessStopped {
                fence: Fence(fence),
            });
        }
        self.message_count(ToWorker::Recorded(FILLER_FENCES.map(Fence).collect()));
        self.actions.clear();
    }

    fn connect(&mut self, local_session: Option<Session>) {
        self.stream += 1;
        self.message_count = 0;
        self.feed(AgentInput::Connected {
            stream: StreamNo(self.stream),
            local_session,
        });
    }

    fn feed(&mut self, input: AgentInput) {
        self.turn(vec![input]);
    }

    fn turn(&mut self, mut inputs: Vec<AgentInput>) {
        let boot = BootTime(self.seconds * 1_000_000);
        let mut out = Vec::new();
        self.agent.turn(
            Now {
                boot,
                wall: WallTime(7),
            },
            &mut inputs,
            &mut out,
        );
        self.agent.check();
        self.actions.extend(out.iter().map(describe));
    }

    fn input(&mut self, message: ToWorker) -> AgentInput {
        self.message_count += 1;
        let message = Sequenced {
            sequence: self.message_count,
            message,
        };
        AgentInput::Received {
            stream: StreamNo(self.stream),
            message,
        }
    }

    fn message_count(&mut self, message: ToWorker) {
        let input = self.input(message);
        self.feed(input);
    }

    fn respond_to_hello(&mut self, verdicts: &[(u64, LeaseVerdict)]) {
        let verdicts = verdicts
            .iter()
            .map(|(fence, verdict)| (Fence(*fence), *verdict))
            .collect();
        self.message_count(ToWorker::HelloResponse(HelloResponse {
            session: Session(2),
            verdicts,
        }));
    }

    fn advance(&mut self, seconds: u64) {
        self.seconds += seconds;
        self.turn(Vec::new());
    }

    fn end_process(&mut self, fence: u64, ending: TrialStatus) {
        self.feed(AgentInput::ProcessEnded(outcome(fence, ending)));
    }

    #[track_caller]
    fn assert_actions(&mut self, expected: &str) {
        assert_eq!(std::mem::take(&mut self.actions).join(", "), expected);
    }
}

fn describe(output: &AgentOutput) -> String {
    match output {
        AgentOutput::Send { message, .. } => match &message.message {
            FromWorker::Hello(hello) => {
                let held = hello
                    .held
                    .iter()
                    .map(|held| format!(" {}={:?}", held.fence, held.state));
                format!("hello{}", held.collect::<String>())
            }
            FromWorker::Heartbeat(_) => "beat".into(),
            FromWorker::AtBarrier(notice) => format!("at barrier {}", notice.fence),
            FromWorker::Requests(requests) => {
                format!("requests {}..{}", requests.first, requests.end())
            }
            FromWorker::QueryProgress(query) => format!("query {}", query.next_delivery),
            FromWorker::Idle(function) => {
                format!("idle {}", function.path.as_deref().unwrap_or("run"))
            }
            FromWorker::Started(started) => {
                format!(
                    "begun {:?}",
                    started.iter().map(|one| one.fence.0).collect::<Vec<_>>()
                )
            }
            FromWorker::Outcomes(outcomes) => {
                let one = |outcome: &Outcome| format!(" {}:{:?}", outcome.fence, outcome.status);
                format!("outcomes{}", outcomes.iter().map(one).collect::<String>())
            }
            FromWorker::Returned(returned) => {
                let one = returned
                    .iter()
                    .map(|one| format!(" {}:{}", one.fence, one.started));
                format!("returned{}", one.collect::<String>())
            }
        },
        AgentOutput::Close { reason, .. } => format!("leaves {reason:?}"),
        AgentOutput::Run(start) => format!("runs {}", start.fence),
        AgentOutput::PrefetchInputs(start) => format!("prefetches {}", start.fence),
        AgentOutput::Stop { fence, reason } => format!("stops {fence} {reason:?}"),
        AgentOutput::Forget(fences) => {
            format!(
                "forgets {:?}",
                fences.iter().map(|fence| fence.0).collect::<Vec<_>>()
            )
        }
        AgentOutput::Recall(fences) => {
            format!(
                "takes back {:?}",
                fences.iter().map(|fence| fence.0).collect::<Vec<_>>()
            )
        }
        AgentOutput::Progress(answer) => format!("progress {}", answer.query.fence),
        AgentOutput::ReleaseResidents(function) => {
            format!("releases {}", function.path.as_deref().unwrap_or("run"))
        }
        AgentOutput::PassBarrier(notice) => format!("passes barrier {}", notice.fence),
        AgentOutput::SetCleaningUp { is_cleaning_up, .. } => format!("cleanup {is_cleaning_up}"),
        AgentOutput::Rejoin => "rejoins".into(),
        AgentOutput::ExclusiveDeadline(at) => {
            format!("until {}.{}", at.0 / 1_000_000, at.0 / 100_000 % 10)
        }
    }
}

fn outcome(fence: u64, ending: TrialStatus) -> Outcome {
    Outcome {
        fence: Fence(fence),
        status: ending,
        started_at: WallTime(1),
        duration: Span(1),
        outputs: Vec::new(),
        artifacts: Vec::new(),
        metadata: Default::default(),
        log: None,
        last_lines: "".into(),
        usage: None,
    }
}

fn start_of(fence: u64, path: &str, function: Function, cpu_millis: u32) -> StartTrial {
    let task = Task {
        function,
        max_attempts: 1,
        backoff: None,
        time_limit: None,
        resources: Resources { cpu_millis },
        ..Task::default()
    };
    let name = TrialName {
        namespace: Namespace::DEFAULT,
        run: RunNo(1),
        run_id: RunId::new("r"),
        origin: Default::default(),
        tag: "".into(),
        scheduled_time: None,
        tracker_variables: Vec::new(),
        path: path.into(),
        node: NodeNo(0),
        attempt: 1,
        indices: Arc::from([]),
        maps: Arc::default(),
        call_identity: None,
        is_in_stream: false,
        granted: LogIndex(1),
    };
    StartTrial {
        fence: Fence(fence),
        name,
        task: Arc::new(task),
        scope: Default::default(),
        kinds: Default::default(),
        code_snapshot: None,
        preceding_steps: None,
        project: Arc::default(),
        in_place_snapshot: None,
        surroundings: Default::default(),
        reuse: Default::default(),
        has_namespaces: false,
        may_have_checkpoint: false,
        added_work: None,
        shared_gpu: None,
        rank: None,
        start_spacing: None,
        process: None,
        outdated_checkpoint: None,
        build_inputs: None,
        occurrence: None,
    }
}

fn noop(fence: u64) -> StartTrial {
    start_of(fence, &format!("n{fence}"), Function::Noop, 1_000)
}

fn process(fence: u64, path: &str, cpu_millis: u32) -> StartTrial {
    start_of(
        fence,
        path,
        Function::Process(TaskCommand::Argv(vec!["true".into()])),
        cpu_millis,
    )
}

#[test]
fn no_op_outcomes_of_one_turn_are_batched() {
    let mut harness = Harness::ready();
    let first = harness.input(ToWorker::Start(vec![noop(1), noop(2)]));
    let second = harness.input(ToWorker::Start(vec![noop(3)]));
    harness.turn(vec![first, second]);
    harness.assert_actions("outcomes 1:Succeeded 2:Succeeded 3:Succeeded");
    harness.message_count(ToWorker::Recorded(vec![Fence(1), Fence(2), Fence(3)]));
    harness.assert_actions("");
    assert!(harness.agent.is_idle());
}

#[test]
fn a_trial_is_started_reported_and_forgotten() {
    let mut harness = Harness::ready();
    harness.message_count(ToWorker::Start(vec![process(1, "a", 1_000)]));
    harness.assert_actions("runs 1");
    harness.feed(AgentInput::ProcessStarted {
        fence: Fence(1),
        at: WallTime(3),
    });
    harness.assert_actions("begun [1]");
    harness.end_process(1, TrialStatus::Failed(ExitReason::TimeLimit));
    harness.assert_actions("outcomes 1:Failed(TimeLimit)");
    harness.message_count(ToWorker::Recorded(vec![Fence(1)]));
    harness.assert_actions("forgets [1]");
    assert!(harness.agent.is_idle());
}

#[test]
fn small_trials_do_not_overtake_a_big_one_that_waits() {
    let mut harness = Harness::busy();
    let starts = vec![
        process(1, "a", 1_000),
        process(2, "b", 2_000),
        process(3, "c", 250),
    ];
    harness.message_count(ToWorker::Start(starts));
    harness.assert_actions("runs 1");
    harness.message_count(ToWorker::Start(vec![
        process(4, "d", 0),
        process(5, "e", 9_000),
    ]));
    harness.assert_actions("runs 4");
    harness.end_process(1, TrialStatus::Succeeded);
    harness.assert_actions("runs 2");
    harness.end_process(2, TrialStatus::Succeeded);
    harness.assert_actions("runs 3");

    // A trial that wants more CPUs than there are runs alone.
    harness.end_process(3, TrialStatus::Succeeded);
    harness.assert_actions("runs 5");
    harness.end_process(5, TrialStatus::Succeeded);
    harness.stop_fillers();

    // No trial waits any more, so the outcome is sent at once.
    harness.message_count(ToWorker::Start(vec![process(6, "f", 1_000)]));
    harness.end_process(6, TrialStatus::Succeeded);
    harness.assert_actions("runs 6, outcomes 6:Succeeded");
}

#[test]
fn a_trial_that_waits_at_the_supervisor_can_be_cancelled() {
    let mut harness = Harness::ready();
    let limit = 2 * (1 + u64::from(SUPERVISOR_QUEUE_FACTOR));
    let starts = (1..=limit + 1).map(|fence| process(fence, &format!("s{fence}"), 1_000));
    harness.message_count(ToWorker::Start(starts.collect()));
    let runs: Vec<String> = (1..=limit).map(|fence| format!("runs {fence}")).collect();
    harness.assert_actions(&runs.join(", "));
    harness.message_count(ToWorker::Cancel(vec![Fence(limit)]));
    harness.assert_actions(&format!("stops {limit} Cancelled"));
    harness.feed(AgentInput::ProcessNotStarted {
        fence: Fence(limit),
    });
    harness.assert_actions(&format!("runs {}, returned {limit}:false", limit + 1));
}

#[test]
fn outcomes_are_delayed_only_while_trials_wait() {
    let mut harness = Harness::busy();
    let starts: Vec<_> = (1..=9)
        .map(|fence| process(fence, &format!("s{fence}"), 1_000))
        .collect();
    harness.message_count(ToWorker::Start(starts));
    harness.assert_actions("runs 1, runs 2");
    harness.end_process(1, TrialStatus::Succeeded);
    harness.end_process(2, TrialStatus::Succeeded);
    harness.assert_actions("runs 3, runs 4");
    let due = harness.agent.next_wakeup();
    assert_eq!(
        due,
        Some(BootTime(harness.seconds * 1_000_000) + OUTCOME_BATCH_DELAY)
    );

    harness.seconds += 1;
    harness.turn(Vec::new());
    harness.assert_actions("outcomes 1:Succeeded 2:Succeeded");
}

#[test]
fn a_new_leader_receives_the_start_times_of_trials() {
    let mut harness = Harness::ready();
    harness.message_count(ToWorker::Start(vec![process(1, "a", 1_000)]));
    harness.feed(AgentInput::ProcessStarted {
        fence: Fence(1),
        at: WallTime(3),
    });
    harness.assert_actions("runs 1, begun [1]");
    harness.feed(AgentInput::Disconnected {
        stream: StreamNo(1),
    });
    harness.connect(None);
    harness.assert_actions("hello 1=Running");
    harness.respond_to_hello(&[(1, LeaseVerdict::Keep)]);
    harness.assert_actions("begun [1], beat");
}

#[test]
fn a_hello_lists_every_fence_and_nothing_follows_before_its_answer() {
    let mut harness = Harness::busy();
    let starts = vec![
        process(1, "a", 1_000),
        process(2, "b", 1_000),
        process(3, "c", 1_000),
    ];
    harness.message_count(ToWorker::Start(starts));
    harness.end_process(1, TrialStatus::Succeeded);
    harness.assert_actions("runs 1, runs 2, runs 3");
    harness.message_count(ToWorker::Start(vec![process(4, "d", 1_000)]));
    harness.feed(AgentInput::Disconnected {
        stream: StreamNo(1),
    });
    harness.connect(None);
    let others: Vec<_> = FILLER_FENCES
        .map(|fence| format!("{fence}=Running"))
        .collect();
    let others = others.join(" ");
    harness.assert_actions(&format!(
        "hello 1=Finished 2=Running 3=Running 4=Queued {others}"
    ));
    harness.end_process(2, TrialStatus::Succeeded);
    harness.feed(AgentInput::ProcessStarted {
        fence: Fence(4),
        at: WallTime(3),
    });
    harness.assert_actions("runs 4");
    harness.respond_to_hello(&[
        (1, LeaseVerdict::Report),
        (2, LeaseVerdict::Keep),
        (3, LeaseVerdict::Kill),
    ]);
    harness.assert_actions("stops 3 NotLeased, begun [4], outcomes 1:Succeeded 2:Succeeded, beat");

    // The exit of a process that we killed is not an outcome, even with code 0.
    harness.end_process(3, TrialStatus::Succeeded);
    harness.assert_actions("returned 3:true");
}

#[test]
fn an_older_stream_is_not_read() {
    let mut harness = Harness::ready();
    let late = harness.input(ToWorker::Start(vec![noop(1)]));
    harness.connect(None);
    harness.assert_actions("leaves Replaced, hello");
    harness.feed(late);
    harness.assert_actions("");
    harness.feed(AgentInput::Disconnected {
        stream: StreamNo(1),
    });
    harness.respond_to_hello(&[]);
    harness.assert_actions("beat");
}

#[test]
fn a_sequence_gap_or_timeout_closes_the_stream() {
    let mut harness = Harness::ready();
    harness.message_count += 1;
    harness.message_count(ToWorker::Start(vec![noop(1)]));
    harness.assert_actions("leaves OutOfOrder");
    harness.connect(None);
    harness.respond_to_hello(&[]);
    harness.assert_actions("hello, beat");
    harness.advance(5);
    harness.message_count(ToWorker::HeartbeatAck { number: 1 });
    harness.advance(5);
    harness.advance(5);
    harness.assert_actions("beat, beat, beat");
    harness.advance(4);
    harness.assert_actions("");
    harness.advance(1);
    harness.assert_actions("leaves Silent");
    assert_eq!(harness.agent.next_wakeup(), None);
}

#[test]
fn cancel_stops_running_trials_and_returns_waiting_ones() {
    let mut harness = Harness::busy();
    harness.message_count(ToWorker::Start(vec![
        process(1, "a", 2_000),
        process(2, "b", 1_000),
    ]));
    harness.assert_actions("runs 1");
    harness.message_count(ToWorker::Cancel(vec![Fence(1), Fence(2), Fence(3)]));
    harness.assert_actions("stops 1 Cancelled, returned 2:false 3:false");
    harness.message_count(ToWorker::Cancel(vec![Fence(1)]));
    harness.assert_actions("");

    // Even with exit code 0 after TERM, since its work may be half done.
    harness.end_process(1, TrialStatus::Succeeded);
    harness.advance(1);
    harness.assert_actions("outcomes 1:Cancelled");
}

#[test]
fn recall_returns_only_waiting_trials() {
    let mut harness = Harness::busy();
    harness.message_count(ToWorker::Start(vec![
        process(1, "a", 2_000),
        process(2, "b", 1_000),
    ]));
    harness.message_count(ToWorker::Recall(vec![Fence(1), Fence(2), Fence(9)]));
    // The supervisor knows whether the first one has started.
    harness.assert_actions("runs 1, takes back [1], returned 2:false");
    harness.message_count(ToWorker::Recorded(vec![Fence(2)]));
    harness.end_process(1, TrialStatus::Succeeded);
    harness.advance(1);
    harness.assert_actions("outcomes 1:Succeeded");
}

#[test]
fn two_fences_of_a_trial_never_run_concurrently() {
    let mut harness = Harness::ready();
    harness.message_count(ToWorker::Start(vec![process(5, "a", 1_000)]));
    harness.assert_actions("runs 5");
    harness.message_count(ToWorker::Start(vec![
        process(8, "a", 1_000),
        process(6, "b", 1_000),
    ]));
    harness.assert_actions("runs 6");

    // A fence older than one in the table never starts.
    harness.message_count(ToWorker::Start(vec![process(7, "a", 1_000)]));
    harness.assert_actions("returned 7:false");
    harness.message_count(ToWorker::Kill(vec![Fence(5)]));
    harness.assert_actions("stops 5 NotLeased");
    harness.feed(AgentInput::ProcessStopped { fence: Fence(5) });
    harness.assert_actions("runs 8, returned 5:true");
}

#[test]
fn a_repeated_start_is_answered_with_its_state() {
    let mut harness = Harness::ready();
    harness.message_count(ToWorker::Start(vec![process(1, "a", 1_000)]));
    harness.message_count(ToWorker::Start(vec![process(1, "a", 1_000)]));
    harness.assert_actions("runs 1");
    harness.end_process(1, TrialStatus::Succeeded);
    harness.message_count(ToWorker::Start(vec![process(1, "a", 1_000)]));
    harness.assert_actions("outcomes 1:Succeeded, outcomes 1:Succeeded");
}

#[test]
fn a_start_that_could_not_be_recorded_is_returned() {
    let mut harness = Harness::ready();
    harness.message_count(ToWorker::Start(vec![process(1, "a", 1_000)]));
    harness.feed(AgentInput::ProcessNotStarted { fence: Fence(1) });
    harness.assert_actions("runs 1, returned 1:false");
}

#[test]
fn a_stale_worker_finishes_running_trials_and_rejoins() {
    let mut harness = Harness::busy();
    harness.message_count(ToWorker::Start(vec![
        process(1, "a", 2_000),
        process(2, "b", 1_000),
    ]));
    harness.message_count(ToWorker::Stale);
    harness.assert_actions("runs 1");
    harness.message_count(ToWorker::Start(vec![noop(3)]));
    harness.assert_actions("returned 3:false");
    harness.stop_fillers();
    harness.end_process(1, TrialStatus::Succeeded);
    harness.assert_actions("outcomes 1:Succeeded");
    harness.message_count(ToWorker::Rejected(vec![Fence(1), Fence(3)]));
    harness.assert_actions("forgets [1], rejoins");
    harness.advance(1);
    harness.assert_actions("");
}

#[test]
fn a_new_daemon_restores_its_recorded_fences() {
    let mut harness = Harness::new();
    let record = |fence, state| RecoveredLease {
        tenant: Default::default(),
        fence: Fence(fence),
        run: RunNo(1),
        path: format!("p{fence}").into(),
        cpu_millis: 1_000,
        sequential_process: None,
        state,
    };

    harness.agent.restore([
        record(1, RecoveredState::Running { stopping: None }),
        record(
            2,
            RecoveredState::Finished(outcome(2, TrialStatus::Succeeded)),
        ),
        record(3, RecoveredState::Gone { started: true }),
        record(
            4,
            RecoveredState::Running {
                stopping: Some(StopCause::Cancelled),
            },
        ),
    ]);
    harness.connect(None);
    harness.assert_actions("hello 1=Running 2=Finished 3=Gone 4=Running");
    harness.end_process(4, TrialStatus::Failed(ExitReason::Signal(15)));
    harness.respond_to_hello(&[
        (2, LeaseVerdict::Report),
        (3, LeaseVerdict::Report),
        (4, LeaseVerdict::Cancel),
    ]);
    harness.assert_actions("outcomes 2:Succeeded 4:Cancelled, returned 3:true, beat");
    harness.message_count(ToWorker::Recorded(vec![Fence(2), Fence(3), Fence(4)]));
    harness.assert_actions("forgets [2, 3, 4]");
}

#[test]
fn an_oversized_outcome_becomes_a_failure() {
    let mut harness = Harness::ready();
    harness.message_count(ToWorker::Start(vec![process(1, "a", 1_000)]));
    let mut outcome = outcome(1, TrialStatus::Succeeded);
    let value = Value::text(&"x".repeat(70_000));
    outcome.outputs.push(OutputValue {
        name: "big".into(),
        value,
        source: OutputSource::File,
    });
    harness.feed(AgentInput::ProcessEnded(outcome));
    harness.assert_actions("runs 1, outcomes 1:Failed(InvalidOutput)");
}

#[test]
fn a_waiting_fence_is_returned_for_a_newer_one_of_its_trial() {
    let mut harness = Harness::busy();
    harness.message_count(ToWorker::Start(vec![
        process(1, "a", 2_000),
        process(2, "b", 1_000),
    ]));
    harness.message_count(ToWorker::Start(vec![process(3, "b", 1_000)]));
    harness.assert_actions("runs 1, returned 2:false");
    harness.end_process(1, TrialStatus::Succeeded);
    harness.assert_actions("runs 3");
}

#[test]
fn a_lost_lease_outweighs_a_cancelled_run() {
    let mut harness = Harness::ready();
    harness.message_count(ToWorker::Start(vec![
        process(1, "a", 1_000),
        process(2, "b", 1_000),
    ]));
    harness.message_count(ToWorker::Cancel(vec![Fence(1)]));
    harness.message_count(ToWorker::Kill(vec![Fence(1), Fence(2)]));
    harness
        .assert_actions("runs 1, runs 2, stops 1 Cancelled, stops 1 NotLeased, stops 2 NotLeased");
    harness.message_count(ToWorker::Cancel(vec![Fence(1), Fence(2)]));
    harness.assert_actions("");
    harness.end_process(1, TrialStatus::Succeeded);
    harness.end_process(2, TrialStatus::Succeeded);
    harness.assert_actions("returned 1:true, returned 2:true");
}

#[test]
fn shutdown_returns_unstarted_trials() {
    let mut harness = Harness::ready();
    harness.message_count(ToWorker::Start(vec![process(1, "a", 2_000)]));
    harness.feed(AgentInput::ShutDown);
    harness.assert_actions("runs 1, takes back [1]");
    harness.message_count(ToWorker::Start(vec![process(3, "c", 1_000)]));
    harness.assert_actions("returned 3:false");
}

#[test]
fn a_draining_worker_keeps_its_trials() {
    let mut harness = Harness::busy();
    harness.feed(AgentInput::Drain);
    harness.assert_actions("leaves Draining");
}

#[test]
fn an_evicted_trial_is_reported_only_after_its_process_has_ended() {
    let mut harness = Harness::ready();
    harness.message_count(ToWorker::Start(vec![process(1, "a", 2_000)]));
    let reason = StopCause::Evicted { grace: Span(1) };
    harness.feed(AgentInput::StopAll(reason));
    harness.assert_actions(&format!("runs 1, takes back [1], stops 1 {reason:?}"));

    harness.feed(AgentInput::StopAll(StopCause::NotLeased));
    harness.assert_actions("takes back [1], stops 1 NotLeased");
    harness.end_process(1, TrialStatus::Cancelled);
    harness.assert_actions("returned 1:true");
}
