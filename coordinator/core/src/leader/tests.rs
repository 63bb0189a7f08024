//! Tests of the leader alone over the real state: its proposals, messages and closed streams.

mod ownership;

use dagmar_common::graph::{self, Function, Graph, NodeKind, Resources, SectionBuilder, Task};
use dagmar_common::ids::{Fence, Incarnation, RequestId, RunId, TaskNo};
use dagmar_common::lease::{Begun, Ending, HeldAs, HeldFence, Hello, Outcome};
use dagmar_common::limits::WORKER_HEARTBEAT_INTERVAL;
use dagmar_common::time::WallTime;

use super::*;
use crate::command::{Payload, Submit, WorkerHello};
use crate::effect::Applied;
use crate::{State, stored};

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
    streams: BTreeMap<u64, u64>,
    did: Vec<String>,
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
            streams: BTreeMap::new(),
            did: Vec::new(),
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
        harness.did.clear();
        harness
    }

    fn now(&self) -> LeaderTime {
        LeaderTime {
            boot: BootTime(self.seconds * 1_000_000),
            log: LogTime(self.seconds * 1_000_000),
        }
    }

    fn turn(&mut self, inputs: Vec<LeaderInput>) {
        let (mut inputs, mut out) = (inputs, Vec::new());
        self.leader.turn(self.now(), &mut inputs, &self.state, &mut out);
        self.leader.check();
        self.take(out);
    }

    fn take(&mut self, out: Vec<LeaderOutput>) {
        for output in out {
            match output {
                LeaderOutput::Propose(command) => {
                    self.did.push(format!("proposes {}", name_of(&command)));
                    self.proposed.push(command);
                }
                LeaderOutput::Confirm { round } => self.rounds.push(round),
                LeaderOutput::CloseStream { stream, why } => {
                    self.did.push(format!("closes {stream} {why:?}"));
                }
                LeaderOutput::Send { stream, message } => {
                    self.did.push(format!("{stream}: {}", word_of(&message.message)));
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
        let position = Position { index: LogIndex(self.index), term: self.term };
        let batch = Batch { term: self.term, at: self.now().log, wall: WallTime(0), commands };
        let (mut applied, mut out) = (Applied::default(), Vec::new());
        self.leader.committed(position, &batch);
        self.state.apply(position, batch, &mut applied);
        self.leader.applied(position.index, &applied.effects, &self.state, &mut out);
        self.leader.check();
        self.take(out);
    }

    fn confirm(&mut self) {
        let index = LogIndex(self.index);
        let rounds = std::mem::take(&mut self.rounds);
        self.turn(
            rounds.into_iter().map(|round| LeaderInput::Confirmed { round, index }).collect(),
        );
    }

    fn send_hello(&mut self, stream: u64, incarnation: u64, held: &[(u64, HeldAs)]) {
        self.send_hello_as(WORKER, stream, incarnation, held);
    }

    fn send_hello_as(
        &mut self,
        worker: WorkerId,
        stream: u64,
        incarnation: u64,
        held: &[(u64, HeldAs)],
    ) {
        let held =
            held.iter().map(|(fence, state)| HeldFence { fence: Fence(*fence), state: *state });
        let hello = Hello {
            worker,
            incarnation: Incarnation { number: incarnation, nonce: 1 },
            name: "w".into(),
            cpu_millis: 2_000,
            labels: Vec::new(),
            held: held.collect(),
            ..Hello::default()
        };
        self.streams.insert(stream, 0);
        let message = Sequenced { number: 0, message: FromWorker::Hello(Box::new(hello)) };
        let stream = StreamNo(stream);
        self.turn(vec![
            LeaderInput::StreamOpened { stream },
            LeaderInput::Received { stream, message },
        ]);
    }

    fn send_message(&mut self, stream: u64, message: FromWorker) {
        let input = self.word(stream, message);
        self.turn(vec![input]);
    }

    fn word(&mut self, stream: u64, message: FromWorker) -> LeaderInput {
        let number = self.streams.entry(stream).or_default();
        *number += 1;
        let message = Sequenced { number: *number, message };
        LeaderInput::Received { stream: StreamNo(stream), message }
    }

    fn beats(&mut self, stream: u64, begun: &[u64]) {
        let sent = self.streams.get(&stream).copied().unwrap_or_default();
        let begun_sum = begun.iter().fold(0, |sum, fence| sum ^ Fence(*fence).hash());
        self.send_message(
            stream,
            FromWorker::Heartbeat(Heartbeat { received: 0, sent, begun_sum }),
        );
    }

    fn passes(&mut self, seconds: u64) {
        self.seconds += seconds;
        self.turn(Vec::new());
    }

    /// Submits a run of `steps` independent no-ops.
    fn submit(&mut self, steps: u32) {
        let submit = run_of(steps);
        self.apply_all(vec![Command::Submit(submit)]);
    }

    #[track_caller]
    fn check(&mut self, did: &str) {
        assert_eq!(std::mem::take(&mut self.did).join(", "), did);
    }
}

fn name_of(command: &Command) -> String {
    match command {
        Command::Hello(hello) => format!("Hello {}", hello.incarnation.number),
        Command::WorkerReady { regains, .. } if regains.is_empty() => "Ready".into(),
        Command::WorkerReady { regains, .. } => format!("Ready {regains:?}"),
        Command::WorkerSuspended { .. } => "Suspended".into(),
        Command::WorkerLost { started, unsent, .. } => format!("Lost {started:?} {unsent:?}"),
        Command::Outcomes { outcomes, .. } => format!("Outcomes {}", outcomes.len()),
        Command::Returned { returned, .. } => format!("Returned {}", returned.len()),
        other => format!("{other:?}"),
    }
}

fn word_of(message: &ToWorker) -> String {
    let list = |fences: &[Fence]| format!("{:?}", fences.iter().map(|f| f.0).collect::<Vec<_>>());
    match message {
        ToWorker::HelloAnswer(answer) => {
            let one = |(fence, verdict): &(Fence, _)| format!(" {fence}={verdict:?}");
            format!("answer{}", answer.verdicts.iter().map(one).collect::<String>())
        }
        ToWorker::HeartbeatAcknowledged { number } => format!("acknowledged {number}"),
        ToWorker::Start(starts) => {
            format!("start {}", list(&starts.iter().map(|start| start.fence).collect::<Vec<_>>()))
        }
        ToWorker::Recorded(fences) => format!("recorded {}", list(fences)),
        ToWorker::Refused(fences) => format!("refused {}", list(fences)),
        ToWorker::Cancel(fences) => format!("cancel {}", list(fences)),
        ToWorker::Kill(fences) => format!("kill {}", list(fences)),
        ToWorker::Recall(fences) => format!("recall {}", list(fences)),
        ToWorker::Stale => "stale".into(),
    }
}

fn run_of(steps: u32) -> Submit {
    let mut graph = Graph { name: "g".into(), ..Graph::default() };
    graph.tasks.push(Task {
        function: Function::Noop,
        max_attempts: 1,
        backoff: None,
        time_limit: None,
        resources: Resources::default(),
        care: Default::default(),
        mutex: None,
        ..Task::default()
    });
    let mut section = SectionBuilder::default();
    for step in 0..steps {
        section.node(&format!("s{step}"), NodeKind::Task(TaskNo(0)), true);
    }
    graph.sections.push(section.finish());
    Submit {
        request: RequestId(1),
        run: RunId::new("r"),
        generated: false,
        tag: String::new(),
        graph: Payload::Inline(graph::encode(&graph.finish())),
        parameters: Payload::Inline(stored::encode_parameters(&[])),
        context: Default::default(),
    }
}

fn outcome(fence: u64) -> Outcome {
    Outcome {
        fence: Fence(fence),
        ending: Ending::Succeeded,
        began: WallTime(0),
        took: Span(1),
        outputs: Vec::new(),
        log: None,
        last_lines: "".into(),
    }
}

fn outcomes(fences: &[u64]) -> FromWorker {
    FromWorker::Outcomes(fences.iter().map(|fence| outcome(*fence)).collect())
}

#[test]
fn a_leader_sets_no_timer_before_its_first_entry() {
    let mut harness = Harness::new();
    harness.turn(Vec::new());
    assert!(harness.leader.wakes_at() > harness.now().boot + WORKER_HEARTBEAT_INTERVAL);
    harness.apply();
    assert!(harness.leader.wakes_at() <= harness.now().boot + WORKER_HEARTBEAT_INTERVAL);
}

#[test]
fn a_hello_waits_for_its_round_its_leader_and_its_command() {
    let mut harness = Harness::new();
    harness.send_hello(1, 1, &[]);
    harness.check("");
    harness.apply();
    harness.check("");
    harness.confirm();
    harness.check("proposes Hello 1");
    harness.apply();
    harness.check("proposes Ready, 1: answer");
    harness.apply();
    harness.submit(2);
    harness.check("1: start [1, 2]");
}

#[test]
fn finished_trials_are_recorded_before_their_worker_is_ready_again() {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.turn(vec![LeaderInput::StreamClosed { stream: StreamNo(1) }]);
    harness.check("1: start [1, 2]");
    harness.send_hello(2, 1, &[(1, HeldAs::Finished)]);
    harness.check("");
    harness.confirm();
    // The start of 2 got lost with its stream.
    harness.check("2: answer 1=Report, 2: start [2]");
    harness.send_message(2, outcomes(&[1]));
    harness.check("proposes Outcomes 1");
    harness.apply();
    harness.check("proposes Ready, 2: recorded [1]");
}

#[test]
fn a_hello_is_not_answered_while_its_worker_has_pending_commands() {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.send_message(1, outcomes(&[1]));
    harness.turn(vec![LeaderInput::StreamClosed { stream: StreamNo(1) }]);
    harness.send_hello(2, 1, &[(1, HeldAs::Finished), (2, HeldAs::Running)]);
    harness.confirm();
    harness.check("1: start [1, 2], proposes Outcomes 1");
    harness.apply();
    harness.check("2: answer 1=Report 2=Keep");
}

#[test]
fn a_cancelled_trial_is_never_started_again() {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.turn(vec![LeaderInput::StreamClosed { stream: StreamNo(1) }]);
    let (request, run) = (RequestId(2), RunId::new("r"));
    harness.apply_all(vec![Command::Cancel { request, run, reason: "enough".into() }]);
    harness.send_hello(2, 1, &[(1, HeldAs::Running)]);
    harness.confirm();
    harness.check("1: start [1, 2], proposes Ready, 2: answer 1=Cancel, 2: cancel [2]");
    harness.send_message(2, FromWorker::Returned(vec![Returned::new(Fence(2), false)]));
    harness.apply();
    harness.check("proposes Returned 1, 2: recorded [2]");
}

#[test]
fn outcomes_of_one_turn_become_one_command_and_never_too_large_a_one() {
    let mut harness = Harness::ready();
    let inputs = (1..=3).map(|fence| harness.word(1, outcomes(&[fence]))).collect();
    harness.turn(inputs);
    harness.check("proposes Outcomes 3");
    let large = |fence| Outcome { last_lines: "x".repeat(60 << 10).into(), ..outcome(fence) };
    harness.send_message(1, FromWorker::Outcomes((4..=6).map(large).collect()));
    harness.check("proposes Outcomes 2, proposes Outcomes 1");
    let larger = Outcome { last_lines: "x".repeat(70 << 10).into(), ..outcome(7) };
    harness.send_message(1, FromWorker::Outcomes(vec![larger]));
    harness.check("closes 1 LimitExceeded");
}

#[test]
fn a_heartbeat_is_acknowledged_after_a_round_that_started_later() {
    let mut harness = Harness::ready();
    harness.passes(5);
    harness.beats(1, &[]);
    harness.check("");
    harness.beats(1, &[]);
    // The round counts for the first alone.
    harness.confirm();
    harness.check("1: acknowledged 1");
    harness.passes(1);
    harness.confirm();
    harness.check("1: acknowledged 2");
}

#[test]
fn nothing_is_acknowledged_while_its_readiness_is_about_to_end() {
    let mut harness = Harness::ready();
    harness.passes(10);
    harness.check("proposes Suspended");
    harness.beats(1, &[]);
    harness.confirm();
    harness.check("");
    harness.apply();
    harness.beats(1, &[]);
    harness.check("closes 1 NotReady");
}

#[test]
fn a_checksum_mismatch_closes_the_stream() {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.send_message(1, FromWorker::Begun(vec![Begun { fence: Fence(1), at: WallTime(0) }]));
    harness.beats(1, &[1]);
    harness.check("1: start [1, 2]");
    harness.send_message(1, outcomes(&[1]));
    harness.beats(1, &[1]);
    harness.check("proposes Outcomes 1, closes 1 ChecksumMismatch");
}

#[test]
fn a_broken_stream_suspends_unless_its_worker_is_back_in_time() {
    let mut harness = Harness::ready();
    harness.turn(vec![LeaderInput::StreamClosed { stream: StreamNo(1) }]);
    harness.passes(1);
    harness.check("");
    harness.send_hello(2, 1, &[]);
    harness.passes(2);
    harness.check("");
    harness.confirm();
    harness.apply();
    harness.check("proposes Ready, 2: answer");
    harness.turn(vec![LeaderInput::StreamClosed { stream: StreamNo(2) }]);
    harness.passes(2);
    harness.check("proposes Suspended");
}

#[test]
fn a_worker_away_too_long_loses_its_leases() {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.send_message(1, FromWorker::Begun(vec![Begun { fence: Fence(1), at: WallTime(0) }]));
    harness.turn(vec![LeaderInput::StreamClosed { stream: StreamNo(1) }]);
    harness.passes(2);
    harness.apply();
    harness.check("1: start [1, 2], proposes Suspended");
    harness.passes(299);
    harness.check("");
    harness.passes(6);
    harness.check("proposes Lost [Fence(1)] []");
    harness.passes(6);
    harness.check("");
    harness.apply();
    harness.passes(6);
    harness.check("");
}

#[test]
fn a_newer_incarnation_makes_the_older_one_stale() {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.send_hello(2, 2, &[]);
    harness.confirm();
    harness.check("1: start [1, 2], proposes Hello 2");
    harness.apply();
    harness.apply();
    harness.check("proposes Ready, 1: stale, 2: answer, 2: start [3, 4]");
    // The stale worker's leases are no longer its own to return, but its outcomes may count.
    harness.send_message(1, FromWorker::Returned(vec![Returned::new(Fence(2), false)]));
    harness.send_message(1, outcomes(&[1]));
    harness.check("1: refused [2], proposes Outcomes 1");
    harness.apply();
    harness.check("1: refused [1], 2: refused [1]");
}

#[test]
fn effects_of_an_earlier_leader_are_not_performed() {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.check("1: start [1, 2]");
    // Another leader of the same state, before its own first entry.
    let older = std::mem::replace(&mut harness.leader, Leader::new(Term(2), None));
    drop(older);
    harness.apply_all(vec![Command::Outcomes { worker: WORKER, outcomes: vec![outcome(1)] }]);
    harness.check("");
    harness.term = Term(2);
    harness.send_hello(2, 1, &[(1, HeldAs::Finished), (2, HeldAs::Running)]);
    harness.check("");
    harness.apply_all(vec![Command::leader_up()]);
    harness.check("");
    harness.confirm();
    harness.check("2: answer 1=Report 2=Keep");
    harness.send_message(2, outcomes(&[1]));
    harness.apply();
    harness.check("proposes Outcomes 1, proposes Ready, 2: recorded [1]");
}

#[test]
fn an_in_process_worker_gets_work_from_the_first_entry() {
    let mut harness = Harness::new();
    let (stream, incarnation) = (StreamNo(1), Incarnation { number: 1, nonce: 1 });
    let session = harness.leader.born_ready(harness.now(), stream, WORKER, incarnation);
    harness.proposed.push(Command::Hello(WorkerHello {
        worker: WORKER,
        incarnation,
        name: "w".into(),
        cpu_millis: 2_000,
        labels: Vec::new(),
        held: Vec::new(),
        born_ready: Some(session),
        lost_after: None,
        ..WorkerHello::default()
    }));
    harness.proposed.push(Command::Submit(run_of(2)));
    harness.apply();
    harness.check("1: start [1, 2]");
    harness.passes(5);
    harness.beats(1, &[]);
    harness.confirm();
    harness.check("1: acknowledged 1");
}

#[test]
fn a_rejected_command_closes_the_streams_of_its_worker() {
    let mut harness = Harness::ready();
    harness.send_message(1, outcomes(&[1]));
    let command = harness.proposed.pop().expect("the outcomes");
    harness.turn(vec![LeaderInput::NotProposed(command)]);
    harness.check("proposes Outcomes 1, closes 1 NotProposed");
}
