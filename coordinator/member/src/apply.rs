//! Applies committed entries and installed snapshots to the state, and dispatches their effects.

use dagmar_common::time::BootTime;
use dagmar_coordinator_core::command::Position;
use dagmar_coordinator_core::effect::Effect;
use dagmar_coordinator_core::stored;
use dagmar_replica::waiters::ProposalOutcome;
use dagmar_replica::{Body, Committed};

use crate::checks::Checks;
use crate::member::Member;
use crate::output::{AppliedEntry, Halt, MemberOutput};
use crate::snapshots::ReceivedSnapshot;

/// An applied entry whose effects are not dispatched yet.
#[derive(Clone, Copy, Debug)]
pub struct Undispatched {
    started_at: BootTime,
    is_batch: bool,
    /// Whether the current leadership proposed the entry; only then does it perform the effects.
    is_own: bool,
}

impl<T, L> Member<T, L> {
    /// Applies the next committed entry; false if there is none.
    pub(crate) fn apply(&mut self) -> bool {
        let Some(Committed { index, term, body }) = self.committed.pop_front() else {
            return false;
        };
        self.applied.clear();
        let position = Position { index, term };
        let mut entry = AppliedEntry { position, bytes: None };
        let mut undispatched =
            Undispatched { started_at: self.now.boot, is_batch: false, is_own: false };
        match body {
            Body::Data(bytes) => {
                let batch = match stored::decode_batch(&bytes) {
                    Ok(batch) => batch,
                    Err(error) => {
                        self.halt(Halt::Entry { index, why: error.to_string() });
                        return true;
                    }
                };
                if let Some(command) = batch.commands.iter().find(|it| it.level() > self.levels.own)
                {
                    let (needed, own) = (command.level(), self.levels.own);
                    let why =
                        format!("it needs rules of level {needed}, and this program has {own}");
                    self.halt(Halt::Entry { index, why });
                    return true;
                }
                if let Some(leadership) = &mut self.leadership {
                    leadership.committed(position, &batch);
                    undispatched.is_own = batch.term == leadership.term();
                }
                self.state.apply(position, batch, &mut self.applied);
                self.snapshots.applied(bytes.len());
                undispatched.is_batch = true;
                entry.bytes = Some(bytes);
            }
            Body::Nothing => {}
            Body::Membership(membership) => {
                self.membership = membership;
                self.snapshots.members_changed();
            }
        }
        self.checks.applied(index, &self.state, &self.applied);
        self.last_applied = position;
        self.is_full = false;
        self.replica.applied(index);
        // Retry reads now, so that one requested before the first entry of a term does not have to
        // wait for a tick.
        self.pending_reads.retry_dropped(&mut self.replica);
        self.undispatched = Some(undispatched);
        self.outputs.push_back(MemberOutput::Applied(entry));
        true
    }

    /// Answers the clients of the applied entry and turns its effects into messages.
    pub(crate) fn dispatch_effects(&mut self) -> bool {
        let Some(Undispatched { started_at, is_batch, is_own }) = self.undispatched.take() else {
            return false;
        };
        let Position { index, term } = self.last_applied;
        if is_batch {
            self.pace.applied(started_at, self.now.boot);
        }
        for (fate, tickets) in self.waiters.applied(term, index, !is_batch) {
            match fate {
                ProposalOutcome::Applied => {
                    let replies = tickets.into_iter().zip(self.applied.replies.drain(..));
                    self.outputs.extend(replies.filter_map(|(ticket, reply)| {
                        Some(MemberOutput::Reply { ticket: ticket?, reply })
                    }));
                }
                ProposalOutcome::Dropped | ProposalOutcome::Unknown => self.reply_dropped(tickets),
            }
        }
        if let Some(leadership) = &mut self.leadership {
            leadership.applied(index, &self.applied.effects, &self.state);
        }
        self.route_session_outputs();
        if is_own {
            for effect in &self.applied.effects {
                match effect {
                    Effect::Archive { run } => {
                        self.outputs.push_back(MemberOutput::Archive { run: *run });
                    }
                    Effect::Decide { run, node } => {
                        let question = self.state.question(*run, *node).map(Box::new);
                        self.outputs.extend(question.map(MemberOutput::Decide));
                    }
                    _ => {}
                }
            }
        }
        true
    }

    /// Replaces the state by the leader's snapshot. The outcome of older proposals is unknown.
    pub(crate) fn install(&mut self) -> bool {
        let Some(ReceivedSnapshot { meta, state }) = self.installed.take() else { return false };
        self.state = state;
        self.applied.clear();
        self.checks = Checks::after(meta.index);
        self.last_applied = Position { index: meta.index, term: meta.term };
        self.membership = meta.membership.clone();
        self.snapshots.installed();
        self.replica.applied(meta.index);
        for (_, tickets) in self.waiters.passed(meta.index) {
            self.reply_dropped(tickets);
        }
        self.outputs.push_back(MemberOutput::Installed(meta));
        true
    }
}
