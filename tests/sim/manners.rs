//! The leader checker: verifies what a leader sends to its workers, and when.

use std::collections::{BTreeMap, BTreeSet};

use dagmar_common::ids::{LogIndex, Session, StreamNo, WorkerId};
use dagmar_common::lease::{FromWorker, Sequenced, ToWorker};
use dagmar_coordinator_core::command::{Batch, Command};
use dagmar_coordinator_core::effect::Effect;
use dagmar_coordinator_core::leader::Facts;
use dagmar_member::FromStream;

/// A command about a worker on its way into the log.
#[derive(Clone, Copy, Debug, Default)]
struct Pending {
    /// True if the command may end the worker's readiness.
    ends: bool,
}

/// The checker's state for one leader; each new leader starts with a fresh one.
#[derive(Debug, Default)]
pub struct LeaderChecker {
    pub is_up: bool,
    /// Quorum rounds of this leader: the number requested, and the last one confirmed.
    pub rounds: (u64, u64),
    /// Streams that were opened to this leader.
    open: BTreeSet<StreamNo>,
    /// The worker of each waiting hello, and the round that it needs.
    hellos: BTreeMap<StreamNo, (WorkerId, u64)>,
    /// The round that each heartbeat needs.
    beats: BTreeMap<(StreamNo, u64), u64>,
    sessions: BTreeMap<StreamNo, (WorkerId, Session)>,
    stale: BTreeSet<StreamNo>,
    /// Workers with commands in entries that are written and not applied.
    written: BTreeMap<LogIndex, Vec<(WorkerId, bool)>>,
    pending: BTreeMap<WorkerId, Pending>,
    /// The stream of a heartbeat, if it was the only message since the last turn.
    last_beat: Option<StreamNo>,
    heard: u32,
}

impl LeaderChecker {
    pub fn born_ready(&mut self, stream: StreamNo, worker: WorkerId, session: Session) {
        self.open.insert(stream);
        self.sessions.insert(stream, (worker, session));
    }

    pub fn heard(&mut self, stream: StreamNo, what: &FromStream) {
        self.heard += 1;
        if let FromStream::Opened = what {
            self.open.insert(stream);
        }
        assert!(self.open.contains(&stream), "stream {stream} is of an older leadership");
        match what {
            FromStream::Message(Sequenced { message: FromWorker::Hello(hello), .. }) => {
                self.hellos.insert(stream, (hello.worker, self.rounds.0 + 1));
            }
            FromStream::Message(Sequenced { number, message: FromWorker::Heartbeat(_) }) => {
                self.beats.insert((stream, *number), self.rounds.0 + 1);
                self.last_beat = Some(stream);
            }
            FromStream::Closed => self.closed(stream),
            _ => {}
        }
    }

    pub fn closed(&mut self, stream: StreamNo) {
        self.sessions.remove(&stream);
        self.hellos.remove(&stream);
    }

    /// Records an entry that this leader has written.
    pub fn writes(&mut self, index: LogIndex, batch: &Batch) {
        self.written.insert(index, batch.commands.iter().filter_map(about).collect());
    }

    pub fn applied(&mut self, index: LogIndex) {
        self.written = self.written.split_off(&LogIndex(index.0 + 1));
    }

    /// Records the commands in flight before the leader's next step.
    pub fn looks<'a>(&mut self, waiting: impl Iterator<Item = &'a Command>) {
        self.pending.clear();
        let written = self.written.values().flatten().copied();
        for (worker, ends) in written.chain(waiting.filter_map(about)) {
            self.pending.entry(worker).or_default().ends |= ends;
        }
    }

    pub fn says(&mut self, stream: StreamNo, message: &ToWorker, state: &impl Facts) {
        let (_, answered) = self.rounds;
        match message {
            ToWorker::HelloAnswer(answer) => {
                let Some((worker, round)) = self.hellos.remove(&stream) else {
                    panic!("stream {stream} is answered and said no hello");
                };
                assert!(self.is_up, "a hello is answered by a leader that is not up");
                assert!(answered >= round, "a hello is answered before its quorum round");
                let is_pending = self.pending.contains_key(&worker);
                assert!(!is_pending, "a hello is answered while its worker's state may change");
                self.sessions.insert(stream, (worker, answer.session));
            }
            ToWorker::HeartbeatAcknowledged { number } => {
                let round = self.beats.get(&(stream, *number)).copied().unwrap_or(u64::MAX);
                assert!(answered >= round, "a heartbeat is answered before its quorum round");
                let Some((worker, session)) = self.sessions.get(&stream) else {
                    panic!("stream {stream} has no session and is acknowledged");
                };
                let ready = state.worker(*worker).and_then(|facts| facts.ready);
                assert_eq!(ready, Some(*session), "acknowledged on a session that is not ready");
                let ends = self.pending.get(worker).is_some_and(|pending| pending.ends);
                assert!(!ends, "acknowledged while its readiness may end");
            }
            ToWorker::Stale => {
                self.stale.insert(stream);
            }
            _ => {}
        }
    }

    /// Checks the leader after its turn: it must close the stream of a worker that sends heartbeats
    /// but is neither ready nor about to be.
    pub fn turned(&mut self, state: &impl Facts) {
        let alone = self.last_beat.take().filter(|_| self.heard == 1);
        self.heard = 0;
        let Some(stream) = alone.filter(|stream| self.is_up && !self.stale.contains(stream)) else {
            return;
        };
        let Some((worker, session)) = self.sessions.get(&stream) else { return };
        let ready = state.worker(*worker).and_then(|facts| facts.ready);
        let stays = ready != Some(*session) && !self.pending.contains_key(worker);
        assert!(!stays, "stream {stream} of a worker that is not ready goes on");
    }
}

/// The readiness checker, which spans all leaders.
#[derive(Debug, Default)]
pub struct Readiness {
    before: BTreeMap<WorkerId, Option<Session>>,
    drained: BTreeSet<WorkerId>,
}

impl Readiness {
    pub fn looks(&mut self, state: &impl Facts) {
        self.before = state.workers().map(|facts| (facts.id, facts.ready)).collect();
    }

    pub fn applied(&mut self, batch: &Batch, effects: &[Effect], state: &impl Facts) {
        for command in &batch.commands {
            match command {
                Command::Drain { worker, is_on: false } => self.drained.remove(worker),
                Command::Drain { worker, .. } if state.worker(*worker).is_some() => {
                    self.drained.insert(*worker)
                }
                _ => continue,
            };
        }
        for effect in effects {
            if let Effect::Start { worker, .. } = effect {
                let id = state.worker_id(*worker);
                let drains = id.is_some_and(|id| self.drained.contains(&id));
                assert!(!drains, "worker {worker:?} drains and is granted a lease");
                let facts = id.and_then(|id| state.worker(id));
                let is_ready = facts.is_some_and(|facts| facts.ready.is_some());
                assert!(is_ready, "worker {worker:?} is not ready and is granted a lease");
            }
        }
        for command in &batch.commands {
            let Command::WorkerSuspended { worker, session } = command else { continue };
            let of_it = |other: &&Command| about(other).is_some_and(|(id, _)| id == *worker);
            let is_alone = batch.commands.iter().filter(of_it).count() == 1
                && !batch.commands.iter().any(|command| matches!(command, Command::LeaderUp(_)));
            let before = self.before.get(worker).copied().flatten();
            if is_alone && before.is_some_and(|before| before != *session) {
                let ready = state.worker(*worker).and_then(|facts| facts.ready);
                assert_eq!(ready, before, "the end of another session suspends this one");
            }
        }
    }
}

/// The worker that a command is about, and whether the command may end its readiness.
fn about(command: &Command) -> Option<(WorkerId, bool)> {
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
    use dagmar_common::ids::{Incarnation, Term, WorkerNo};
    use dagmar_common::lease::{Heartbeat, Hello, HelloAnswer};
    use dagmar_common::time::{LogTime, WallTime};
    use dagmar_coordinator_core::State;

    use super::*;

    const STREAM: StreamNo = StreamNo(1);
    const WORKER: WorkerId = WorkerId(7);

    /// A leader that is up and has received a hello.
    fn greeted() -> LeaderChecker {
        let mut manners = LeaderChecker { is_up: true, ..LeaderChecker::default() };
        manners.heard(STREAM, &FromStream::Opened);
        let hello = Hello {
            worker: WORKER,
            incarnation: Incarnation { number: 1, nonce: 1 },
            name: "worker".into(),
            cpu_millis: 1_000,
            labels: Vec::new(),
            held: Vec::new(),
            ..Hello::default()
        };
        says(&mut manners, 0, FromWorker::Hello(Box::new(hello)));
        manners
    }

    fn says(manners: &mut LeaderChecker, number: u64, message: FromWorker) {
        manners.heard(STREAM, &FromStream::Message(Sequenced { number, message }));
    }

    fn answers(manners: &mut LeaderChecker) {
        let answer = HelloAnswer { session: Session(1), verdicts: Vec::new() };
        manners.says(STREAM, &ToWorker::HelloAnswer(answer), &State::new());
    }

    /// A worker that is not ready sends a heartbeat and nothing else.
    fn beats(manners: &mut LeaderChecker) {
        manners.turned(&State::new());
        let beat = Heartbeat { received: 1, sent: 0, begun_sum: 0 };
        says(manners, 1, FromWorker::Heartbeat(beat));
    }

    fn batch(commands: Vec<Command>) -> Batch {
        Batch { term: Term(1), at: LogTime(0), wall: WallTime(0), commands }
    }

    #[test]
    #[should_panic(expected = "a hello is answered before its quorum round")]
    fn a_hello_that_is_answered_at_once() {
        let mut manners = greeted();
        manners.rounds = (1, 0);
        answers(&mut manners);
    }

    #[test]
    #[should_panic(expected = "a hello is answered by a leader that is not up")]
    fn a_hello_that_is_answered_too_early() {
        let mut manners = greeted();
        manners.is_up = false;
        answers(&mut manners);
    }

    #[test]
    #[should_panic(expected = "a hello is answered while its worker's state may change")]
    fn a_hello_that_is_answered_before_written_entries_are_applied() {
        let mut manners = greeted();
        manners.rounds = (1, 1);
        let lost = Command::WorkerSuspended { worker: WORKER, session: Session(1) };
        manners.writes(LogIndex(5), &batch(vec![lost]));
        manners.looks(std::iter::empty());
        answers(&mut manners);
    }

    #[test]
    #[should_panic(expected = "a heartbeat is answered before its quorum round")]
    fn a_heartbeat_that_is_answered_at_once() {
        let mut manners = greeted();
        manners.rounds = (1, 1);
        answers(&mut manners);
        beats(&mut manners);
        manners.says(STREAM, &ToWorker::HeartbeatAcknowledged { number: 1 }, &State::new());
    }

    #[test]
    #[should_panic(expected = "acknowledged on a session that is not ready")]
    fn a_heartbeat_of_a_worker_that_is_not_ready() {
        let mut manners = greeted();
        manners.rounds = (1, 1);
        answers(&mut manners);
        beats(&mut manners);
        manners.rounds = (2, 2);
        manners.says(STREAM, &ToWorker::HeartbeatAcknowledged { number: 1 }, &State::new());
    }

    #[test]
    #[should_panic(expected = "of a worker that is not ready goes on")]
    fn a_stream_that_stays_open() {
        let mut manners = greeted();
        manners.rounds = (1, 1);
        answers(&mut manners);
        beats(&mut manners);
        manners.turned(&State::new());
    }

    #[test]
    #[should_panic(expected = "stream 1 is of an older leadership")]
    fn a_stream_that_outlives_its_leader() {
        greeted();
        says(&mut LeaderChecker::default(), 1, FromWorker::Begun(Vec::new()));
    }

    #[test]
    #[should_panic(expected = "is not ready and is granted a lease")]
    fn a_grant_to_a_worker_that_is_not_ready() {
        let start = Effect::Start { worker: WorkerNo(0), fence: Default::default() };
        Readiness::default().applied(&batch(Vec::new()), &[start], &State::new());
    }

    #[test]
    #[should_panic(expected = "drains and is granted a lease")]
    fn a_grant_to_a_draining_worker() {
        let state = crate::scenario::desk::greeted(WORKER);
        let drain = batch(vec![Command::Drain { worker: WORKER, is_on: true }]);
        let start = Effect::Start { worker: WorkerNo(0), fence: Default::default() };
        Readiness::default().applied(&drain, &[start], &state);
    }
}
