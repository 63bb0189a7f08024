//! Streams with lost, miscounted or early messages, and streams of a duplicated worker.

use dagmar_raft::member::{Member, MemberConfig, MemberOutput, SnapshotPolicy, StreamEvent};
use dagmar_raft::replica::{ELECTION_TIMEOUT, RecoveredLog, ReplicaConfig};
use dagmar_state_machine::command::Command;
use dagmar_state_machine::leader::CloseReason;
use dagmar_state_machine::{State, stored};
use dagmar_types::graph::ExecutionGuarantees;
use dagmar_types::ids::{Fence, Incarnation, ReplicaId, Session, StreamNo, WorkerId};
use dagmar_types::lease::{
    FromWorker, Heartbeat, HeldFence, Hello, LeaseState, ReturnedLease, Sequenced, ToWorker,
    TrialStatus,
};
use dagmar_types::time::{BootTime, Now, Span};

use super::state_fixture::{LOST_AFTER, submission};
use crate::executor::{outcome, wall_time};

const STREAM: StreamNo = StreamNo(1);
const SECOND: StreamNo = StreamNo(2);
const THIRD: StreamNo = StreamNo(3);
const WORKER: WorkerId = WorkerId(7);
const NOW: BootTime = BootTime(1_000_000);

/// A single replica that is the leader, with all its messages and entries.
struct LeaderFixture {
    member: Member<(), ()>,
    sent: Vec<(StreamNo, ToWorker)>,
    closed: Vec<CloseReason>,
    committed: Vec<Command>,
    now: BootTime,
}

impl LeaderFixture {
    fn new() -> Self {
        let id = ReplicaId(1);
        let config = MemberConfig {
            replica: ReplicaConfig {
                id,
                seed: 1,
                boot_nonce: 1,
            },
            election_timeout: ELECTION_TIMEOUT,
            lost_after: Some(Span::from_secs(60)),
            local_worker: None,
            snapshots: SnapshotPolicy::default(),
        };
        let recovered = RecoveredLog::bootstrap(&[id]);
        let member = Member::new(config, recovered, State::new(), now_at(NOW));
        let mut member = member.expect("a new log is consistent");
        member.campaign();
        let sent = Vec::new();
        let closed = Vec::new();
        let committed = Vec::new();
        let mut fixture = LeaderFixture {
            member,
            sent,
            closed,
            committed,
            now: NOW,
        };
        fixture.settle();
        fixture
    }

    fn receive(&mut self, stream: StreamNo, number: u64, message: FromWorker) {
        let message = Sequenced {
            sequence: number,
            message,
        };
        self.member
            .on_stream_event(stream, StreamEvent::Message(message));
    }

    fn connect(&mut self, stream: StreamNo, incarnation: u64) {
        self.connect_holding(stream, incarnation, &[]);
    }

    fn connect_holding(
        &mut self,
        stream: StreamNo,
        incarnation: u64,
        held: &[(Fence, LeaseState)],
    ) {
        self.member.on_stream_event(stream, StreamEvent::Opened);
        let hello = Hello {
            worker: WORKER,
            incarnation: Incarnation {
                number: incarnation,
                nonce: incarnation,
            },
            name: "worker".into(),
            cpu_millis: 1_000,
            labels: Vec::new(),
            held: held
                .iter()
                .map(|(fence, state)| HeldFence {
                    fence: *fence,
                    state: *state,
                })
                .collect(),
            ..Hello::default()
        };
        self.receive(stream, 0, FromWorker::Hello(Box::new(hello)));
    }

    /// Runs the replica until there is nothing to do. Its disk is instantaneous.
    fn settle(&mut self) {
        let now = now_at(self.now);
        while let Some(output) = self.member.next_output(now) {
            match output {
                MemberOutput::Persist(persist) => self.member.on_persisted(now, persist.token),
                MemberOutput::Applied(entry) => {
                    let batch = entry.bytes.map(|bytes| stored::decode_batch(&bytes));
                    let commands = batch.map(|batch| batch.expect("it was applied").commands);
                    self.committed.extend(commands.into_iter().flatten());
                }
                MemberOutput::ToWorker { stream, message } => {
                    self.sent.push((stream, message.message))
                }
                MemberOutput::CloseWorker { reason, .. } => self.closed.push(reason),
                _ => {}
            }
        }
    }

    /// Lets time pass in steps of a tenth of a second.
    fn run_for(&mut self, span: Span) {
        let until = self.now + span;
        while self.now < until {
            self.now = self.now + Span::from_millis(100);
            self.settle();
        }
    }

    fn stale_streams(&self) -> Vec<StreamNo> {
        let stale = self
            .sent
            .iter()
            .filter(|(_, message)| matches!(message, ToWorker::Stale));
        stale.map(|(stream, _)| *stream).collect()
    }

    /// The session in the last answer to a hello.
    fn session(&self) -> Session {
        let mut answers = self.sent.iter().filter_map(|(_, message)| match message {
            ToWorker::HelloResponse(answer) => Some(answer.session),
            _ => None,
        });
        answers.next_back().expect("a hello is answered")
    }
}

fn now_at(boot: BootTime) -> Now {
    Now {
        boot,
        wall: wall_time(boot),
    }
}

#[test]
fn messages_after_a_hello_wait_for_its_answer() {
    let mut fixture = LeaderFixture::new();
    fixture.connect(STREAM, 1);
    let early = outcome(Fence(9), TrialStatus::Succeeded, NOW);
    fixture.receive(STREAM, 1, FromWorker::Outcomes(vec![early]));
    fixture.settle();
    let proposed = fixture.committed.iter();
    let outcomes = proposed.filter(|command| matches!(command, Command::Outcomes { .. }));
    assert_eq!(
        outcomes.count(),
        1,
        "the message after the hello is committed"
    );
}

#[test]
fn a_checksum_mismatch_closes_the_stream() {
    let mut fixture = LeaderFixture::new();
    fixture.connect(STREAM, 1);
    fixture.settle();
    let heartbeat = Heartbeat {
        received: 0,
        sent: 0,
        started_checksum: 1,
    };
    fixture.receive(STREAM, 1, FromWorker::Heartbeat(heartbeat));
    fixture.settle();
    assert_eq!(
        fixture.closed,
        [CloseReason::ChecksumMismatch],
        "the worker started an unknown trial"
    );
}

#[test]
fn a_missing_message_closes_the_stream() {
    let mut fixture = LeaderFixture::new();
    fixture.connect(STREAM, 1);
    fixture.settle();
    fixture.receive(STREAM, 2, FromWorker::Started(Vec::new()));
    fixture.settle();
    assert_eq!(
        fixture.closed,
        [CloseReason::OutOfOrder],
        "a message is missing"
    );
}

#[test]
fn an_older_incarnation_is_rejected_as_stale() {
    let mut fixture = LeaderFixture::new();
    fixture.connect(STREAM, 1);
    fixture.settle();
    fixture.connect(SECOND, 2);
    fixture.settle();
    assert_eq!(
        fixture.stale_streams(),
        [STREAM],
        "the connected incarnation is stale"
    );

    fixture.connect(THIRD, 1);
    fixture.settle();
    assert_eq!(
        fixture.stale_streams(),
        [STREAM, THIRD],
        "it is still stale when it reconnects"
    );
}

#[test]
fn a_heartbeat_of_an_unready_worker_closes_the_stream() {
    let mut fixture = LeaderFixture::new();
    fixture.connect(STREAM, 1);
    fixture.settle();
    let session = fixture.session();
    let heartbeat = |sent| {
        FromWorker::Heartbeat(Heartbeat {
            received: 1,
            sent,
            started_checksum: 0,
        })
    };

    fixture.receive(STREAM, 1, heartbeat(0));
    fixture.settle();
    assert_eq!(fixture.closed, [], "the worker is ready");

    fixture.member.propose(
        Command::WorkerSuspended {
            worker: WORKER,
            session,
        },
        None,
    );
    fixture.settle();
    fixture.receive(STREAM, 2, heartbeat(1));
    fixture.settle();
    assert_eq!(
        fixture.closed,
        [CloseReason::NotReady],
        "only a new hello makes the worker ready"
    );
}

#[test]
fn a_lost_worker_does_not_get_returned_leases_back() {
    let mut fixture = LeaderFixture::new();
    fixture.connect(STREAM, 1);
    fixture.settle();
    fixture.member.propose(
        Command::Submit(submission(1, 2, ExecutionGuarantees::default(), 500)),
        None,
    );
    fixture.settle();
    fixture.member.on_stream_event(STREAM, StreamEvent::Closed);
    fixture.run_for(Span(LOST_AFTER.0 + 20_000_000));
    let first = Fence(1);
    let second = Fence(2);
    fixture.connect_holding(
        SECOND,
        1,
        &[(first, LeaseState::Running), (second, LeaseState::Finished)],
    );
    fixture.settle();
    let returned = vec![ReturnedLease::new(first, true)];
    fixture.receive(SECOND, 1, FromWorker::Returned(returned));
    fixture.receive(
        SECOND,
        2,
        FromWorker::Outcomes(vec![outcome(second, TrialStatus::Succeeded, NOW)]),
    );
    fixture.settle();
    let is_lost = |command: &Command| matches!(command, Command::WorkerLost { .. });
    assert!(
        fixture.committed.iter().any(is_lost),
        "the worker was declared lost"
    );

    let lease = fixture.member.state().lease(first);
    assert_eq!(lease, None, "the returned lease is not regained");
}
