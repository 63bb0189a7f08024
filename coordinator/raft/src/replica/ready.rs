//! Handles raft's `Ready` in the only safe order.
//!
//! A `Ready` is a batch of work from raft-rs: entries to write, messages to send and entries to
//! apply. Writes are asynchronous here, so the danger is sending a vote or an acknowledgement
//! before the write behind it is durable. A crash would then break that promise.

use bytes::Bytes;
use dagmar_types::ids::{LogIndex, ReplicaId, Term};
use protobuf::Message as _;
use raft::eraftpb::{ConfChange, Entry, EntryType, Message};
use raft::{INVALID_ID, Ready, StateRole};

use crate::replica::durable::{EntryKind, HardState, LogEntry, PersistRequest, SnapshotMeta};
use crate::replica::membership::Membership;
use crate::replica::message;
use crate::replica::node::{Replica, RoleState};
use crate::replica::reads::CompletedRead;
use crate::replica::writes::{OutgoingMessage, ReadyWrite};

/// Work for the caller, to be done in the order of the fields. No part of it waits for another:
/// messages that must wait for the disk come out only after [`Replica::on_persisted`].
#[derive(Debug, Default)]
pub struct ReplicaWork {
    /// The new role of this replica, if it changed.
    pub role_state: Option<RoleState>,
    /// Messages to send, in any order; each may be lost.
    pub messages: Vec<OutgoingMessage>,
    /// A write to make durable in one transaction. At most one is in flight.
    pub persist: Option<PersistRequest>,
    /// Entries to apply, in order. All are committed, and durable here.
    pub committed: Vec<CommittedEntry>,
    pub reads: Vec<CompletedRead>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommittedEntry {
    pub index: LogIndex,
    pub term: Term,
    pub body: EntryBody,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntryBody {
    /// Proposed data.
    Data(Bytes),
    /// An empty entry, whose index still counts: a new leader's first, or a refused membership
    /// change.
    Empty,
    /// The new membership, to be stored in the metadata of every later snapshot.
    Membership(Membership),
}

impl ReplicaWork {
    fn is_empty(&self) -> bool {
        self.role_state.is_none()
            && self.messages.is_empty()
            && self.persist.is_none()
            && self.committed.is_empty()
            && self.reads.is_empty()
    }
}

impl Replica {
    /// Returns the next work; None when there is none.
    pub fn ready(&mut self) -> Option<ReplicaWork> {
        let mut work = ReplicaWork::default();
        // A `Ready` may only add to the next write, and leave nothing for the caller yet.
        while work.is_empty() && self.node.has_ready() {
            self.handle_ready(&mut work);
        }
        self.add_unblocked_work(&mut work);
        (!work.is_empty()).then_some(work)
    }

    /// Handles one `Ready` of raft. The numbered steps must stay in this order.
    fn handle_ready(&mut self, work: &mut ReplicaWork) {
        let mut ready = self.node.ready();
        let mut write = ReadyWrite {
            ready_number: ready.number(),
            hard_state: ready.hs().map(hard_state),
            must_sync: ready.must_sync(),
            ..ReadyWrite::default()
        };

        // 1. A leader's messages leave at once, in parallel with its own write, so that followers
        // write at the same time. The exception is a term that is not durable yet: a single voter
        // elects itself in this very turn, and must not send anything to learners in a term that a
        // crash would let it start again.
        let immediate = outgoing(ready.take_messages());
        if self.writes.is_durable_term(self.node.raft.term) {
            work.messages.extend(immediate);
        } else {
            write.messages.extend(immediate);
        }

        // 2. A snapshot goes before entries, which follow it. Both go into memory, where raft reads
        // them from now on, and into the write.
        if !ready.snapshot().is_empty() {
            let snapshot = snapshot_meta(&ready);
            self.node.mut_store().install(snapshot.clone());
            write.snapshot = Some(snapshot);
        }
        self.node.mut_store().append(ready.entries());
        write.entries = ready.entries().iter().map(log_entry).collect();

        // 3. All other messages promise something durable (a vote, an append), so they wait for the
        // write that makes it durable.
        let persisted_messages = outgoing(ready.take_persisted_messages());
        write.messages.extend(persisted_messages);

        // 4. Reads that a quorum confirmed; they wait until their index is applied.
        for state in ready.take_read_states() {
            self.reads.confirm(&state.request_ctx, state.index);
        }

        // 5. Committed entries. Raft returns only those that are durable here too, so a crash
        // cannot take back what was applied. Membership changes take effect here.
        let committed = ready.take_committed_entries();
        self.writes.push(write);
        self.node.advance_append_async(ready);
        for entry in committed {
            let committed = self.commit(entry);
            work.committed.push(committed);
        }

        // 6. Tell raft that the entries are applied, although the caller has yet to apply them. Raft
        // needs to know this only for membership changes, which step 5 has applied. During the
        // installation of a snapshot, `on_persisted` makes this call instead.
        if !self.writes.is_installing_snapshot() {
            self.node.advance_apply();
        }
        self.after_input();
    }

    /// Adds the work that can arise without a new `Ready`: the next write, the messages that no
    /// longer wait for a write, a change of role, and completed reads.
    fn add_unblocked_work(&mut self, work: &mut ReplicaWork) {
        work.persist = self.writes.start_write();
        if let Some(number) = self.writes.release_if_idle() {
            self.node.on_persist_ready(number);
        }
        work.messages.extend(self.writes.take_released());
        let role_state = self.role_state();
        if role_state != self.reported_role {
            self.reported_role = role_state;
            work.role_state = Some(role_state);
        }
        work.reads = self.reads.take_completed(self.applied);
    }

    fn commit(&mut self, entry: Entry) -> CommittedEntry {
        let index = LogIndex(entry.index);
        let term = Term(entry.term);
        let body = match entry.get_entry_type() {
            EntryType::EntryNormal if entry.data.is_empty() => EntryBody::Empty,
            EntryType::EntryNormal => EntryBody::Data(entry.data),
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                self.apply_membership_change(&entry)
            }
        };
        CommittedEntry { index, term, body }
    }

    /// Applies a membership change. One that does not fit is refused by all replicas alike, since
    /// it is checked against the membership alone, which is the same everywhere at this index.
    fn apply_membership_change(&mut self, entry: &Entry) -> EntryBody {
        let Ok(change) = ConfChange::parse_from_bytes(&entry.data) else {
            panic!(
                "committed entry {} is not a valid membership change",
                entry.index
            );
        };

        if self.node.apply_conf_change(&change).is_err() {
            return EntryBody::Empty;
        }
        let membership = self.membership();

        // raft-rs 0.7.0 lets a removed leader keep leading. A leader refuses to remove itself, but
        // an earlier leader may have proposed the removal.
        if self.node.raft.state == StateRole::Leader && !membership.voters.contains(&self.id) {
            let term = self.node.raft.term;
            self.node.raft.become_follower(term, INVALID_ID);
        }
        EntryBody::Membership(membership)
    }
}

fn outgoing(messages: Vec<Message>) -> impl Iterator<Item = OutgoingMessage> {
    messages.into_iter().map(|message| OutgoingMessage {
        to: ReplicaId(message.to),
        snapshot: message::snapshot_meta(&message),
        // Writing into memory fails only for a message without a required field; these have none.
        bytes: message.write_to_bytes().unwrap_or_default(),
    })
}

fn hard_state(raw: &raft::eraftpb::HardState) -> HardState {
    let vote = (raw.vote != INVALID_ID).then_some(ReplicaId(raw.vote));
    HardState {
        term: Term(raw.term),
        vote,
        commit: LogIndex(raw.commit),
    }
}

fn snapshot_meta(ready: &Ready) -> SnapshotMeta {
    let metadata = ready.snapshot().get_metadata();
    // A joint configuration is refused where the message comes in.
    let membership = Membership::from_raft(metadata.get_conf_state()).unwrap_or_default();
    SnapshotMeta {
        index: LogIndex(metadata.index),
        term: Term(metadata.term),
        membership,
    }
}

fn log_entry(entry: &Entry) -> LogEntry {
    let kind = match entry.get_entry_type() {
        EntryType::EntryNormal => EntryKind::Data,
        EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => EntryKind::MembershipChange,
    };
    let index = LogIndex(entry.index);
    let term = Term(entry.term);
    LogEntry {
        index,
        term,
        kind,
        data: entry.data.clone(),
    }
}
