//! Leader-only state: worker sessions, log time, and the batching of entries.
//!
//! A `Leadership` lasts for one Raft term. Log time is the state machine's only clock for
//! durations. It advances only through the timestamps of entries, so the leader proposes an entry
//! when a deadline is due even if it has no commands.

use dagmar_scheduler::command::WorkerHello;
use dagmar_scheduler::query::LeaderView;
use dagmar_state_machine::State;
use dagmar_state_machine::command::{Command, CommandBatch, LogPosition};
use dagmar_state_machine::leader::{Leader, LeaderInput, LeaderOutput, LeaderTime};
use dagmar_state_types::effect::ApplyOutput;
use dagmar_state_types::ruleset::Ruleset;
use dagmar_types::ids::{LogIndex, Session, StreamNo, Term};
use dagmar_types::lease::{FromWorker, Sequenced};
use dagmar_types::time::{BootTime, LogTime, Now, Span};

use crate::member::clock::LogClock;
use crate::member::queue::{ProposalQueue, QueuedBatch};

/// The maximum interval between entries while a deadline is pending. Without entries, a leader
/// change would lose the log time of the whole term.
const LOG_TIME_CHECKPOINT_INTERVAL: Span = Span::from_secs(30);

/// An event on a worker's stream.
#[derive(Debug)]
pub enum StreamEvent {
    Opened,
    Message(Sequenced<FromWorker>),
    Closed,
}

impl StreamEvent {
    /// The event's name for log lines.
    pub fn name(&self) -> &'static str {
        match self {
            StreamEvent::Opened => "opened",
            StreamEvent::Message(message) => message.message.name(),
            StreamEvent::Closed => "closed",
        }
    }
}

/// One period in which a member leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tenure {
    pub term: Term,
    /// The entries before this index are from earlier leaders.
    pub first_index: LogIndex,
}

pub struct Leadership {
    term: Term,
    /// The index of the term's initial empty entry. Log time continues from the entries before it,
    /// so `LeaderUp` is proposed only once they are all applied.
    first_index: LogIndex,
    leader: Leader,
    /// None until [`start`](Self::start) is called. Nothing is proposed before that.
    clock: Option<LogClock>,
    /// The ruleset level with which this leader started. It has no meaning before the start.
    level: u32,
    last_proposed_at: BootTime,
    /// The log time of the latest proposed entry.
    last_entry_time: LogTime,
    inputs: Vec<LeaderInput>,
    /// Requests of the sessions that the member has not taken yet.
    pub(crate) outputs: Vec<LeaderOutput>,
}

pub struct LeadershipStart {
    /// The commands with which the first entry must begin.
    pub(crate) commands: Vec<Command>,
    /// The stream and the session of the worker in this process, if there is one.
    pub(crate) local_session: Option<(StreamNo, Session)>,
}

/// An entry to propose, and the ticket of each of its commands.
pub struct NextEntry<T> {
    pub(crate) batch: CommandBatch,
    pub(crate) tickets: Vec<Option<T>>,
}

impl Leadership {
    pub fn new(term: Term, first_index: LogIndex, lost_after: Option<Span>) -> Self {
        Leadership {
            term,
            first_index,
            leader: Leader::new(term, lost_after),
            clock: None,
            level: 0,
            last_proposed_at: BootTime(0),
            last_entry_time: LogTime(0),
            inputs: Vec::new(),
            outputs: Vec::new(),
        }
    }

    pub fn tenure(&self) -> Tenure {
        Tenure {
            term: self.term,
            first_index: self.first_index,
        }
    }

    pub fn term(&self) -> Term {
        self.term
    }

    pub fn level(&self) -> u32 {
        self.level
    }

    pub fn leader(&self) -> &Leader {
        &self.leader
    }

    pub fn has_started(&self) -> bool {
        self.clock.is_some()
    }

    /// Whether everything before this term is applied, so that log time is known.
    pub fn can_start(&self, applied: LogIndex) -> bool {
        !self.has_started() && applied.0 + 1 >= self.first_index.0
    }

    /// Starts the clock at `log_time`, and opens the session of the worker in this process.
    pub fn start(
        &mut self,
        boot: BootTime,
        log_time: LogTime,
        ruleset: Ruleset,
        local_worker: Option<(StreamNo, WorkerHello)>,
    ) -> LeadershipStart {
        self.clock = Some(LogClock::new(log_time, boot));
        self.level = ruleset.level;
        let mut commands = vec![Command::LeaderUp(Box::new(ruleset))];
        let Some((stream, hello)) = local_worker else {
            return LeadershipStart {
                commands,
                local_session: None,
            };
        };

        let now = self.now(boot);
        let session = self
            .leader
            .open_local_session(now, stream, hello.worker, hello.incarnation);
        commands.push(Command::Hello(WorkerHello {
            local_session: Some(session),
            ..hello
        }));
        LeadershipStart {
            commands,
            local_session: Some((stream, session)),
        }
    }

    /// When the leader must next be polled. A deadline of the state can fire only through an entry,
    /// so it is ignored while proposals are blocked.
    pub fn next_wakeup(
        &self,
        state: &State,
        now: BootTime,
        are_proposals_blocked: bool,
    ) -> BootTime {
        let wakeup = self.leader.next_wakeup();
        match (self.next_deadline(state), &self.clock) {
            (Some(deadline), Some(clock)) if !are_proposals_blocked => {
                let due = now + clock.until(deadline, now);
                wakeup
                    .min(due)
                    .min(self.last_proposed_at + LOG_TIME_CHECKPOINT_INTERVAL)
            }
            _ => wakeup,
        }
    }

    pub fn on_stream_event(&mut self, stream: StreamNo, event: StreamEvent) {
        self.inputs.push(match event {
            StreamEvent::Opened => LeaderInput::StreamOpened { stream },
            StreamEvent::Message(message) => LeaderInput::Received { stream, message },
            StreamEvent::Closed => LeaderInput::StreamClosed { stream },
        });
    }

    /// Notifies the sessions of a client's command, so that they stop acknowledging workers whose
    /// leases it may end.
    pub fn track_proposal(&mut self, command: &Command) {
        self.leader.track_proposal(command);
    }

    /// Reports that a quorum confirmed this leadership.
    pub fn on_confirmed(&mut self, round: u64, index: LogIndex) {
        self.inputs.push(LeaderInput::Confirmed { round, index });
    }

    pub fn has_inputs(&self) -> bool {
        !self.inputs.is_empty()
    }

    pub fn is_due(&self, boot: BootTime) -> bool {
        boot >= self.leader.next_wakeup()
    }

    /// Feeds worker messages and timers to the leader's sessions.
    pub fn turn(&mut self, boot: BootTime, state: &State) {
        let now = self.now(boot);
        self.leader
            .turn(now, &mut self.inputs, state, &mut self.outputs);
        self.leader.update_running(state);
    }

    /// Forms the next entry, if there is anything to propose.
    pub fn next_entry<T>(
        &mut self,
        now: Now,
        state: &State,
        queue: &mut ProposalQueue<T>,
    ) -> Option<NextEntry<T>> {
        let clock = self.clock.as_mut()?;
        let at = clock.now(now.boot);
        let QueuedBatch {
            mut commands,
            mut tickets,
        } = queue.take_batch();
        if commands.is_empty() {
            if !self.needs_entry_without_commands(state, now.boot, at) {
                return None;
            }
            commands.push(Command::Continue);
            tickets.push(None);
        }

        self.last_proposed_at = now.boot;
        self.last_entry_time = at;
        let batch = CommandBatch {
            term: self.term,
            at,
            wall: now.wall,
            commands,
        };
        Some(NextEntry { batch, tickets })
    }

    /// Whether an entry is needed to continue pending work, to fire a timer, or to record the
    /// progress of log time towards a timer.
    fn needs_entry_without_commands(&self, state: &State, boot: BootTime, at: LogTime) -> bool {
        if state.has_agenda() {
            return true;
        }
        let is_checkpoint_due = boot >= self.last_proposed_at + LOG_TIME_CHECKPOINT_INTERVAL;
        self.next_deadline(state)
            .is_some_and(|deadline| deadline <= at || is_checkpoint_due)
    }

    /// The next deadline of the state, once that has applied the latest entry. Before that, the
    /// entry may still fire the timer, and another one would cost a commit for nothing.
    fn next_deadline(&self, state: &State) -> Option<LogTime> {
        if state.log_time() < self.last_entry_time {
            return None;
        }
        state.next_deadline()
    }

    /// Resolves pending worker commands; called before the entry is applied.
    pub fn on_committed(&mut self, position: LogPosition, batch: &CommandBatch) {
        self.leader.on_committed(position, batch);
    }

    /// Turns effects into messages; called after the entry is applied.
    pub fn on_applied(&mut self, index: LogIndex, applied: &ApplyOutput, state: &State) {
        self.leader
            .on_applied(index, &applied.effects, state, &mut self.outputs);
        self.leader.update_running_after(applied, state);
    }

    pub fn view(&self, boot: BootTime) -> LeaderView<'_> {
        let now = self.clock.map_or(LogTime(0), |mut clock| clock.now(boot));
        self.leader.view(now)
    }

    /// Panics if an invariant that must hold between two turns is broken.
    pub fn check(&self) {
        self.leader.check();
    }

    fn now(&mut self, boot: BootTime) -> LeaderTime {
        let log = self
            .clock
            .as_mut()
            .map_or(LogTime(0), |clock| clock.now(boot));
        LeaderTime { boot, log }
    }
}
