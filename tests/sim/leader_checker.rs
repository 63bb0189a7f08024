//! The leader checker: verifies what a leader sends to its workers, and when.

use dagmar_raft::member::StreamEvent;
use dagmar_state_machine::command::{Command, CommandBatch};
use dagmar_state_machine::leader::StateView;
use dagmar_state_types::effect::Effect;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::{LogIndex, Session, StreamNo, WorkerId};
use dagmar_types::lease::{FromWorker, Sequenced, ToWorker};

/// A command about a worker on its way into the log.
#[derive(Clone, Copy, Debug, Default)]
struct Pending {
    /// True if the command may end the worker's readiness.
    ends_readiness: bool,
}

/// The checker's state for one leader; each new leader starts with a fresh one.
#[derive(Debug, Default)]
pub struct LeaderChecker {
    pub is_up: bool,
    /// Quorum rounds of this leader: the number requested, and the last one confirmed.
    pub rounds: (u64, u64),
    /// Streams that were opened to this leader.
    open: SortedSet<StreamNo>,
    /// The worker of each waiting hello, and the round that it needs.
    hellos: SortedMap<StreamNo, (WorkerId, u64)>,
    /// The round that each heartbeat needs.
    heartbeats: SortedMap<(StreamNo, u64), u64>,
    sessions: SortedMap<StreamNo, (WorkerId, Session)>,
    stale: SortedSet<StreamNo>,
    /// Workers with commands in entries that are written and not applied.
    written: SortedMap<LogIndex, Vec<(WorkerId, bool)>>,
    pending: SortedMap<WorkerId, Pending>,
    /// The stream of a heartbeat, if it was the only message since the last turn.
    last_heartbeat: Option<StreamNo>,
    events_this_turn: u32,
}

impl LeaderChecker {
    pub fn on_local_worker_ready(&mut self, stream: StreamNo, worker: WorkerId, session: Session) {
        self.open.insert(stream);
        self.sessions.insert(stream, (worker, session));
    }

    pub fn on_stream_event(&mut self, stream: StreamNo, event: &StreamEvent) {
        self.events_this_turn += 1;
        if let StreamEvent::Opened = event {
            self.open.insert(stream);
        }
        assert!(
            self.open.contains(&stream),
            "stream {stream} belongs to an earlier term"
        );

        match event {
            StreamEvent::Message(Sequenced {
                message: FromWorker::Hello(hello),
                ..
            }) => {
                self.hellos
                    .insert(stream, (hello.worker, self.rounds.0 + 1));
            }
            StreamEvent::Message(Sequenced {
                sequence: number,
                message: FromWorker::Heartbeat(_),
            }) => {
                self.heartbeats.insert((stream, *number), self.rounds.0 + 1);
                self.last_heartbeat = Some(stream);
            }
            StreamEvent::Closed => self.on_close(stream),
            _ => {}
        }
    }

    pub fn on_close(&mut self, stream: StreamNo) {
        self.sessions.remove(&stream);
        self.hellos.remove(&stream);
    }

    /// Records an entry that this leader has written.
    pub fn on_write(&mut self, index: LogIndex, batch: &CommandBatch) {
        self.written.insert(
            index,
            batch.commands.iter().filter_map(affected_worker).collect(),
        );
    }

    pub fn on_applied(&mut self, index: LogIndex) {
        self.written = self.written.split_off(&LogIndex(index.0 + 1));
    }

    /// Records the commands in flight before the leader's next step.
    pub fn observe_proposals<'a>(&mut self, waiting: impl Iterator<Item = &'a Command>) {
        self.pending.clear();
        let written = self.written.values().flatten().copied();
        for (worker, ends_readiness) in written.chain(waiting.filter_map(affected_worker)) {
            self.pending.entry(worker).or_default().ends_readiness |= ends_readiness;
        }
    }

    pub fn on_send(&mut self, stream: StreamNo, message: &ToWorker, state: &impl StateView) {
        let (_, confirmed) = self.rounds;
        match message {
            ToWorker::HelloResponse(answer) => {
                let Some((worker, round)) = self.hellos.remove(&stream) else {
                    panic!("stream {stream} gets a hello answer without a hello");
                };
                assert!(self.is_up, "a hello is answered by a leader that is not up");
                assert!(
                    confirmed >= round,
                    "a hello is answered before its quorum round"
                );

                let is_pending = self.pending.contains_key(&worker);
                assert!(
                    !is_pending,
                    "a hello is answered while its worker's state may change"
                );
                self.sessions.insert(stream, (worker, answer.session));
            }
            ToWorker::HeartbeatAck { number } => {
                let round = self
                    .heartbeats
                    .get(&(stream, *number))
                    .copied()
                    .unwrap_or(u64::MAX);
                assert!(
                    confirmed >= round,
                    "a heartbeat is answered before its quorum round"
                );

                let Some((worker, session)) = self.sessions.get(&stream) else {
                    panic!("stream {stream} has no session and is acknowledged");
                };
                let ready = state
                    .worker(*worker)
                    .and_then(|status| status.ready_session);
                assert_eq!(
                    ready,
                    Some(*session),
                    "acknowledged on a session that is not ready"
                );

                let ends_readiness = self
                    .pending
                    .get(worker)
                    .is_some_and(|pending| pending.ends_readiness);
                assert!(!ends_readiness, "acknowledged while its readiness may end");
            }
            ToWorker::Stale => {
                self.stale.insert(stream);
            }
            ToWorker::Progress(_) => {
                assert!(self.is_up, "progress is sent by a leader that is not up");
            }
            ToWorker::Release(_) => {
                assert!(
                    self.is_up,
                    "residents are released by a leader that is not up"
                );
            }
            _ => {}
        }
    }

    /// Checks the leader after its turn: it must close the stream of a worker that sends heartbeats
    /// but is neither ready nor about to be.
    pub fn on_turn_end(&mut self, state: &impl StateView) {
        let last_heartbeat = self.last_heartbeat.take();
        let is_only_event = self.events_this_turn == 1;
        self.events_this_turn = 0;
        let Some(stream) = last_heartbeat else {
            return;
        };
        if !is_only_event || !self.is_up || self.stale.contains(&stream) {
            return;
        }

        let Some((worker, session)) = self.sessions.get(&stream) else {
            return;
        };
        let ready = state
            .worker(*worker)
            .and_then(|status| status.ready_session);
        let is_wrongly_open = ready != Some(*session) && !self.pending.contains_key(worker);
        assert!(
            !is_wrongly_open,
            "stream {stream} of an unready worker stays open"
        );
    }
}

/// The readiness checker, which spans all leaders.
#[derive(Debug, Default)]
pub struct ReadinessChecker {
    previous_sessions: SortedMap<WorkerId, Option<Session>>,
    drained: SortedSet<WorkerId>,
}

impl ReadinessChecker {
    pub fn observe_state(&mut self, state: &impl StateView) {
        self.previous_sessions = state
            .workers()
            .map(|status| (status.id, status.ready_session))
            .collect();
    }

    pub fn on_applied(&mut self, batch: &CommandBatch, effects: &[Effect], state: &impl StateView) {
        for command in &batch.commands {
            match command {
                Command::Drain {
                    worker,
                    enabled: false,
                } => self.drained.remove(worker),
                Command::Drain { worker, .. } if state.worker(*worker).is_some() => {
                    self.drained.insert(*worker)
                }
                _ => continue,
            };
        }

        for effect in effects {
            if let Effect::Start { worker, .. } = effect {
                let id = state.worker_id(*worker);
                let is_draining = id.is_some_and(|id| self.drained.contains(&id));
                assert!(
                    !is_draining,
                    "worker {worker:?} drains and is granted a lease"
                );
                let status = id.and_then(|id| state.worker(id));
                let is_ready = status.is_some_and(|status| status.ready_session.is_some());
                assert!(
                    is_ready,
                    "worker {worker:?} is not ready and is granted a lease"
                );
            }
        }

        for command in &batch.commands {
            let Command::WorkerSuspended { worker, session } = command else {
                continue;
            };
            let is_same_worker =
                |other: &&Command| affected_worker(other).is_some_and(|(id, _)| id == *worker);
            let is_only_command = batch.commands.iter().filter(is_same_worker).count() == 1
                && !batch
                    .commands
                    .iter()
                    .any(|command| matches!(command, Command::LeaderUp(_)));
            let previous = self.previous_sessions.get(worker).copied().flatten();
            if is_only_command && previous.is_some_and(|previous| previous != *session) {
                let ready = state
                    .worker(*worker)
                    .and_then(|status| status.ready_session);
                assert_eq!(
                    ready, previous,
                    "the end of another session suspends this one"
                );
            }
        }
    }
}

/// The worker that a command is about, and whether the command may end its readiness.
fn affected_worker(command: &Command) -> Option<(WorkerId, bool)> {
    match command {
        Command::Hello(hello) => Some((hello.worker, true)),
        Command::WorkerSuspended { worker, .. }
        | Command::WorkerLost { worker, .. }
        | Command::RemoveWorker { worker } => Some((*worker, true)),
        Command::WorkerReady { worker, .. }
        | Command::Outcomes { worker, .. }
        | Command::Returned { worker, .. } => Some((*worker, false)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use dagmar_state_machine::State;
    use dagmar_types::ids::{Incarnation, Term, WorkerNo};
    use dagmar_types::lease::{Heartbeat, Hello, HelloResponse};
    use dagmar_types::time::{LogTime, WallTime};

    use super::*;

    const STREAM: StreamNo = StreamNo(1);
    const WORKER: WorkerId = WorkerId(7);

    /// A leader that is up and has received a hello.
    fn checker_after_hello() -> LeaderChecker {
        let mut checker = LeaderChecker {
            is_up: true,
            ..LeaderChecker::default()
        };
        checker.on_stream_event(STREAM, &StreamEvent::Opened);
        let hello = Hello {
            worker: WORKER,
            incarnation: Incarnation {
                number: 1,
                nonce: 1,
            },
            name: "worker".into(),
            cpu_millis: 1_000,
            labels: Vec::new(),
            held: Vec::new(),
            ..Hello::default()
        };
        receive(&mut checker, 0, FromWorker::Hello(Box::new(hello)));
        checker
    }

    fn receive(checker: &mut LeaderChecker, number: u64, message: FromWorker) {
        checker.on_stream_event(
            STREAM,
            &StreamEvent::Message(Sequenced {
                sequence: number,
                message,
            }),
        );
    }

    fn answer_hello(checker: &mut LeaderChecker) {
        let answer = HelloResponse {
            session: Session(1),
            verdicts: Vec::new(),
        };
        checker.on_send(STREAM, &ToWorker::HelloResponse(answer), &State::new());
    }

    /// A worker that is not ready sends a heartbeat and nothing else.
    fn receive_heartbeat(checker: &mut LeaderChecker) {
        checker.on_turn_end(&State::new());
        let heartbeat = Heartbeat {
            received: 1,
            sent: 0,
            started_checksum: 0,
        };
        receive(checker, 1, FromWorker::Heartbeat(heartbeat));
    }

    fn batch(commands: Vec<Command>) -> CommandBatch {
        CommandBatch {
            term: Term(1),
            at: LogTime(0),
            wall: WallTime(0),
            commands,
        }
    }

    #[test]
    #[should_panic(expected = "a hello is answered before its quorum round")]
    fn detects_a_hello_answered_before_its_quorum_round() {
        let mut checker = checker_after_hello();
        checker.rounds = (1, 0);
        answer_hello(&mut checker);
    }

    #[test]
    #[should_panic(expected = "a hello is answered by a leader that is not up")]
    fn detects_a_hello_answered_before_the_leader_is_up() {
        let mut checker = checker_after_hello();
        checker.is_up = false;
        answer_hello(&mut checker);
    }

    #[test]
    #[should_panic(expected = "a hello is answered while its worker's state may change")]
    fn detects_a_hello_answered_before_written_entries_are_applied() {
        let mut checker = checker_after_hello();
        checker.rounds = (1, 1);
        let lost = Command::WorkerSuspended {
            worker: WORKER,
            session: Session(1),
        };
        checker.on_write(LogIndex(5), &batch(vec![lost]));
        checker.observe_proposals(std::iter::empty());
        answer_hello(&mut checker);
    }

    #[test]
    #[should_panic(expected = "a heartbeat is answered before its quorum round")]
    fn detects_a_heartbeat_acknowledged_before_its_quorum_round() {
        let mut checker = checker_after_hello();
        checker.rounds = (1, 1);
        answer_hello(&mut checker);
        receive_heartbeat(&mut checker);
        checker.on_send(STREAM, &ToWorker::HeartbeatAck { number: 1 }, &State::new());
    }

    #[test]
    #[should_panic(expected = "acknowledged on a session that is not ready")]
    fn detects_an_acknowledgement_to_an_unready_worker() {
        let mut checker = checker_after_hello();
        checker.rounds = (1, 1);
        answer_hello(&mut checker);
        receive_heartbeat(&mut checker);
        checker.rounds = (2, 2);
        checker.on_send(STREAM, &ToWorker::HeartbeatAck { number: 1 }, &State::new());
    }

    #[test]
    #[should_panic(expected = "of an unready worker stays open")]
    fn detects_an_open_stream_of_an_unready_worker() {
        let mut checker = checker_after_hello();
        checker.rounds = (1, 1);
        answer_hello(&mut checker);
        receive_heartbeat(&mut checker);
        checker.on_turn_end(&State::new());
    }

    #[test]
    #[should_panic(expected = "stream 1 belongs to an earlier term")]
    fn detects_a_stream_that_outlives_its_leader() {
        checker_after_hello();
        receive(
            &mut LeaderChecker::default(),
            1,
            FromWorker::Started(Vec::new()),
        );
    }

    #[test]
    #[should_panic(expected = "is not ready and is granted a lease")]
    fn detects_a_grant_to_an_unready_worker() {
        let start = Effect::Start {
            worker: WorkerNo(0),
            fence: Default::default(),
        };
        ReadinessChecker::default().on_applied(&batch(Vec::new()), &[start], &State::new());
    }

    #[test]
    #[should_panic(expected = "drains and is granted a lease")]
    fn detects_a_grant_to_a_draining_worker() {
        let state = crate::scenario::state_fixture::state_with_worker(WORKER);
        let drain = batch(vec![Command::Drain {
            worker: WORKER,
            enabled: true,
        }]);
        let start = Effect::Start {
            worker: WorkerNo(0),
            fence: Default::default(),
        };
        ReadinessChecker::default().on_applied(&drain, &[start], &state);
    }
}
