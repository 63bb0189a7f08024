//! A simulated cluster: the real state and the real leader, with workers that do as a case says.
//!
//! Around each entry and each event, it makes the same calls as a coordinator does.

use std::hint::black_box;
use std::sync::Arc;

use dagmar_state_types::effect::ApplyOutput;
use dagmar_state_types::reply::Reply;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::encoding;
use dagmar_types::ids::{Fence, LogIndex, RequestId, StreamNo, Term, WorkerId};
use dagmar_types::lease::{FromWorker, Heartbeat, Hello, Sequenced, StartedTrial};
use dagmar_types::time::{BootTime, LogTime, Span, WallTime};

use super::{callgrind, sessions};
use crate::State;
use crate::command::{Command, CommandBatch, LogPosition};
use crate::leader::{Leader, LeaderInput, LeaderOutput, LeaderTime};
use crate::members::MemberTable;

const START: WallTime = WallTime(1_700_000_000_000_000);

pub struct Cluster {
    pub(crate) state: State,
    pub(crate) leader: Leader,
    pub(crate) applied: ApplyOutput,
    pub(crate) measured: Coverage,
    /// The workers that send heartbeats.
    pub(crate) connections: SortedMap<WorkerId, Connection>,
    /// What the leader has asked for and not yet got.
    pub(crate) proposals: Vec<Command>,
    rounds: Vec<u64>,
    /// The copy that a coordinator keeps to authenticate calls. It makes each change copy the table.
    published_members: Arc<MemberTable>,
    term: Term,
    elapsed: Span,
    last_number: u64,
    is_measuring: bool,
}

/// The kinds of commands and events that have occurred within measured operations.
#[derive(Default)]
pub struct Coverage {
    pub(crate) commands: SortedSet<u32>,
    pub(crate) events: SortedSet<&'static str>,
}

pub struct Connection {
    pub(crate) stream: StreamNo,
    pub(crate) hello: Hello,
    sent: u64,
    started_checksum: u64,
}

impl Cluster {
    pub fn empty() -> Self {
        let mut cluster = Cluster {
            state: State::new(),
            leader: Leader::new(Term(0), None),
            applied: ApplyOutput::default(),
            measured: Coverage::default(),
            connections: SortedMap::new(),
            proposals: Vec::new(),
            rounds: Vec::new(),
            published_members: Arc::default(),
            term: Term(0),
            elapsed: Span(0),
            last_number: 0,
            is_measuring: false,
        };
        cluster.elect();
        cluster
    }

    pub fn measure<T>(&mut self, name: &str, operation: impl FnOnce(&mut Self) -> T) -> T {
        self.is_measuring = true;
        let result = callgrind::measure(name, || operation(self));
        self.is_measuring = false;
        result
    }

    pub fn measure_command(&mut self, name: &str, command: Command) -> Reply {
        self.measure(name, |cluster| cluster.apply(command))
    }

    pub fn new_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub fn new_request(&mut self) -> RequestId {
        RequestId(self.new_number().into())
    }

    pub fn wall_time(&self) -> WallTime {
        START.plus(self.elapsed)
    }

    /// Starts a new leader, to which no worker is connected.
    pub fn elect(&mut self) {
        self.term.0 += 1;
        self.leader = Leader::new(self.term, None);
        self.connections.clear();
        self.turn(Vec::new());
        self.apply(Command::leader_up());
    }

    /// Applies a client's command, and all that follows from it.
    pub fn apply(&mut self, command: Command) -> Reply {
        self.apply_all(vec![command]).remove(0)
    }

    pub fn apply_all(&mut self, commands: Vec<Command>) -> Vec<Reply> {
        for command in &commands {
            self.leader.track_proposal(command);
        }
        self.commit(commands);
        let replies = self.applied.replies.clone();
        self.settle();
        replies
    }

    /// Applies one entry.
    pub fn commit(&mut self, commands: Vec<Command>) {
        if self.is_measuring {
            self.measured.commands.extend(commands.iter().map(variant));
        }
        let position = LogPosition {
            index: LogIndex(self.state.last_applied().0 + 1),
            term: self.term,
        };
        let batch = CommandBatch {
            term: self.term,
            at: LogTime(self.elapsed.0),
            wall: self.wall_time(),
            commands,
        };
        self.leader.on_committed(position, &batch);
        self.state.apply(position, batch, &mut self.applied);
        self.published_members.clone_from(self.state.members());
        for reply in &self.applied.replies {
            // A command that takes no effect would be cheap for the wrong reason.
            let has_failed = matches!(
                reply,
                Reply::Refused(_) | Reply::Dropped | Reply::RetryLater
            );
            assert!(!has_failed, "{reply:?}");
        }

        let mut outputs = Vec::new();
        self.leader.on_applied(
            position.index,
            &self.applied.effects,
            &self.state,
            &mut outputs,
        );
        self.leader.update_running_after(&self.applied, &self.state);
        self.finish_turn(outputs);
    }

    /// Gives the leader events and the time, but does not yet do what it asks for.
    pub fn turn(&mut self, mut inputs: Vec<LeaderInput>) {
        if self.is_measuring {
            let names = inputs.iter().map(sessions::event_name);
            self.measured.events.extend(names);
        }
        let now = LeaderTime {
            boot: BootTime(self.elapsed.0),
            log: LogTime(self.elapsed.0),
        };
        let mut outputs = Vec::new();
        self.leader
            .turn(now, &mut inputs, &self.state, &mut outputs);
        self.leader.update_running(&self.state);
        self.finish_turn(outputs);
    }

    fn finish_turn(&mut self, outputs: Vec<LeaderOutput>) {
        for output in outputs {
            match output {
                LeaderOutput::Propose(command) => self.proposals.push(command),
                LeaderOutput::Confirm { round } => self.rounds.push(round),
                LeaderOutput::Send { .. } | LeaderOutput::CloseStream { .. } => {}
            }
        }
        // A coordinator asks these questions whenever it is about to sleep.
        black_box(self.leader.next_wakeup());
        black_box(self.state.next_deadline());
        black_box(self.state.has_agenda());
        black_box(self.state.has_leases());
    }

    /// Confirms rounds and applies entries until nothing is left to do.
    pub fn settle(&mut self) {
        loop {
            if let Some(round) = self.rounds.pop() {
                let index = self.state.last_applied();
                self.turn(vec![LeaderInput::Confirmed { round, index }]);
            } else if !self.proposals.is_empty() {
                let commands = std::mem::take(&mut self.proposals);
                self.commit(commands);
            } else if self.state.has_agenda() {
                self.commit(vec![Command::Continue]);
            } else {
                return;
            }
        }
    }

    pub fn deliver(&mut self, inputs: Vec<LeaderInput>) {
        self.turn(inputs);
        self.settle();
    }

    /// Lets time pass without heartbeats.
    pub fn pass(&mut self, span: Span) {
        self.elapsed.0 += span.0;
        self.turn(Vec::new());
        self.apply(Command::Continue);
    }

    /// Lets time pass, at the end of which every connected worker sends a heartbeat.
    pub fn pass_with_heartbeats(&mut self, span: Span) {
        self.elapsed.0 += span.0;
        self.send_all_heartbeats();
        self.apply(Command::Continue);
    }

    pub fn send_all_heartbeats(&mut self) {
        let heartbeats = self.connections.values_mut().map(Connection::heartbeat);
        let inputs = heartbeats.collect();
        self.turn(inputs);
    }

    /// The events with which a worker connects.
    pub fn connect(&mut self, hello: Hello) -> Vec<LeaderInput> {
        let stream = StreamNo(self.new_number());
        let message = Sequenced {
            sequence: 0,
            message: FromWorker::Hello(Box::new(hello.clone())),
        };
        let connection = Connection {
            stream,
            hello,
            sent: 0,
            started_checksum: 0,
        };
        self.connections.insert(connection.hello.worker, connection);
        vec![
            LeaderInput::StreamOpened { stream },
            LeaderInput::Received { stream, message },
        ]
    }

    pub fn disconnect(&mut self, worker: WorkerId) -> LeaderInput {
        let stream = self.connections.remove(&worker).unwrap().stream;
        LeaderInput::StreamClosed { stream }
    }

    pub fn connection(&mut self, worker: WorkerId) -> &mut Connection {
        self.connections.get_mut(&worker).unwrap()
    }

    pub fn send(&mut self, worker: WorkerId, message: FromWorker) {
        let input = self.connection(worker).message(message);
        self.deliver(vec![input]);
    }

    pub fn first_lease(&self, worker: WorkerId) -> Fence {
        let number = self.state.worker_no(worker).unwrap();
        self.state.leases_of(number).next().unwrap()
    }
}

impl Connection {
    pub fn message(&mut self, message: FromWorker) -> LeaderInput {
        self.sent += 1;
        LeaderInput::Received {
            stream: self.stream,
            message: Sequenced {
                sequence: self.sent,
                message,
            },
        }
    }

    /// Reports the start of a trial that never ends.
    pub fn started(&mut self, fence: Fence) -> LeaderInput {
        self.started_checksum ^= fence.hash();
        self.message(FromWorker::Started(vec![StartedTrial {
            fence,
            started_at: START,
        }]))
    }

    pub fn heartbeat(&mut self) -> LeaderInput {
        self.message(FromWorker::Heartbeat(Heartbeat {
            received: 0,
            sent: self.sent,
            started_checksum: self.started_checksum,
        }))
    }
}

/// The position of a command's variant, with which its encoding starts.
fn variant(command: &Command) -> u32 {
    let mut bytes = Vec::new();
    encoding::encode_into(command, &mut bytes);
    bytes[0].into()
}
