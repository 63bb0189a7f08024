//! Tests of the leader alone over the real state: its proposals, messages and closed streams.

mod ownership;
mod resident_release;

use dagmar_scheduler::command::{SubmitRun, WorkerHello};
use dagmar_state_types::effect::ApplyOutput;
use dagmar_state_types::payload::{Payload, encode_parameters};
use dagmar_types::graph::{self, Function, Graph, NodeKind, Resources, SectionBuilder, Task};
use dagmar_types::ids::{Fence, Incarnation, RequestId, RunId, TaskNo};
use dagmar_types::lease::{
    HeldFence, Hello, LeaseState, Outcome, StartedTrial, StepRequest, StepRequests, TrialStatus,
};
use dagmar_types::limits::WORKER_HEARTBEAT_INTERVAL;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::WallTime;

use super::*;
use crate::State;

mod workers;

const WORKER: WorkerId = WorkerId(7);

/// A leader with its state; proposals are applied only when the test says so.
struct Harness {
    leader: Leader,
    state: State,
    term: Term,
    index: u64,
    seconds: u64,
    proposed: Vec<Command>,
    rounds: Vec<u64>,
    streams: SortedMap<u64, u64>,
    actions: Vec<String>,
}

impl Harness {
    fn new() -> Self {
        Harness {
            leader: Leader::new(Term(1), None),
            state: State::new(),
            term: Term(1),
            index: 0,
            seconds: 100,
            proposed: vec![Command::leader_up()],
            rounds: Vec::new(),
            streams: SortedMap::new(),
            actions: Vec::new(),
        }
    }

    /// A leader with a ready worker over stream 1.
    fn ready() -> Self {
        let mut harness = Harness::new();
        harness.apply();
        harness.send_hello(1, 1, &[]);
        harness.confirm();
        harness.apply();
        harness.apply();
        harness.actions.clear();
        harness
    }

    fn now(&self) -> LeaderTime {
        LeaderTime {
            boot: BootTime(self.seconds * 1_000_000),
            log: LogTime(self.seconds * 1_000_000),
        }
    }

    fn turn(&mut self, inputs: Vec<LeaderInput>) {
        let mut inputs = inputs;
        let mut out = Vec::new();
        self.leader
            .turn(self.now(), &mut inputs, &self.state, &mut out);
        self.leader.update_running(&self.state);
        self.leader.check_running(&self.state);
        self.leader.check();
        self.record_outputs(out);
    }

    fn record_outputs(&mut self, out: Vec<LeaderOutput>) {
        for output in out {
            match output {
                LeaderOutput::Propose(command) => {
                    self.actions
                        .push(format!("proposes {}", describe_command(&command)));
                    self.proposed.push(command);
                }
                LeaderOutput::Confirm { round } => self.rounds.push(round),
                LeaderOutput::CloseStream { stream, reason } => {
                    self.actions.push(format!("closes {stream} {reason:?}"));
                }
                LeaderOutput::Send { stream, message } => {
                    self.actions
                        .push(format!("{stream}: {}", describe_message(&message.message)));
                }
            }
        }
    }

    /// Applies all proposals as one entry.
    fn apply(&mut self) {
        let commands = std::mem::take(&mut self.proposed);
        self.apply_all(commands);
    }

    fn apply_all(&mut self, commands: Vec<Command>) {
        self.index += 1;
        let position = LogPosition {
            index: LogIndex(self.index),
            term: self.term,
        };
        let batch = CommandBatch {
            term: self.term,
            at: self.now().log,
            wall: WallTime(0),
            commands,
        };
        let mut applied = ApplyOutput::default();
        let mut out = Vec::new();
        self.leader.on_committed(position, &batch);
        self.state.apply(position, batch, &mut applied);
        self.leader
            .on_applied(position.index, &applied.effects, &self.state, &mut out);
        self.leader.update_running_after(&applied, &self.state);
        self.leader.check_running(&self.state);
        self.leader.check();
        self.record_outputs(out);
    }

    /// The running trials of the first run.
    fn running_trials(&self) -> &dagmar_interpreter::query::RunningTrials {
        let run = self.state.runs().next().expect("a run was submitted");
        self.leader
            .view(self.now().log)
            .running_trials(run.number())
    }

    fn confirm(&mut self) {
        let index = LogIndex(self.index);
        let rounds = std::mem::take(&mut self.rounds);
        self.turn(
            rounds
                .into_iter()
                .map(|round| LeaderInput::Confirmed { round, index })
                .collect(),
        );
    }

    fn send_hello(&mut self, stream: u64, incarnation: u64, held: &[(u64, LeaseState)]) {
        self.send_hello_as(WORKER, stream, incarnation, held);
    }

    fn send_hello_as(
        &mut self,
        worker: WorkerId,
        stream: u64,
        incarnation: u64,
        held: &[(u64, LeaseState)],
    ) {
        let held = held.iter().map(|(fence, state)| HeldFence {
            fence: Fence(*fence),
            state: *state,
        });
        let hello = Hello {
            worker,
            incarnation: Incarnation {
                number: incarnation,
                nonce: 1,
            },
            name: "w".into(),
            cpu_millis: 2_000,
            labels: Vec::new(),
            held: held.collect(),
            ..Hello::default()
        };
        self.streams.insert(stream, 0);
        let message = Sequenced {
            sequence: 0,
            message: FromWorker::Hello(Box::new(hello)),
        };
        let stream = StreamNo(stream);
        self.turn(vec![
            LeaderInput::StreamOpened { stream },
            LeaderInput::Received { stream, message },
        ]);
    }

    fn send_message(&mut self, stream: u64, message: FromWorker) {
        let input = self.next_input(stream, message);
        self.turn(vec![input]);
    }

    fn next_input(&mut self, stream: u64, message: FromWorker) -> LeaderInput {
        let number = self.streams.entry(stream).or_default();
        *number += 1;
        let message = Sequenced {
            sequence: *number,
            message,
        };
        LeaderInput::Received {
            stream: StreamNo(stream),
            message,
        }
    }

    fn send_heartbeat(&mut self, stream: u64, running: &[u64]) {
        let sent = self.streams.get(&stream).copied().unwrap_or_default();
        let checksum = running
            .iter()
            .fold(0, |sum, fence| sum ^ Fence(*fence).hash());
        self.send_message(
            stream,
            FromWorker::Heartbeat(Heartbeat {
                received: 0,
                sent,
                started_checksum: checksum,
            }),
        );
    }

    fn advance(&mut self, seconds: u64) {
        self.seconds += seconds;
        self.turn(Vec::new());
    }

    /// Submits a run of `steps` independent no-ops.
    fn submit(&mut self, steps: u32) {
        let submit = submission(steps);
        self.apply_all(vec![Command::Submit(submit)]);
    }

    #[track_caller]
    fn assert_actions(&mut self, expected: &str) {
        assert_eq!(std::mem::take(&mut self.actions).join(", "), expected);
    }
}

fn describe_command(command: &Command) -> String {
    match command {
        Command::Hello(hello) => format!("Hello {}", hello.incarnation.number),
        Command::WorkerReady {
            reacquire: regains, ..
        } if regains.is_empty() => "Ready".into(),
        Command::WorkerReady {
            reacquire: regains, ..
        } => format!("Ready {regains:?}"),
        Command::WorkerSuspended { .. } => "Suspended".into(),
        Command::WorkerLost {
            started, unsent, ..
        } => format!("Lost {started:?} {unsent:?}"),
        Command::Outcomes { outcomes, .. } => format!("Outcomes {}", outcomes.len()),
        Command::Returned { returned, .. } => format!("Returned {}", returned.len()),
        other => format!("{other:?}"),
    }
}

fn describe_message(message: &ToWorker) -> String {
    let list = |fences: &[Fence]| format!("{:?}", fences.iter().map(|f| f.0).collect::<Vec<_>>());
    match message {
        ToWorker::HelloResponse(answer) => {
            let describe = |(fence, verdict): &(Fence, _)| format!(" {fence}={verdict:?}");
            format!(
                "answer{}",
                answer.verdicts.iter().map(describe).collect::<String>()
            )
        }
        ToWorker::HeartbeatAck { number } => format!("acknowledged {number}"),
        ToWorker::Start(starts) => {
            format!(
                "start {}",
                list(&starts.iter().map(|start| start.fence).collect::<Vec<_>>())
            )
        }
        ToWorker::Recorded(fences) => format!("recorded {}", list(fences)),
        ToWorker::Rejected(fences) => format!("refused {}", list(fences)),
        ToWorker::Cancel(fences) => format!("cancel {}", list(fences)),
        ToWorker::Kill(fences) => format!("kill {}", list(fences)),
        ToWorker::Recall(fences) => format!("recall {}", list(fences)),
        ToWorker::Stale => "stale".into(),
        ToWorker::Progress(answer) => format!("progress {}", answer.query.fence),
        ToWorker::PassBarrier(notice) => format!("pass barrier {}", notice.fence),
        ToWorker::Release(function) => {
            format!("release {}", function.path.as_deref().unwrap_or("run"))
        }
    }
}

fn submission(steps: u32) -> SubmitRun {
    let mut graph = Graph {
        name: "g".into(),
        ..Graph::default()
    };
    graph.tasks.push(Task {
        function: Function::Noop,
        max_attempts: 1,
        backoff: None,
        time_limit: None,
        resources: Resources::default(),
        guarantees: Default::default(),
        mutex: None,
        ..Task::default()
    });
    let mut section = SectionBuilder::default();
    for step in 0..steps {
        section.node(&format!("s{step}"), NodeKind::Task(TaskNo(0)), true);
    }

    graph.sections.push(section.finish());
    SubmitRun {
        request: RequestId(1),
        run: RunId::new("r"),
        is_generated_id: false,
        tag: String::new(),
        graph: Payload::Inline(graph::encode(&graph.finish())),
        parameters: Payload::Inline(encode_parameters(&[])),
        context: Default::default(),
        history: Default::default(),
    }
}

fn outcome(fence: u64) -> Outcome {
    Outcome {
        fence: Fence(fence),
        status: TrialStatus::Succeeded,
        started_at: WallTime(0),
        duration: Span(1),
        outputs: Vec::new(),
        artifacts: Vec::new(),
        metadata: Default::default(),
        log: None,
        last_lines: "".into(),
        usage: None,
    }
}

fn outcomes(fences: &[u64]) -> FromWorker {
    FromWorker::Outcomes(fences.iter().map(|fence| outcome(*fence)).collect())
}

#[test]
fn a_leader_sets_no_timer_before_its_first_entry() {
    let mut harness = Harness::new();
    harness.turn(Vec::new());
    assert!(harness.leader.next_wakeup() > harness.now().boot + WORKER_HEARTBEAT_INTERVAL);
    harness.apply();
    assert!(harness.leader.next_wakeup() <= harness.now().boot + WORKER_HEARTBEAT_INTERVAL);
}

#[test]
fn a_hello_is_answered_after_leader_up_quorum_and_registration() {
    let mut harness = Harness::new();
    harness.send_hello(1, 1, &[]);
    harness.assert_actions("");
    harness.apply();
    harness.assert_actions("");
    harness.confirm();
    harness.assert_actions("proposes Hello 1");
    harness.apply();
    harness.assert_actions("proposes Ready, 1: answer");
    harness.apply();
    harness.submit(2);
    harness.assert_actions("1: start [1, 2]");
}

#[test]
fn finished_trials_are_recorded_before_their_worker_is_ready_again() {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.turn(vec![LeaderInput::StreamClosed {
        stream: StreamNo(1),
    }]);
    harness.assert_actions("1: start [1, 2]");
    harness.send_hello(2, 1, &[(1, LeaseState::Finished)]);
    harness.assert_actions("");
    harness.confirm();

    // The start of 2 got lost with its stream.
    harness.assert_actions("2: answer 1=Report, 2: start [2]");
    harness.send_message(2, outcomes(&[1]));
    harness.assert_actions("proposes Outcomes 1");
    harness.apply();
    harness.assert_actions("proposes Ready, 2: recorded [1]");
}

#[test]
fn a_hello_is_not_answered_while_its_worker_has_pending_commands() {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.send_message(1, outcomes(&[1]));
    harness.turn(vec![LeaderInput::StreamClosed {
        stream: StreamNo(1),
    }]);
    harness.send_hello(2, 1, &[(1, LeaseState::Finished), (2, LeaseState::Running)]);
    harness.confirm();
    harness.assert_actions("1: start [1, 2], proposes Outcomes 1");
    harness.apply();
    harness.assert_actions("2: answer 1=Report 2=Keep");
}

#[test]
fn a_cancelled_trial_is_never_started_again() {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.turn(vec![LeaderInput::StreamClosed {
        stream: StreamNo(1),
    }]);
    let request = RequestId(2);
    let run = RunId::new("r");
    harness.apply_all(vec![Command::Cancel {
        namespace: Namespace::DEFAULT,
        request,
        run,
        reason: "enough".into(),
    }]);
    harness.send_hello(2, 1, &[(1, LeaseState::Running)]);
    harness.confirm();
    harness.assert_actions("1: start [1, 2], proposes Ready, 2: answer 1=Cancel, 2: cancel [2]");
    harness.send_message(
        2,
        FromWorker::Returned(vec![ReturnedLease::new(Fence(2), false)]),
    );
    harness.apply();
    harness.assert_actions("proposes Returned 1, 2: recorded [2]");
}

#[test]
fn outcomes_of_one_turn_are_batched_up_to_the_size_limit() {
    let mut harness = Harness::ready();
    let inputs = (1..=3)
        .map(|fence| harness.next_input(1, outcomes(&[fence])))
        .collect();
    harness.turn(inputs);
    harness.assert_actions("proposes Outcomes 3");
    let large = |fence| Outcome {
        last_lines: "x".repeat(60 << 10).into(),
        ..outcome(fence)
    };
    harness.send_message(1, FromWorker::Outcomes((4..=6).map(large).collect()));
    harness.assert_actions("proposes Outcomes 2, proposes Outcomes 1");
    let larger = Outcome {
        last_lines: "x".repeat(70 << 10).into(),
        ..outcome(7)
    };
    harness.send_message(1, FromWorker::Outcomes(vec![larger]));
    harness.assert_actions("closes 1 LimitExceeded");
}

#[test]
fn a_heartbeat_is_acknowledged_after_a_round_that_started_later() {
    let mut harness = Harness::ready();
    harness.advance(5);
    harness.send_heartbeat(1, &[]);
    harness.assert_actions("");
    harness.send_heartbeat(1, &[]);
    // The round counts for the first alone.
    harness.confirm();
    harness.assert_actions("1: acknowledged 1");
    harness.advance(1);
    harness.confirm();
    harness.assert_actions("1: acknowledged 2");
}

#[test]
fn heartbeats_are_not_acknowledged_while_a_suspension_is_pending() {
    let mut harness = Harness::ready();
    harness.advance(10);
    harness.assert_actions("proposes Suspended");
    harness.send_heartbeat(1, &[]);
    harness.confirm();
    harness.assert_actions("");
    harness.apply();
    harness.send_heartbeat(1, &[]);
    harness.assert_actions("closes 1 NotReady");
}

#[test]
fn requests_of_steps_do_not_keep_a_suspended_worker_from_reconnecting() {
    let mut harness = Harness::ready();
    harness.advance(10);
    harness.send_heartbeat(1, &[]);
    harness.apply();
    harness.assert_actions("proposes Suspended");

    let requests = StepRequests {
        fence: Fence(1),
        first: 0,
        requests: vec![StepRequest::Wait],
    };
    harness.send_message(1, FromWorker::Requests(requests));
    assert_eq!(harness.proposed.len(), 1);
    harness.actions.clear();

    harness.send_heartbeat(1, &[]);
    harness.assert_actions("closes 1 NotReady");
}

#[test]
fn a_checksum_mismatch_closes_the_stream() {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.send_message(
        1,
        FromWorker::Started(vec![StartedTrial {
            fence: Fence(1),
            started_at: WallTime(0),
        }]),
    );
    harness.send_heartbeat(1, &[1]);
    harness.assert_actions("1: start [1, 2]");
    harness.send_message(1, outcomes(&[1]));
    harness.send_heartbeat(1, &[1]);
    harness.assert_actions("proposes Outcomes 1, closes 1 ChecksumMismatch");
}

#[test]
fn a_disconnected_worker_is_suspended_after_the_grace_period() {
    let mut harness = Harness::ready();
    harness.turn(vec![LeaderInput::StreamClosed {
        stream: StreamNo(1),
    }]);
    harness.advance(1);
    harness.assert_actions("");
    harness.send_hello(2, 1, &[]);
    harness.advance(2);
    harness.assert_actions("");
    harness.confirm();
    harness.apply();
    harness.assert_actions("proposes Ready, 2: answer");
    harness.turn(vec![LeaderInput::StreamClosed {
        stream: StreamNo(2),
    }]);
    harness.advance(2);
    harness.assert_actions("proposes Suspended");
}

#[test]
fn a_disconnected_worker_loses_its_leases_after_the_timeout() {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.send_message(
        1,
        FromWorker::Started(vec![StartedTrial {
            fence: Fence(1),
            started_at: WallTime(0),
        }]),
    );
    harness.turn(vec![LeaderInput::StreamClosed {
        stream: StreamNo(1),
    }]);
    harness.advance(2);
    harness.apply();
    harness.assert_actions("1: start [1, 2], proposes Suspended");
    harness.advance(299);
    harness.assert_actions("");
    harness.advance(6);
    harness.assert_actions("proposes Lost [Fence(1)] []");
    harness.advance(6);
    harness.assert_actions("");
    harness.apply();
    harness.advance(6);
    harness.assert_actions("");
}

#[test]
fn a_newer_incarnation_makes_the_older_one_stale() {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.send_hello(2, 2, &[]);
    harness.confirm();
    harness.assert_actions("1: start [1, 2], proposes Hello 2");
    harness.apply();
    harness.apply();
    harness.assert_actions("proposes Ready, 1: stale, 2: answer, 2: start [3, 4]");

    // The stale worker's leases are no longer its own to return, but its outcomes may count.
    harness.send_message(
        1,
        FromWorker::Returned(vec![ReturnedLease::new(Fence(2), false)]),
    );
    harness.send_message(1, outcomes(&[1]));
    harness.assert_actions("1: refused [2], proposes Outcomes 1");
    harness.apply();
    harness.assert_actions("1: refused [1], 2: refused [1]");
}

#[test]
fn effects_of_an_earlier_leader_are_not_performed() {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.assert_actions("1: start [1, 2]");

    // Another leader of the same state, before its own first entry.
    let older = std::mem::replace(&mut harness.leader, Leader::new(Term(2), None));
    drop(older);
    harness.apply_all(vec![Command::Outcomes {
        worker: WORKER,
        outcomes: vec![outcome(1)],
    }]);
    harness.assert_actions("");
    harness.term = Term(2);
    harness.send_hello(2, 1, &[(1, LeaseState::Finished), (2, LeaseState::Running)]);
    harness.assert_actions("");
    harness.apply_all(vec![Command::leader_up()]);
    harness.assert_actions("");
    harness.confirm();
    harness.assert_actions("2: answer 1=Report 2=Keep");
    harness.send_message(2, outcomes(&[1]));
    harness.apply();
    harness.assert_actions("proposes Outcomes 1, proposes Ready, 2: recorded [1]");
}

#[test]
fn an_in_process_worker_gets_work_from_the_first_entry() {
    let mut harness = Harness::new();
    let stream = StreamNo(1);
    let incarnation = Incarnation {
        number: 1,
        nonce: 1,
    };
    let session = harness
        .leader
        .open_local_session(harness.now(), stream, WORKER, incarnation);
    harness.proposed.push(Command::Hello(WorkerHello {
        worker: WORKER,
        incarnation,
        name: "w".into(),
        cpu_millis: 2_000,
        labels: Vec::new(),
        held: Vec::new(),
        local_session: Some(session),
        lost_after: None,
        ..WorkerHello::default()
    }));
    harness.proposed.push(Command::Submit(submission(2)));
    harness.apply();
    harness.assert_actions("1: start [1, 2]");
    harness.advance(5);
    harness.send_heartbeat(1, &[]);
    harness.confirm();
    harness.assert_actions("1: acknowledged 1");
}

#[test]
fn a_rejected_command_closes_the_streams_of_its_worker() {
    let mut harness = Harness::ready();
    harness.send_message(1, outcomes(&[1]));
    let command = harness.proposed.pop().expect("the outcomes");
    harness.turn(vec![LeaderInput::NotProposed(command)]);
    harness.assert_actions("proposes Outcomes 1, closes 1 NotProposed");
}
