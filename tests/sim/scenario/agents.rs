//! Messages to a worker that arrive twice, late, out of order, or after it killed the process.

use dagmar_leases::{Agent, AgentInput, AgentOutput};
use dagmar_types::graph::ExecutionGuarantees;
use dagmar_types::ids::{Fence, Session, StreamNo};
use dagmar_types::lease::{
    ExitReason, FromWorker, HelloResponse, ReturnedLease, Sequenced, StartTrial, ToWorker,
    TrialStatus,
};
use dagmar_types::limits::EXCLUSIVE_LEASE_TIME;
use dagmar_types::time::{BootTime, Now, Span};

use super::state_fixture::StateFixture;
use crate::executor::{outcome, wall_time};
use crate::worker::Worker;

const STREAM: StreamNo = StreamNo(1);

/// An agent with an answered hello, and all its outputs since.
struct AgentFixture {
    agent: Agent,
    now: BootTime,
    received: u64,
    outputs: Vec<AgentOutput>,
}

impl AgentFixture {
    fn new() -> Self {
        let agent = Agent::new(Worker::new(0, 4_000).identity());
        let mut fixture = AgentFixture {
            agent,
            now: BootTime(1_000_000),
            received: 0,
            outputs: Vec::new(),
        };
        fixture.step(AgentInput::Connected {
            stream: STREAM,
            local_session: None,
        });
        let answer = HelloResponse {
            session: Session(1),
            verdicts: Vec::new(),
        };
        fixture.receive(ToWorker::HelloResponse(answer));
        fixture
    }

    fn step(&mut self, input: AgentInput) {
        let now = Now {
            boot: self.now,
            wall: wall_time(self.now),
        };
        self.agent.turn(now, &mut vec![input], &mut self.outputs);
    }

    fn receive(&mut self, message: ToWorker) {
        self.received += 1;
        let message = Sequenced {
            sequence: self.received,
            message,
        };
        self.step(AgentInput::Received {
            stream: STREAM,
            message,
        });
    }

    fn receive_start(&mut self, fence: u64) {
        let fence = Fence(fence);
        self.receive(ToWorker::Start(vec![StartTrial {
            fence,
            ..start_message(ExecutionGuarantees::default())
        }]));
    }

    /// Fences for which the agent asked for a process.
    fn started_fences(&self) -> Vec<u64> {
        let started_fences = self.outputs.iter().filter_map(|output| match output {
            AgentOutput::Run(start) => Some(start.fence.0),
            _ => None,
        });
        started_fences.collect()
    }

    fn sent_messages(&self) -> impl Iterator<Item = &FromWorker> {
        self.outputs.iter().filter_map(|output| match output {
            AgentOutput::Send { message, .. } => Some(&message.message),
            _ => None,
        })
    }
}

/// A start message; every fence is for the same trial.
pub fn start_message(guarantees: ExecutionGuarantees) -> StartTrial {
    let mut fixture = StateFixture::new();
    fixture.register(Worker::new(0, 1_000).id, 1, Vec::new());
    let granted = fixture.submit(guarantees);
    let (worker, fence) = granted[0];
    fixture
        .state
        .start_message(worker, fence)
        .expect("the trial is leased")
}

#[test]
fn a_repeated_fence_is_started_once() {
    let mut fixture = AgentFixture::new();
    fixture.receive_start(3);
    fixture.receive_start(3);
    fixture.step(AgentInput::ProcessEnded(outcome(
        Fence(3),
        TrialStatus::Succeeded,
        fixture.now,
    )));
    assert_eq!(fixture.started_fences(), [3]);
}

#[test]
fn an_older_fence_is_not_started() {
    let mut fixture = AgentFixture::new();
    fixture.receive_start(5);
    fixture.step(AgentInput::ProcessEnded(outcome(
        Fence(5),
        TrialStatus::Succeeded,
        fixture.now,
    )));
    fixture.receive_start(3);
    assert_eq!(fixture.started_fences(), [5], "the older lease has ended");
}

#[test]
fn a_newer_fence_waits_for_the_process_of_the_older() {
    let mut fixture = AgentFixture::new();
    fixture.receive_start(3);
    fixture.receive_start(5);
    assert_eq!(
        fixture.started_fences(),
        [3],
        "the older process is still running"
    );

    fixture.step(AgentInput::ProcessEnded(outcome(
        Fence(3),
        TrialStatus::Succeeded,
        fixture.now,
    )));
    assert_eq!(fixture.started_fences(), [3, 5]);
}

#[test]
fn a_process_killed_by_the_worker_has_no_outcome() {
    let mut fixture = AgentFixture::new();
    fixture.receive_start(3);
    fixture.step(AgentInput::ProcessStarted {
        fence: Fence(3),
        at: wall_time(fixture.now),
    });
    fixture.receive(ToWorker::Kill(vec![Fence(3)]));
    let killed = TrialStatus::Failed(ExitReason::Signal(15));
    fixture.step(AgentInput::ProcessEnded(outcome(
        Fence(3),
        killed,
        fixture.now,
    )));
    let outcomes = fixture
        .sent_messages()
        .filter(|message| matches!(message, FromWorker::Outcomes(_)));
    assert_eq!(
        outcomes.count(),
        0,
        "a kill by the worker is reported as an outcome"
    );

    let returned = fixture.sent_messages().filter_map(|message| match message {
        FromWorker::Returned(returned) => Some(returned[..].to_vec()),
        _ => None,
    });
    let expected = ReturnedLease::new(Fence(3), true);
    assert_eq!(
        returned.flatten().collect::<Vec<_>>(),
        [expected],
        "the lease is returned as started"
    );
}

#[test]
fn a_deadline_counts_from_when_the_heartbeat_was_sent() {
    let mut fixture = AgentFixture::new();
    let sent_at = fixture.now;
    fixture.now = fixture.now + Span::from_secs(4);
    fixture.receive(ToWorker::HeartbeatAck { number: 1 });
    let deadlines = fixture.outputs.iter().filter_map(|output| match output {
        AgentOutput::ExclusiveDeadline(at) => Some(*at),
        _ => None,
    });
    assert_eq!(
        deadlines.collect::<Vec<_>>(),
        [sent_at + EXCLUSIVE_LEASE_TIME]
    );
}

#[test]
fn no_exclusive_trial_starts_before_an_acknowledgement() {
    let mut fixture = AgentFixture::new();
    let exclusive = start_message(ExecutionGuarantees {
        exclusive: true,
        at_most_once: false,
    });
    let fence = exclusive.fence.0;
    fixture.receive(ToWorker::Start(vec![exclusive]));
    assert!(
        fixture.started_fences().is_empty(),
        "no deadline is set yet"
    );

    fixture.receive(ToWorker::HeartbeatAck { number: 1 });
    assert_eq!(fixture.started_fences(), [fence]);
}
