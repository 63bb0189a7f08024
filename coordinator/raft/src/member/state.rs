//! The member's data, and the inputs that it accepts.
//!
//! The member's driver, the daemon or the simulator, passes in events through these methods, and
//! then calls `next_output` until that returns `None`. A `Ticket` is an opaque value of the driver,
//! which comes back with the reply to its request.

use std::collections::VecDeque;

use dagmar_scheduler::command::WorkerHello;
use dagmar_scheduler::query::LeaderView;
use dagmar_state_machine::State;
use dagmar_state_machine::command::{Command, LogPosition};
use dagmar_state_machine::leader::Leader;
use dagmar_state_machine::stored::FrozenState;
use dagmar_state_types::effect::{ApplyOutput, Effect};
use dagmar_state_types::reply::Reply;
use dagmar_types::ids::{LogIndex, ReplicaId, RunId, StreamNo};
use dagmar_types::namespace::Namespace;
use dagmar_types::rule_level::LEVEL;
use dagmar_types::time::{BootTime, Now, Span};

use crate::member::apply::UndispatchedEntry;
use crate::member::latency::LatencyTracker;
use crate::member::leadership::{Leadership, StreamEvent};
use crate::member::log_compaction::{LogCompaction, ReceivedSnapshot, SnapshotPolicy};
use crate::member::output::{HaltReason, MemberOutput};
use crate::member::pending_reads::{PendingReads, ReadOrigin};
use crate::member::queue::{Proposal, ProposalQueue};
use crate::member::state_hashes::{StateHash, StateHashes};
use crate::member::turn::Turn;
use crate::replica::disk_watchdog::DiskWatchdog;
use crate::replica::durable::InconsistentLog;
use crate::replica::waiters::Waiters;
use crate::replica::{
    CommittedEntry, CompletedRead, ELECTION_TICKS, Membership, MembershipChange,
    MembershipChangeError, ProposalId, ReceiveError, RecoveredLog, Replica, ReplicaConfig,
    ReplicaStatus, RoleState, SnapshotMeta, WriteToken,
};

/// The first number for streams that the driver opens; lower numbers belong to workers in this
/// process.
pub const FIRST_REMOTE_STREAM: u64 = 1 << 32;

#[derive(Clone, Debug)]
pub struct MemberConfig {
    pub replica: ReplicaConfig,
    pub election_timeout: Span,
    /// How long a worker may be disconnected before its leases end; None for the default.
    pub lost_after: Option<Span>,
    /// The in-process worker of a standalone coordinator. Its session starts with each leadership,
    /// without a handshake.
    pub local_worker: Option<WorkerHello>,
    pub snapshots: SnapshotPolicy,
}

/// The supported versions of the state machine's rules. They differ during a rolling upgrade.
#[derive(Clone, Copy, Debug)]
pub struct RuleLevels {
    /// The highest level that this build supports.
    pub own: u32,
    /// The highest level that all members support.
    pub common: u32,
}

impl Default for RuleLevels {
    fn default() -> Self {
        RuleLevels {
            own: LEVEL,
            common: LEVEL,
        }
    }
}

/// One coordinator of the Raft group. A `Ticket` identifies a client that waits for a reply, and a
/// `Reader` one that waits to read the state.
pub struct Member<Ticket, Reader> {
    pub(crate) replica: Replica,
    pub(crate) state: State,
    /// The results of the last applied entry.
    pub(crate) applied: ApplyOutput,
    /// The last applied index. Empty entries of consensus, which the state never sees, count too.
    pub(crate) last_applied: LogPosition,
    pub(crate) membership: Membership,
    /// The term and role last reported to the driver.
    pub(crate) role_state: RoleState,
    /// Present only while this replica leads.
    pub(crate) leadership: Option<Leadership>,
    pub(crate) queue: ProposalQueue<Ticket>,
    /// For each proposed entry, the ticket of each of its commands.
    pub(crate) waiters: Waiters<Vec<Option<Ticket>>>,
    pub(crate) pending_reads: PendingReads<Reader>,
    pub(crate) disk_watchdog: DiskWatchdog,
    pub(crate) latency: LatencyTracker,
    pub(crate) compaction: LogCompaction,
    pub(crate) state_hashes: StateHashes,
    pub(crate) levels: RuleLevels,
    pub(crate) alerts_operator: bool,
    pub(crate) state_limit: u64,
    /// Snapshots from a leader that are not in a write yet.
    pub(crate) received_snapshots: Vec<ReceivedSnapshot>,
    /// The received snapshot that the write in flight makes the base of the log.
    pub(crate) snapshot_in_write: Option<ReceivedSnapshot>,
    /// A snapshot that is durable but has not replaced the state yet.
    pub(crate) snapshot_to_install: Option<ReceivedSnapshot>,
    pub(crate) lost_after: Option<Span>,
    pub(crate) local_worker: Option<WorkerHello>,
    pub(crate) local_stream_count: u64,
    /// Whether a write is in flight; commands that arrive meanwhile wait for the next entry.
    pub(crate) is_writing: bool,
    /// Whether the log accepts nothing more until something is committed.
    pub(crate) is_log_full: bool,
    pub(crate) should_campaign: bool,
    /// Entries that are committed and wait to be applied.
    pub(crate) committed: VecDeque<CommittedEntry>,
    pub(crate) undispatched: Option<UndispatchedEntry>,
    pub(crate) completed_reads: Vec<CompletedRead>,
    pub(crate) outputs: VecDeque<MemberOutput<Ticket, Reader>>,
    pub(crate) turn: Turn,
    pub(crate) now: Now,
    pub(crate) tick_interval: Span,
    pub(crate) next_tick: BootTime,
    pub(crate) has_halted: bool,
}

impl<Ticket, Reader> Member<Ticket, Reader> {
    /// `state` is the state at the log's base snapshot. Nothing happens before the first call of
    /// `next_output`, and without [`campaign`](Self::campaign) the member waits for an election
    /// timeout before it campaigns.
    pub fn new(
        config: MemberConfig,
        recovered: RecoveredLog,
        state: State,
        now: Now,
    ) -> Result<Self, InconsistentLog> {
        let base = recovered.base.clone();
        let tick = Span(config.election_timeout.0 / ELECTION_TICKS);
        let replica = Replica::new(config.replica, recovered)?;
        Ok(Member {
            role_state: replica.role_state(),
            replica,
            state,
            applied: ApplyOutput::default(),
            last_applied: LogPosition {
                index: base.index,
                term: base.term,
            },
            membership: base.membership,
            leadership: None,
            queue: ProposalQueue::new(),
            waiters: Waiters::default(),
            pending_reads: PendingReads::new(),
            disk_watchdog: DiskWatchdog::new(tick),
            latency: LatencyTracker::default(),
            compaction: LogCompaction::new(config.snapshots),
            state_hashes: StateHashes::starting_after(base.index),
            levels: RuleLevels::default(),
            alerts_operator: false,
            state_limit: dagmar_types::limits::NAMESPACE_STATE_BYTES_DEFAULT,
            received_snapshots: Vec::new(),
            snapshot_in_write: None,
            snapshot_to_install: None,
            lost_after: config.lost_after,
            local_worker: config.local_worker,
            local_stream_count: 0,
            is_writing: false,
            is_log_full: false,
            should_campaign: false,
            committed: VecDeque::new(),
            undispatched: None,
            completed_reads: Vec::new(),
            outputs: VecDeque::new(),
            turn: Turn::default(),
            now,
            tick_interval: tick,
            next_tick: now.boot + tick,
            has_halted: false,
        })
    }

    /// Campaigns immediately, for a single replica. Commands proposed earlier go into its first
    /// entry, and that entry into its first write.
    pub fn campaign(&mut self) {
        self.should_campaign = true;
    }

    /// Proposes a command. [`MemberOutput::Reply`] answers once it is applied, or once this member
    /// knows that it cannot answer; a follower answers at once.
    pub fn propose(&mut self, command: Command, ticket: Option<Ticket>) {
        if let Some(leadership) = &mut self.leadership {
            leadership.track_proposal(&command);
        }
        self.queue.push(Proposal { command, ticket });
    }

    /// Asks for a linearizable read of the state, answered by [`MemberOutput::ReadReady`].
    pub fn read(&mut self, ticket: Reader) {
        self.pending_reads
            .request(&mut self.replica, ReadOrigin::Client(ticket));
    }

    /// Reports that the write with this token is durable.
    pub fn on_persisted(&mut self, now: Now, token: WriteToken) {
        self.is_writing = false;
        self.disk_watchdog.on_write_finished();
        self.latency.on_write_finished(now.boot);
        self.replica.on_persisted(token);
        self.snapshot_to_install = self.snapshot_in_write.take();
    }

    /// Reports that the requested snapshot is durable.
    pub fn on_snapshot_saved(&mut self, meta: SnapshotMeta, bytes: u64) {
        let truncate_before = self.compaction.on_saved(meta.index, bytes);
        self.replica.on_snapshot_saved(meta);
        self.outputs
            .push_back(MemberOutput::TruncateBefore(truncate_before));
    }

    /// Requests a snapshot and the removal of all entries before it.
    pub fn purge_log(&mut self) {
        self.compaction.request_purge();
    }

    /// Accepts an event of a worker's stream; dropped unless this replica leads, since followers
    /// have no sessions.
    pub fn on_stream_event(&mut self, stream: StreamNo, event: StreamEvent) {
        if let Some(leadership) = &mut self.leadership {
            leadership.on_stream_event(stream, event);
        }
    }

    /// Accepts a message from a replica that the transport has authenticated.
    pub fn on_peer_message(&mut self, from: ReplicaId, bytes: &[u8]) {
        let result = self.replica.receive(from, bytes);
        self.handle_receive_result(result);
    }

    /// Accepts a message that [announces a snapshot](crate::replica::announced_snapshot) with this
    /// metadata. Its chunks must be durable locally, and `state` restored from them.
    pub fn on_peer_snapshot(
        &mut self,
        from: ReplicaId,
        bytes: &[u8],
        meta: SnapshotMeta,
        state: State,
    ) {
        let result = self.replica.receive_snapshot(from, bytes, &meta);
        if result.is_ok() {
            self.received_snapshots
                .push(ReceivedSnapshot { meta, state });
        }
        self.handle_receive_result(result);
    }

    fn handle_receive_result(&mut self, result: Result<(), ReceiveError>) {
        match result {
            Ok(()) => {}
            Err(lost @ ReceiveError::LostData { .. }) => self.halt(HaltReason::LostData(lost)),
            Err(refused) => self.outputs.push_back(MemberOutput::Refused(refused)),
        }
    }

    pub fn report_unreachable(&mut self, peer: ReplicaId) {
        self.replica.report_unreachable(peer);
    }

    /// Reports whether the peer holds the snapshot durably; until then nothing else is sent to it.
    pub fn report_snapshot(&mut self, peer: ReplicaId, is_durable: bool) {
        self.replica.report_snapshot(peer, is_durable);
    }

    /// Proposes one membership change; it takes effect when it is applied.
    pub fn change_membership(
        &mut self,
        change: MembershipChange,
    ) -> Result<ProposalId, MembershipChangeError> {
        self.replica.change_membership(change)
    }

    /// Sets whether all runs raise alerts for the operator in the terms that this member leads.
    pub fn set_alerts_operator(&mut self, is_enabled: bool) {
        self.alerts_operator = is_enabled;
    }

    /// Sets the state limit of each namespace, in bytes, for the terms that this member leads.
    pub fn set_state_limit(&mut self, bytes: u64) {
        self.state_limit = bytes;
    }

    /// Sets the supported levels. A leader keeps the level with which it started.
    pub fn set_levels(&mut self, levels: RuleLevels) {
        self.levels = levels;
    }

    /// Hashes of the last entries, for comparison with other members.
    pub fn state_hashes(&self) -> &VecDeque<StateHash> {
        self.state_hashes.retained()
    }

    /// Reports that this member's state has diverged from that of the majority.
    pub fn report_divergence(&mut self, index: LogIndex) {
        self.halt(HaltReason::Diverged { index });
    }

    /// Transfers the leadership, if this replica has it.
    pub fn transfer_leadership(&mut self, to: ReplicaId) {
        self.replica.transfer_leadership(to);
    }

    /// Returns the tickets of all unanswered commands, for the end of the process.
    pub fn abandon(&mut self) -> Vec<Ticket> {
        let waiting = self
            .waiters
            .abandon()
            .into_iter()
            .flat_map(|(_, tickets)| tickets);
        waiting
            .flatten()
            .chain(self.queue.drain_tickets())
            .collect()
    }

    /// When `next_output` must be called again even if no input arrives.
    pub fn next_wakeup(&self, now: BootTime) -> BootTime {
        let Some(leadership) = &self.leadership else {
            return self.next_tick;
        };
        leadership
            .next_wakeup(&self.state, now, self.are_proposals_blocked())
            .min(self.next_tick)
    }

    pub fn has_proposals(&self) -> bool {
        !self.queue.is_empty()
    }

    /// The commands that wait to be proposed, in order of arrival.
    pub fn proposals(&self) -> impl Iterator<Item = &Command> {
        self.queue.commands()
    }

    /// The leader's sessions, for inspection; None on a follower.
    pub fn leader(&self) -> Option<&Leader> {
        self.leadership.as_ref().map(Leadership::leader)
    }

    pub fn id(&self) -> ReplicaId {
        self.replica.id()
    }

    pub fn is_leader(&self) -> bool {
        self.leadership.is_some()
    }

    /// None unless this member leads.
    pub fn tenure(&self) -> Option<crate::member::Tenure> {
        self.leadership.as_ref().map(Leadership::tenure)
    }

    pub fn role_state(&self) -> RoleState {
        self.role_state
    }

    pub fn status(&self) -> ReplicaStatus {
        self.replica.status()
    }

    /// The membership as of the last applied entry.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    pub fn applied_index(&self) -> LogIndex {
        self.last_applied.index
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    /// What only a leader knows, such as the attempts that have started. It agrees with the state
    /// whenever `next_output` has returned None.
    pub fn leader_view(&self) -> LeaderView<'_> {
        match &self.leadership {
            Some(leadership) => leadership.view(self.now.boot),
            None => LeaderView::default(),
        }
    }

    /// The replies of the entry that was just [applied](MemberOutput::Applied), by command.
    pub fn replies(&self) -> &[Reply] {
        &self.applied.replies
    }

    pub fn effects(&self) -> &[Effect] {
        &self.applied.effects
    }

    /// A copy-on-write copy of the state, to be read or saved on another thread.
    pub fn freeze(&mut self) -> FrozenState {
        self.state.freeze()
    }

    /// Like [`freeze`](Self::freeze), for some runs.
    pub fn clone_runs(&mut self, namespace: &Namespace, runs: &[RunId]) -> State {
        self.state.clone_runs(namespace, runs)
    }

    /// Replaces the state by an equal one, as read back at a restart; for simulators.
    pub fn replace_state(&mut self, state: State) {
        self.state = state;
    }

    /// Panics if an invariant of the leader that must hold between two turns is broken.
    pub fn check(&self) {
        if let Some(leadership) = &self.leadership {
            leadership.check();
            leadership.leader().check_running(&self.state);
        }
    }

    pub(crate) fn halt(&mut self, reason: HaltReason) {
        self.has_halted = true;
        self.outputs.push_back(MemberOutput::Halt(reason));
    }

    /// Replies `Dropped`: the command may or may not take effect. The client learns which by
    /// repeating its request.
    pub(crate) fn reply_dropped(&mut self, tickets: impl IntoIterator<Item = Option<Ticket>>) {
        let dropped = tickets.into_iter().flatten();
        let replies = dropped.map(|ticket| MemberOutput::Reply {
            ticket,
            reply: Reply::Dropped,
        });
        self.outputs.extend(replies);
    }
}
