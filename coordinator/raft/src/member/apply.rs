//! Applies committed entries and installed snapshots to the state, and dispatches their effects.
//!
//! Applying and dispatching are separate steps. Between them the caller gets
//! `MemberOutput::Applied`, and can inspect the state as the entry left it before any client or
//! worker is told.

use dagmar_state_machine::command::{CommandBatch, LogPosition};
use dagmar_state_machine::stored;
use dagmar_state_types::effect::Effect;
use dagmar_types::ids::LogIndex;
use dagmar_types::time::BootTime;

use crate::member::log_compaction::ReceivedSnapshot;
use crate::member::output::{AppliedEntry, HaltReason, MemberOutput};
use crate::member::state::Member;
use crate::member::state_hashes::StateHashes;
use crate::replica::waiters::ProposalOutcome;
use crate::replica::{CommittedEntry, EntryBody};

/// An applied entry whose effects are not dispatched yet.
#[derive(Clone, Copy, Debug)]
pub struct UndispatchedEntry {
    /// When applying the entry started.
    started_at: BootTime,
    /// Whether the entry has commands, unlike an empty entry or a membership change.
    is_batch: bool,
    /// Whether the current leadership proposed the entry; only then does it perform the effects.
    is_own: bool,
}

impl<Ticket, Reader> Member<Ticket, Reader> {
    /// Applies the next committed entry; false if there is none.
    pub(crate) fn apply_next(&mut self) -> bool {
        let Some(CommittedEntry { index, term, body }) = self.committed.pop_front() else {
            return false;
        };
        self.applied.clear();
        let position = LogPosition { index, term };
        let mut entry = AppliedEntry {
            position,
            bytes: None,
        };
        let mut undispatched = UndispatchedEntry {
            started_at: self.now.boot,
            is_batch: false,
            is_own: false,
        };
        match body {
            EntryBody::Data(bytes) => {
                let batch = match self.read_batch(index, &bytes) {
                    Ok(batch) => batch,
                    Err(reason) => {
                        // Skipping the entry would make this replica diverge from the others.
                        self.halt(reason);
                        return true;
                    }
                };

                if let Some(leadership) = &mut self.leadership {
                    leadership.on_committed(position, &batch);
                    undispatched.is_own = batch.term == leadership.term();
                }
                self.state.apply(position, batch, &mut self.applied);
                self.compaction.on_applied(bytes.len());
                undispatched.is_batch = true;
                entry.bytes = Some(bytes);
            }
            EntryBody::Empty => {}
            EntryBody::Membership(membership) => {
                self.membership = membership;
                self.compaction.on_membership_changed();
            }
        }

        self.state_hashes
            .on_applied(index, &self.state, &self.applied);
        self.last_applied = position;
        self.is_log_full = false;
        self.replica.on_applied(index);

        // Retry reads now, so that one requested before the first entry of a term does not have to
        // wait for a tick.
        self.pending_reads.retry_dropped(&mut self.replica);
        self.undispatched = Some(undispatched);
        self.outputs.push_back(MemberOutput::Applied(entry));
        true
    }

    /// Decodes an entry, and checks that this version knows the rules for all of its commands.
    fn read_batch(&self, index: LogIndex, bytes: &[u8]) -> Result<CommandBatch, HaltReason> {
        let batch = stored::decode_batch(bytes).map_err(|error| HaltReason::UnreadableEntry {
            index,
            reason: error.to_string(),
        })?;

        let supported = self.levels.own;
        for command in &batch.commands {
            let needed = command.level();
            if needed > supported {
                let reason = format!(
                    "the entry requires rule level {needed}, but this version supports only \
                     {supported}"
                );
                return Err(HaltReason::UnreadableEntry { index, reason });
            }
        }
        Ok(batch)
    }

    /// Answers the clients of the applied entry and turns its effects into messages.
    pub(crate) fn dispatch_effects(&mut self) -> bool {
        let Some(UndispatchedEntry {
            started_at,
            is_batch,
            is_own,
        }) = self.undispatched.take()
        else {
            return false;
        };

        if is_batch {
            self.latency.on_applied(started_at, self.now.boot);
        }
        self.answer_waiters(is_batch);

        if let Some(leadership) = &mut self.leadership {
            leadership.on_applied(self.last_applied.index, &self.applied, &self.state);
        }
        self.route_session_outputs();
        // The effects of an earlier leader's entry can be skipped: this leader's `LeaderUp` command
        // emits again those that are still pending.
        if is_own {
            self.request_archives_and_decisions();
        }
        true
    }

    /// Replies to the clients whose proposals were decided by the last applied entry.
    fn answer_waiters(&mut self, is_batch: bool) {
        let LogPosition { index, term } = self.last_applied;
        for (outcome, tickets) in self.waiters.on_applied(term, index, !is_batch) {
            match outcome {
                ProposalOutcome::Applied => {
                    // Both lists have one element for each command of the entry, in order.
                    let replies = tickets.into_iter().zip(self.applied.replies.drain(..));
                    for (ticket, reply) in replies {
                        if let Some(ticket) = ticket {
                            self.outputs
                                .push_back(MemberOutput::Reply { ticket, reply });
                        }
                    }
                }
                ProposalOutcome::Dropped | ProposalOutcome::Unknown => self.reply_dropped(tickets),
            }
        }
    }

    fn request_archives_and_decisions(&mut self) {
        for effect in &self.applied.effects {
            match effect {
                Effect::Archive { run } => {
                    self.outputs.push_back(MemberOutput::Archive { run: *run });
                }
                Effect::ResolveReferences { run } => {
                    self.outputs
                        .push_back(MemberOutput::ResolveReferences { run: *run });
                }
                Effect::Decide { run, node } => {
                    let request = self.state.decision_request(*run, *node).map(Box::new);
                    self.outputs.extend(request.map(MemberOutput::Decide));
                }
                _ => {}
            }
        }
    }

    /// Replaces the state by the leader's snapshot. The outcome of older proposals is unknown.
    pub(crate) fn install_snapshot(&mut self) -> bool {
        let Some(ReceivedSnapshot { meta, state }) = self.snapshot_to_install.take() else {
            return false;
        };
        self.state = state;
        self.applied.clear();
        self.state_hashes = StateHashes::starting_after(meta.index);
        self.last_applied = LogPosition {
            index: meta.index,
            term: meta.term,
        };
        self.membership = meta.membership.clone();
        self.compaction.on_installed();
        self.replica.on_applied(meta.index);
        for (_, tickets) in self.waiters.take_up_to(meta.index) {
            self.reply_dropped(tickets);
        }
        self.outputs.push_back(MemberOutput::Installed(meta));
        true
    }
}
