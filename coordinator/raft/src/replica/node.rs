//! The inputs of one replica: ticks, messages, proposals, reads, and finished writes.
//!
//! `Replica` wraps the `RawNode` of raft-rs for a member, and keeps from it the inputs that
//! it would mishandle. Inputs only change memory; the resulting work comes out of `Replica::ready`.

use dagmar_types::ids::{LogIndex, ReplicaId, Term};
use raft::eraftpb::{Message, MessageType};
use raft::{Error, INVALID_ID, RawNode, SnapshotStatus, StateRole};
use thiserror::Error as ThisError;

use crate::replica::config::{ReplicaConfig, raft_config};
use crate::replica::durable::{InconsistentLog, RecoveredLog, SnapshotMeta, WriteToken};
use crate::replica::jitter::Jitter;
use crate::replica::membership::{
    Membership, MembershipChange, MembershipChangeError, PROMOTION_LAG_MAX, hint_text,
};
use crate::replica::message::{self, ReceiveError};
use crate::replica::reads::{ReadId, ReadTracker};
use crate::replica::storage::LogTail;
use crate::replica::writes::WriteBatcher;

pub struct Replica {
    pub(crate) id: ReplicaId,
    pub(crate) node: RawNode<LogTail>,
    /// The write in flight, and the next one being batched.
    pub(crate) writes: WriteBatcher,
    pub(crate) reads: ReadTracker,
    /// The term and role last reported to the caller.
    pub(crate) reported_role: RoleState,
    /// The last index that the caller's state machine has applied.
    pub(crate) applied: LogIndex,
    /// The term and role at the time the election timeout was drawn.
    role_at_last_draw: RoleState,
    election_ticks: usize,
    jitter: Jitter,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RaftRole {
    Follower {
        leader: Option<ReplicaId>,
    },
    Candidate,
    /// The leader; its first proposal is `LeaderUp`.
    Leader,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoleState {
    pub term: Term,
    pub role: RaftRole,
}

/// The position that a proposal will have if it is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProposalId {
    pub(crate) term: Term,
    pub(crate) index: LogIndex,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ThisError)]
pub enum ProposeError {
    #[error("this replica is not the leader{}", hint_text(*.hint))]
    NotLeader { hint: Option<ReplicaId> },
    /// Too many proposed bytes are not committed yet.
    #[error("too many uncommitted entries; try again")]
    Full,
}

/// A summary for metrics and status output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaStatus {
    role_state: RoleState,
    commit: LogIndex,
    pub last: LogIndex,
    persisted: LogIndex,
    pub(crate) first_in_memory: LogIndex,
}

impl Replica {
    pub fn new(config: ReplicaConfig, recovered: RecoveredLog) -> Result<Self, InconsistentLog> {
        let recovered = recovered.reconciled()?;
        let applied = recovered.base.index;
        let hard_state = recovered.hard_state;
        let raft_config = raft_config(config.id, applied.0);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node =
            RawNode::new(&raft_config, LogTail::new(recovered), &logger).map_err(|error| {
                InconsistentLog {
                    reason: error.to_string(),
                }
            })?;
        let role_state = role_state_of(&node);
        let mut jitter = Jitter::new(config.seed);
        let election_ticks = jitter.draw();
        let mut replica = Replica {
            id: config.id,
            node,
            writes: WriteBatcher::new(hard_state),
            reads: ReadTracker::new(config.id.0, config.boot_nonce),
            reported_role: role_state,
            applied,
            role_at_last_draw: role_state,
            election_ticks,
            jitter,
        };
        replica.after_input();
        Ok(replica)
    }

    /// Advances time by one [`TICK`](crate::replica::TICK); call it whenever the disk watchdog allows.
    pub fn tick(&mut self) {
        self.reads.tick();
        // A tick could fire the election timer.
        if self.must_not_campaign() {
            return;
        }
        self.node.tick();
        // The election timer has fired. Draw again, or two candidates could collide every time.
        if !self.is_leader() && self.node.raft.election_elapsed == 0 {
            self.election_ticks = self.jitter.draw();
        }
        self.after_input();
    }

    /// Campaigns at once; a single voter leads right after. Take the [ready](Self::ready) work
    /// first, since a membership change that waits there forbids a campaign.
    pub fn campaign(&mut self) {
        if !self.must_not_campaign() {
            // The result says nothing: raft-rs returns `Ok` even if it ignores the request.
            let _ = self.node.campaign();
            self.after_input();
        }
    }

    /// Accepts a message from a replica that the transport has authenticated.
    pub fn receive(&mut self, from: ReplicaId, bytes: &[u8]) -> Result<(), ReceiveError> {
        self.receive_with(from, bytes, None)
    }

    /// Accepts a message that announces a snapshot, whose chunks must be durable here.
    pub fn receive_snapshot(
        &mut self,
        from: ReplicaId,
        bytes: &[u8],
        local_snapshot: &SnapshotMeta,
    ) -> Result<(), ReceiveError> {
        self.receive_with(from, bytes, Some(local_snapshot))
    }

    fn receive_with(
        &mut self,
        from: ReplicaId,
        bytes: &[u8],
        local_snapshot: Option<&SnapshotMeta>,
    ) -> Result<(), ReceiveError> {
        let message = message::parse(from, self.id, bytes)?;
        if message::snapshot_meta(&message).as_ref() != local_snapshot {
            let reason = "the announced snapshot differs from the one received";
            return Err(ReceiveError::Refused { from, reason });
        }

        self.detect_data_loss(&message)?;
        if self.should_drop_message(&message) {
            return Ok(());
        }
        match self.node.step(message) {
            // The sender is no longer a member, or not yet.
            Ok(()) | Err(Error::StepPeerNotFound) => {}
            Err(_) => {
                let reason = "not valid in the current Raft state";
                return Err(ReceiveError::Refused { from, reason });
            }
        }
        self.after_input();
        Ok(())
    }

    /// Appends to a leader's log. Followers do not forward proposals: the answer would be lost.
    pub fn propose(&mut self, data: Vec<u8>) -> Result<ProposalId, ProposeError> {
        if !self.may_propose() {
            return Err(ProposeError::NotLeader {
                hint: self.leader_hint(),
            });
        }
        // This replica leads and transfers nothing, so the only reason left is a full log.
        self.node
            .propose(Vec::new(), data)
            .map_err(|_| ProposeError::Full)?;
        Ok(self.last_proposal_id())
    }

    pub fn change_membership(
        &mut self,
        change: MembershipChange,
    ) -> Result<ProposalId, MembershipChangeError> {
        if !self.may_propose() {
            return Err(MembershipChangeError::NotLeader {
                hint: self.leader_hint(),
            });
        }
        self.validate_change(change)?;
        let raw = change.to_raft();
        match self.node.propose_conf_change(Vec::new(), raw) {
            Ok(()) => Ok(self.last_proposal_id()),
            Err(_) => Err(MembershipChangeError::Full),
        }
    }

    /// Starts one linearizable read attempt; a later [`ready`](Self::ready) returns the result.
    pub fn read(&mut self) -> ReadId {
        let (id, context) = self.reads.register();
        let Some(context) = context else {
            // Too many reads are pending, and this one is already marked as dropped.
            return id;
        };
        if self.writes.is_installing_snapshot() {
            self.reads.drop_read(id);
            return id;
        }

        let before = read_counters(&self.node);
        self.node.read_index(context);
        // Without a leader, or before the leader has committed in its term, raft drops reads
        // silently.
        if read_counters(&self.node) == before {
            self.reads.drop_read(id);
        }
        id
    }

    /// Reports that the write with this token is durable, which releases the messages that waited
    /// for it.
    pub fn on_persisted(&mut self, token: WriteToken) {
        let completed = self.writes.complete(token);
        // Raft must learn of the write before the messages are sent (with the next `ready`): a
        // response to one of them may make this replica the leader.
        self.node.on_persist_ready(completed.ready_number);
        // `handle_ready` postpones this call for as long as a snapshot is not durable.
        if completed.installed_snapshot {
            self.node.advance_apply();
        }
        self.after_input();
    }

    /// Reports that the state machine has applied everything up to `index`.
    pub fn on_applied(&mut self, index: LogIndex) {
        assert!(
            index >= self.applied,
            "applied went back from {} to {index}",
            self.applied
        );
        self.applied = index;
    }

    /// Reports that a snapshot of our own state is durable, so that older entries may leave memory.
    pub fn on_snapshot_saved(&mut self, meta: SnapshotMeta) {
        assert!(
            meta.index <= self.applied,
            "a snapshot of what is not applied: {}",
            meta.index
        );
        self.node.mut_store().on_snapshot_saved(meta);
    }

    pub fn report_unreachable(&mut self, peer: ReplicaId) {
        self.node.report_unreachable(peer.0);
    }

    /// Reports whether the peer holds the snapshot durably; until then nothing else is sent to it.
    pub fn report_snapshot(&mut self, peer: ReplicaId, is_durable: bool) {
        let status = if is_durable {
            SnapshotStatus::Finish
        } else {
            SnapshotStatus::Failure
        };
        self.node.report_snapshot(peer.0, status);
    }

    /// Transfers the leadership; proposals are refused until that succeeds or is given up.
    pub fn transfer_leadership(&mut self, to: ReplicaId) {
        if self.is_leader() {
            self.node.transfer_leader(to.0);
        }
    }

    /// Whether a leadership transfer is in progress, which blocks proposals.
    pub fn is_transferring_leadership(&self) -> bool {
        self.is_leader() && self.node.raft.lead_transferee.is_some()
    }

    pub fn id(&self) -> ReplicaId {
        self.id
    }

    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    pub fn role_state(&self) -> RoleState {
        role_state_of(&self.node)
    }

    pub fn status(&self) -> ReplicaStatus {
        let log = &self.node.raft.raft_log;
        ReplicaStatus {
            role_state: self.role_state(),
            commit: LogIndex(log.committed),
            last: LogIndex(log.last_index()),
            persisted: LogIndex(log.persisted),
            first_in_memory: self.node.store().first_in_memory(),
        }
    }

    /// The membership, including all changes returned by [`ready`](Self::ready).
    pub fn membership(&self) -> Membership {
        let state = self.node.raft.prs().conf().to_conf_state();
        // The membership is never joint: this module changes one member at a time, and
        // `message::parse` refuses any other change from a peer.
        Membership::from_raft(&state).unwrap_or_default()
    }

    fn last_proposal_id(&self) -> ProposalId {
        let raft = &self.node.raft;
        ProposalId {
            term: Term(raft.term),
            index: LogIndex(raft.raft_log.last_index()),
        }
    }

    fn may_propose(&self) -> bool {
        self.is_leader() && self.node.raft.lead_transferee.is_none()
    }

    fn leader_hint(&self) -> Option<ReplicaId> {
        let raft = &self.node.raft;
        let next = raft.lead_transferee.unwrap_or(raft.leader_id);
        (next != INVALID_ID && next != self.id.0).then_some(ReplicaId(next))
    }

    fn validate_change(&self, change: MembershipChange) -> Result<(), MembershipChangeError> {
        let raft = &self.node.raft;
        let members = self.membership();
        if raft.has_pending_conf() {
            return Err(MembershipChangeError::Pending);
        }

        match change {
            MembershipChange::AddLearner(id) if members.contains(id) => {
                Err(MembershipChangeError::AlreadyMember(id))
            }
            MembershipChange::Promote(id) if !members.learners.contains(&id) => {
                Err(MembershipChangeError::NotLearner(id))
            }
            MembershipChange::Promote(learner) => {
                let matched = raft
                    .prs()
                    .get(learner.0)
                    .map_or(0, |progress| progress.matched);
                let entries = raft.raft_log.last_index().saturating_sub(matched);
                // In a short log, a learner that has never answered would pass the test for lag.
                if matched == 0 || entries > PROMOTION_LAG_MAX {
                    return Err(MembershipChangeError::LearnerLagging { learner, entries });
                }
                Ok(())
            }
            MembershipChange::Remove(id) if id == self.id => {
                Err(MembershipChangeError::IsLeader(id))
            }
            MembershipChange::Remove(id) if !members.contains(id) => {
                Err(MembershipChangeError::NotMember(id))
            }
            MembershipChange::AddLearner(_) | MembershipChange::Remove(_) => Ok(()),
        }
    }

    /// Whether a campaign would be unsafe: during the installation of a snapshot raft would look
    /// for removed entries, and a single voter wins at once, which requires that all of its log is
    /// durable.
    fn must_not_campaign(&self) -> bool {
        let log = &self.node.raft.raft_log;
        let would_win_unpersisted = !self.is_leader()
            && self.membership().is_only_voter(self.id)
            && log.persisted < log.last_index();
        self.writes.is_installing_snapshot() || would_win_unpersisted
    }

    /// Refuses a heartbeat that commits entries missing here. A leader commits in a heartbeat only
    /// what its receiver has acknowledged, so this disk has lost data.
    fn detect_data_loss(&self, message: &Message) -> Result<(), ReceiveError> {
        let last = self.node.raft.raft_log.last_index();
        let is_heartbeat = message.get_msg_type() == MessageType::MsgHeartbeat;
        if is_heartbeat && message.term >= self.node.raft.term && message.commit > last {
            let id = self.id;
            let acknowledged = LogIndex(message.commit);
            return Err(ReceiveError::LostData {
                id,
                last: LogIndex(last),
                acknowledged,
            });
        }
        Ok(())
    }

    /// Whether to treat a message as lost on the network.
    fn should_drop_message(&self, message: &Message) -> bool {
        let is_untimely = match message.get_msg_type() {
            MessageType::MsgTimeoutNow => self.must_not_campaign(),
            // Raft would forward a read to the current leader in the name of the original sender.
            MessageType::MsgReadIndex => !self.is_leader(),
            _ => false,
        };
        is_untimely || self.writes.is_installing_snapshot() || self.is_late_rejection(message)
    }

    /// Whether this is a delayed rejection of an append, from a follower that has acknowledged later
    /// entries since. raft-rs 0.7.0 would go back to entries that the follower is known to have.
    fn is_late_rejection(&self, message: &Message) -> bool {
        let progress = self.node.raft.prs().get(message.from);
        message.get_msg_type() == MessageType::MsgAppendResponse
            && message.reject
            && message.term == self.node.raft.term
            && progress.is_some_and(|progress| message.reject_hint < progress.matched)
    }

    /// Runs after every input: drops unconfirmed reads if the term or role changed, and sets the
    /// election timeout from our own jitter.
    pub(crate) fn after_input(&mut self) {
        let role_state = self.role_state();
        if role_state != self.role_at_last_draw {
            self.role_at_last_draw = role_state;
            self.reads.drop_unconfirmed();
            self.election_ticks = self.jitter.draw();
        }
        // raft-rs redraws the timeout from its own random source on every reset, so overwrite it.
        self.node
            .raft
            .set_randomized_election_timeout(self.election_ticks);
    }
}

fn role_state_of(node: &RawNode<LogTail>) -> RoleState {
    let raft = &node.raft;
    let role = match raft.state {
        StateRole::Leader => RaftRole::Leader,
        StateRole::Candidate | StateRole::PreCandidate => RaftRole::Candidate,
        StateRole::Follower => RaftRole::Follower {
            leader: (raft.leader_id != INVALID_ID).then_some(ReplicaId(raft.leader_id)),
        },
    };
    RoleState {
        term: Term(raft.term),
        role,
    }
}

/// Counters of which at least one changes when raft accepts a read.
fn read_counters(node: &RawNode<LogTail>) -> [usize; 3] {
    [
        node.raft.pending_read_count(),
        node.raft.ready_read_count(),
        node.raft.msgs.len(),
    ]
}
