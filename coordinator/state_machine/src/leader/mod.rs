//! The leader's side of all worker sessions; it exists only while this replica leads.
//!
//! Effects are the fast path and hellos the source of truth. Any message that was lost or never
//! sent is recovered by the worker's next hello, so nothing here is durable.
//!
//! A worker opens a stream and sends a hello message that lists the fences of its leases. Answering
//! it establishes a session. `dagmar-raft` drives this type, and turns its outputs into proposals
//! and messages.

mod effects;
mod hello;
mod known_worker;
mod quorum;
mod running;
mod session;
mod state_view;
mod step_requests;
mod worker_liveness;

#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use dagmar_scheduler::query::LeaderView;
use dagmar_state_types::deadlines::Deadlines;
use dagmar_state_types::effect::Effect;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::{Fence, Incarnation, LogIndex, Session, StreamNo, Term, WorkerId};
use dagmar_types::lease::{
    BarrierNotice, FromWorker, Heartbeat, Outcome, ResidentFunction, ReturnedLease, Sequenced,
    StartedTrial, ToWorker,
};
use dagmar_types::limits::{
    ENTRY_BYTES_MAX, HELLO_BACKLOG_BYTES_MAX, HELLO_BACKLOG_MAX, OUTCOME_BYTES_MAX,
    WORKER_FENCES_MAX, WORKER_HEARTBEAT_INTERVAL, WORKER_REPORTS_BYTES_MAX,
};
use dagmar_types::time::{BootTime, LogTime, Span};
use known_worker::KnownWorker;
use quorum::{QuorumRounds, Urgency};
use running::RunningTracker;
use session::{PendingHeartbeat, QueuedHello, SessionPhase, WorkerSession};
pub use state_view::{LeaseInfo, StateView, WorkerInfo};

use crate::command::{Command, CommandBatch, LogPosition};

/// The maximum size of the reports in one command; the rest of an entry is left for its batch.
const COMMAND_BYTES_MAX: usize = ENTRY_BYTES_MAX - (4 << 10);

/// An event from outside the leader; the time comes with every turn.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "handled within the turn, and never stored"
)]
pub enum LeaderInput {
    StreamOpened {
        stream: StreamNo,
    },
    StreamClosed {
        stream: StreamNo,
    },
    Received {
        stream: StreamNo,
        message: Sequenced<FromWorker>,
    },
    /// A quorum confirmed this leadership in this round; every entry committed before the round is
    /// at or below `index`.
    Confirmed {
        round: u64,
        index: LogIndex,
    },
    /// The log permanently rejected this command.
    NotProposed(Command),
}

/// Work for the member around the leader, done in this order.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "handled within the turn, and never stored"
)]
pub enum LeaderOutput {
    Propose(Command),
    Send {
        stream: StreamNo,
        message: Sequenced<ToWorker>,
    },
    CloseStream {
        stream: StreamNo,
        reason: CloseReason,
    },
    /// Asks a quorum whether this replica leads, with a fresh read context.
    Confirm {
        round: u64,
    },
}

/// Why a leader closes a stream; the worker reconnects with a new hello.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseReason {
    /// A message number was skipped, or the first message is not a hello.
    OutOfOrder,
    /// The two ends disagree on which trials have started.
    ChecksumMismatch,
    /// The same worker sent a hello on a newer stream.
    Superseded,
    /// A heartbeat came from a worker that is not ready and has no pending command to make it
    /// ready.
    NotReady,
    Silent,
    /// The worker has exceeded a limit on what the leader keeps for it.
    LimitExceeded,
    /// The state refused the worker's hello.
    HelloRejected,
    /// A command about the worker could not be proposed.
    NotProposed,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaderTime {
    pub boot: BootTime,
    pub log: LogTime,
}

#[derive(Debug, Default)]
pub struct Leader {
    term: Term,
    /// For workers without a setting of their own; None: the default of `limits`.
    lost_after: Option<Span>,
    now: LeaderTime,
    /// This leader's own `LeaderUp` is applied.
    is_up: bool,
    rounds: QuorumRounds,
    session_count: u32,
    sessions: SortedMap<StreamNo, WorkerSession>,
    workers: SortedMap<WorkerId, KnownWorker>,
    running: RunningTracker,
    /// Workers whose reports of this turn are not proposed yet.
    workers_with_reports: SortedSet<WorkerId>,
    /// Hellos that wait for their quorum round. One that waits for a command about its worker is
    /// left out until that command is applied.
    pending_hellos: SortedSet<QueuedHello>,
    /// Streams for which `WorkerReady` may have become due in this turn.
    maybe_ready: SortedSet<StreamNo>,
    /// Heartbeats that are not acknowledged, in order of arrival and therefore of their rounds.
    pending_heartbeats: VecDeque<PendingHeartbeat>,
    /// Streams with messages to send at the end of this turn.
    to_flush: SortedSet<StreamNo>,
    /// When the readiness of a worker is next compared with its streams.
    worker_checks: Deadlines<WorkerId, BootTime>,
    /// When each stream is next checked for silence.
    stream_checks: Deadlines<StreamNo, BootTime>,
    /// `LeaderUp` has suspended all workers, so each needs a check.
    must_check_all: bool,
    /// The outputs of the current turn, in order.
    outputs: Vec<LeaderOutput>,
}

impl Leader {
    /// Created as soon as this replica leads `term`; its first proposal is `LeaderUp`.
    pub fn new(term: Term, lost_after: Option<Span>) -> Self {
        Leader {
            term,
            lost_after,
            ..Leader::default()
        }
    }

    /// Opens the session of a worker in this process as if its hello had been answered. The session
    /// goes into `local_session` of the hello in the first batch.
    pub fn open_local_session(
        &mut self,
        now: LeaderTime,
        stream: StreamNo,
        worker: WorkerId,
        incarnation: Incarnation,
    ) -> Session {
        let mut session = WorkerSession::open(now.boot);
        let number = self.next_session();
        session.phase = SessionPhase::Established(session::Established {
            number,
            worker,
            incarnation,
            is_stale: false,
            awaited_reports: SortedSet::new(),
            reacquire: SortedSet::new(),
            is_ready_proposed: true,
        });
        self.sessions.insert(stream, session);
        self.restart_timeout(stream, now.boot);
        let known_worker = self.workers.entry(worker).or_default();
        known_worker.streams.push(stream);
        // The caller proposes the hello itself, so count it here as `track_proposal` would.
        known_worker.ending_readiness += 1;
        known_worker.proposed += 1;
        number
    }

    /// Handles all events since the last turn, and the time. Drains `inputs`, appends to `out`.
    pub fn turn(
        &mut self,
        now: LeaderTime,
        inputs: &mut Vec<LeaderInput>,
        state: &impl StateView,
        out: &mut Vec<LeaderOutput>,
    ) {
        self.now = now;
        for input in inputs.drain(..) {
            self.handle(input, state);
        }
        self.process_pending(state);
        out.append(&mut self.outputs);
    }

    /// Records a proposed command about a worker, which may end its readiness.
    pub fn track_proposal(&mut self, command: &Command) {
        if let Some(worker) = known_worker::affected_worker(command) {
            self.workers
                .entry(worker)
                .or_default()
                .add_proposal(command);
        }
    }

    /// Clears the pending commands that an entry contains. Called before the entry is applied.
    pub fn on_committed(&mut self, position: LogPosition, batch: &CommandBatch) {
        if position.term == self.term && batch.term == self.term {
            for command in batch.commands.iter() {
                self.running.note_command(command);
                self.finish_proposal(command);
            }
        }
    }

    /// Performs the effects of an entry. Called after each one, with the state that it left.
    pub fn on_applied(
        &mut self,
        index: LogIndex,
        effects: &[Effect],
        state: &impl StateView,
        out: &mut Vec<LeaderOutput>,
    ) {
        self.rounds.on_applied(index);
        if self.is_up {
            self.perform_effects(effects, state);
        }
        self.process_pending(state);
        out.append(&mut self.outputs);
    }

    /// What this leader knows besides the state, for a read at the log time `now`.
    pub fn view(&self, now: LogTime) -> LeaderView<'_> {
        LeaderView {
            running: self.running.index.as_ref(),
            now,
        }
    }

    /// When the next turn is due without an event. Never before this leader's `LeaderUp` is
    /// applied: there is no worker to monitor yet, and that entry triggers the next turn.
    pub fn next_wakeup(&self) -> BootTime {
        if !self.is_up {
            return BootTime(u64::MAX);
        }
        // Only a turn tells the leader the time, so even an idle one has a turn now and then.
        let latest = self.now.boot + WORKER_HEARTBEAT_INTERVAL;
        let deadlines = [
            self.rounds.next_start(),
            self.worker_checks.earliest(),
            self.stream_checks.earliest(),
        ];
        deadlines.into_iter().flatten().fold(latest, BootTime::min)
    }

    /// The numbers of started and completed quorum rounds; for the simulator.
    pub fn round_counts(&self) -> (u64, u64) {
        self.rounds.counts()
    }

    fn next_session(&mut self) -> Session {
        self.session_count += 1;
        // With the term in the upper half, sessions keep increasing across leaders.
        Session(self.term.0 << 32 | u64::from(self.session_count))
    }

    fn handle(&mut self, input: LeaderInput, state: &impl StateView) {
        match input {
            LeaderInput::StreamOpened { stream } => {
                self.sessions
                    .insert(stream, WorkerSession::open(self.now.boot));
                self.restart_timeout(stream, self.now.boot);
            }
            LeaderInput::StreamClosed { stream } => self.remove_stream(stream),
            LeaderInput::Received { stream, message } => self.on_received(stream, message, state),
            LeaderInput::Confirmed { round, index } => self.rounds.on_confirmed(round, index),
            LeaderInput::NotProposed(command) => {
                // The next hello repairs whatever the command would have changed.
                if let Some(worker) = known_worker::affected_worker(&command) {
                    self.finish_proposal(&command);
                    self.close_streams_of(worker, CloseReason::NotProposed);
                }
            }
        }
    }

    fn on_received(
        &mut self,
        stream: StreamNo,
        message: Sequenced<FromWorker>,
        state: &impl StateView,
    ) {
        let Some(session) = self.sessions.get_mut(&stream) else {
            return;
        };
        if !session.check_sequence(&message) {
            self.close(stream, CloseReason::OutOfOrder);
            return;
        }

        if let SessionPhase::HelloReceived(pending) = &mut session.phase {
            pending.backlog_bytes += message.message.bytes();
            pending.backlog.push(message);
            if pending.backlog.len() > HELLO_BACKLOG_MAX
                || pending.backlog_bytes > HELLO_BACKLOG_BYTES_MAX
            {
                self.close(stream, CloseReason::LimitExceeded);
            }
            return;
        }

        let known_worker = session
            .worker()
            .and_then(|(worker, _)| self.workers.get(&worker));
        if known_worker.is_some_and(|known| known.proposed_bytes > WORKER_REPORTS_BYTES_MAX) {
            self.close(stream, CloseReason::LimitExceeded);
            return;
        }
        self.handle_message(stream, message, state);
    }

    fn handle_message(
        &mut self,
        stream: StreamNo,
        message: Sequenced<FromWorker>,
        state: &impl StateView,
    ) {
        match message.message {
            FromWorker::Hello(hello) => self.on_hello(stream, *hello),
            FromWorker::Started(started) => self.on_started(stream, &started),
            FromWorker::Outcomes(outcomes) => self.on_outcomes(stream, outcomes),
            FromWorker::Returned(returned) => self.on_returned(stream, returned),
            FromWorker::AtBarrier(notice) => self.on_barrier_reached(stream, notice),
            FromWorker::Idle(function) => self.on_idle(stream, function, state),
            FromWorker::Requests(requests) => self.on_step_requests(stream, requests),
            FromWorker::QueryProgress(query) => self.on_progress_query(stream, query, state),
            FromWorker::Heartbeat(heartbeat) => {
                self.on_heartbeat(stream, message.sequence, &heartbeat, state);
            }
        }
    }

    fn on_started(&mut self, stream: StreamNo, started: &[StartedTrial]) {
        let Some(session) = self.sessions.get_mut(&stream) else {
            return;
        };
        if session.started_count() + started.len() > WORKER_FENCES_MAX {
            self.close(stream, CloseReason::LimitExceeded);
            return;
        }
        for trial in started {
            session.mark_started(trial.fence, Some(trial.started_at));
            self.running.note_lease(trial.fence);
        }
    }

    fn on_outcomes(&mut self, stream: StreamNo, outcomes: Vec<Outcome>) {
        let Some(session) = self.sessions.get_mut(&stream) else {
            return;
        };
        let Some(worker) = session.established().map(|established| established.worker) else {
            return;
        };

        if outcomes
            .iter()
            .any(|outcome| outcome.bytes() > OUTCOME_BYTES_MAX)
        {
            self.close(stream, CloseReason::LimitExceeded);
            return;
        }

        for outcome in outcomes.iter() {
            session.mark_reported(outcome.fence);
        }
        self.workers_with_reports.insert(worker);
        let known_worker = self.workers.entry(worker).or_default();
        // Take over the first message's buffer instead of copying it.
        if known_worker.outcomes.is_empty() {
            known_worker.outcomes = outcomes;
        } else {
            known_worker.outcomes.extend(outcomes);
        }
    }

    /// Takes back leases, but not from a stale incarnation: its leases belong to the newer one.
    fn on_returned(&mut self, stream: StreamNo, returned: Vec<ReturnedLease>) {
        let Some(session) = self.sessions.get_mut(&stream) else {
            return;
        };
        let Some(established) = session.established() else {
            return;
        };

        let worker = established.worker;
        let incarnation = established.incarnation;
        let is_stale = established.is_stale;
        for lease in returned.iter() {
            session.mark_reported(lease.fence);
        }

        if is_stale {
            for lease in returned.iter() {
                session.send_fence(ToWorker::Rejected, lease.fence);
            }
            self.to_flush.insert(stream);
        } else {
            self.workers_with_reports.insert(worker);
            let known_worker = self.workers.entry(worker).or_default();
            known_worker.returned.extend(returned);
            known_worker.returned_by = incarnation;
        }
    }

    fn on_barrier_reached(&mut self, stream: StreamNo, notice: BarrierNotice) {
        let session = self.sessions.get(&stream);
        if let Some(worker) = session.and_then(WorkerSession::current_worker) {
            self.propose(Command::AtBarrier { worker, notice });
        }
    }

    /// Releases resident processes that will get no more work (lease rule L25). Otherwise there is
    /// no answer, and the worker asks again.
    fn on_idle(&mut self, stream: StreamNo, function: ResidentFunction, state: &impl StateView) {
        let Some(session) = self.sessions.get_mut(&stream) else {
            return;
        };
        let Some(established) = session.established() else {
            return;
        };
        // Before this leader is up, its state may lack the run.
        if self.is_up && !state.needs_residents(established.worker, &function) {
            session.enqueue_message(ToWorker::Release(function));
            self.to_flush.insert(stream);
        }
    }

    fn on_heartbeat(
        &mut self,
        stream: StreamNo,
        number: u64,
        heartbeat: &Heartbeat,
        state: &impl StateView,
    ) {
        self.restart_timeout(stream, self.now.boot);
        let Some(session) = self.sessions.get(&stream) else {
            return;
        };
        if !session.is_in_sync(heartbeat) {
            self.close(stream, CloseReason::ChecksumMismatch);
            return;
        }

        let Some(established) = session
            .established()
            .filter(|established| !established.is_stale)
        else {
            return;
        };

        let is_ready = state
            .worker(established.worker)
            .is_some_and(|worker| worker.ready_session == Some(established.number));
        let known_worker = self.workers.entry(established.worker).or_default();
        if is_ready || known_worker.may_change_readiness() || !self.is_up {
            let round = self.rounds.request(Urgency::Soon);
            self.pending_heartbeats.push_back(PendingHeartbeat {
                stream,
                number,
                round,
            });
        } else {
            // No pending command will make this worker ready, so it must send a new hello.
            self.close(stream, CloseReason::NotReady);
        }
    }

    /// Performs all pending work. This runs after every event, so each step visits only the
    /// streams and workers for which it has something to do.
    fn process_pending(&mut self, state: &impl StateView) {
        self.propose_reports();
        self.respond_to_hellos(state);
        // Again, because answering a hello handles the messages that were queued behind it.
        self.propose_reports();
        self.propose_ready();

        // A quorum can confirm a leader only after an entry of its own term is committed.
        if self.is_up
            && let Some(round) = self.rounds.start_if_due(self.now.boot)
        {
            self.outputs.push(LeaderOutput::Confirm { round });
        }

        self.acknowledge_heartbeats(state);
        self.check_workers(state);
        for stream in std::mem::take(&mut self.to_flush) {
            if let Some(session) = self.sessions.get_mut(&stream) {
                session.flush(stream, &mut self.outputs);
            }
        }
    }

    /// Proposes all that the workers reported in this turn, in as few commands as fit. Only `apply`
    /// can tell whose lease a fence is: it may be granted by an entry that is still on its way.
    fn propose_reports(&mut self) {
        for worker in std::mem::take(&mut self.workers_with_reports) {
            let Some(known_worker) = self.workers.get_mut(&worker) else {
                continue;
            };
            let outcomes = std::mem::take(&mut known_worker.outcomes);
            let returned = std::mem::take(&mut known_worker.returned);
            let incarnation = known_worker.returned_by;
            for outcomes in split_reports(outcomes, Outcome::bytes) {
                self.propose(Command::Outcomes { worker, outcomes });
            }

            for returned in split_reports(returned, ReturnedLease::bytes) {
                self.propose(Command::Returned {
                    worker,
                    incarnation,
                    returned,
                });
            }
        }
    }

    fn propose(&mut self, command: Command) {
        self.track_proposal(&command);
        self.outputs.push(LeaderOutput::Propose(command));
    }

    /// Stops waiting for a command, because it is committed or the log has rejected it.
    fn finish_proposal(&mut self, command: &Command) {
        if let Command::LeaderUp(_) = command {
            self.is_up = true;
            self.must_check_all = true;
        }
        let Some(worker) = known_worker::affected_worker(command) else {
            return;
        };
        let Some(known_worker) = self.workers.get_mut(&worker) else {
            return;
        };

        known_worker.remove_proposal(command);
        match command {
            Command::Outcomes { outcomes, .. } => {
                self.stop_awaiting_reports(worker, outcomes.iter().map(|report| report.fence));
            }
            Command::Returned { returned, .. } => {
                self.stop_awaiting_reports(worker, returned.iter().map(|report| report.fence));
            }
            Command::StepRequests { .. } => {}
            // Readiness may have changed: compare it with the live streams at once.
            _ => self.check_at_once(worker),
        }
        self.requeue_hellos_of(worker);
    }

    /// A reconnecting worker becomes ready once the reports that its hello announced are applied.
    /// Crosses `fences` off that list.
    fn stop_awaiting_reports(&mut self, worker: WorkerId, fences: impl Iterator<Item = Fence>) {
        let Some(known_worker) = self.workers.get(&worker) else {
            return;
        };
        // At most one stream of a worker is waiting to become ready: a hello closes the older
        // streams of its incarnation, and those of older incarnations are stale.
        let mut streams = known_worker.streams.iter();
        if let Some(stream) = streams.find(|stream| self.awaits_readiness(**stream))
            && let Some(session) = self.sessions.get_mut(stream)
            && let Some(established) = session.established_mut()
        {
            for fence in fences {
                established.awaited_reports.remove(&fence);
            }
            self.maybe_ready.insert(*stream);
        }
    }

    fn awaits_readiness(&self, stream: StreamNo) -> bool {
        let session = self.sessions.get(&stream);
        let established = session.and_then(WorkerSession::established);
        established.is_some_and(session::Established::awaits_readiness)
    }
}

/// Splits reports into commands of at most `COMMAND_BYTES_MAX`; nearly always one.
fn split_reports<T>(mut reports: Vec<T>, bytes_of: fn(&T) -> usize) -> Vec<Vec<T>> {
    let mut chunk_bytes = 0;
    let mut chunk_start = 0;
    let mut cuts = Vec::new();
    for (index, report) in reports.iter().enumerate() {
        let size = bytes_of(report);
        if chunk_bytes + size > COMMAND_BYTES_MAX && index > chunk_start {
            cuts.push(index);
            chunk_bytes = 0;
            chunk_start = index;
        }
        chunk_bytes += size;
    }

    // Cut from the back, so that the earlier indices stay valid.
    let mut chunks = Vec::new();
    for cut in cuts.into_iter().rev() {
        chunks.push(reports.split_off(cut));
    }
    if !reports.is_empty() {
        chunks.push(reports);
    }
    chunks.reverse();
    chunks
}
