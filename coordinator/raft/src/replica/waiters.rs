//! Matches applied log entries with the clients that have proposed them.
//!
//! A new leader can overwrite a proposal with another entry at the same index. So a proposal counts
//! as applied only if both its index and its term match.

use dagmar_types::collections::SortedMap;
use dagmar_types::ids::{LogIndex, Term};

use crate::replica::node::ProposalId;

/// The outcome of a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposalOutcome {
    /// The proposal is committed, and applied now.
    Applied,
    /// Another entry has its index: the proposal never took effect and never will.
    Dropped,
    /// The outcome is unknown here; retrying the request reveals it.
    Unknown,
}

/// `T` identifies the client.
#[derive(Debug)]
pub struct Waiters<T> {
    /// An index can have several proposals, from different terms. At most one of them is committed.
    waiting: SortedMap<LogIndex, Vec<(Term, T)>>,
}

impl<T> Default for Waiters<T> {
    fn default() -> Self {
        Waiters {
            waiting: SortedMap::new(),
        }
    }
}

impl<T> Waiters<T> {
    pub fn insert(&mut self, proposed: ProposalId, client: T) {
        self.waiting
            .entry(proposed.index)
            .or_default()
            .push((proposed.term, client));
    }

    /// Returns the clients to answer when an entry is applied. `is_empty` means that the entry
    /// carries no commands, as when raft replaces a rejected membership change.
    pub fn on_applied(
        &mut self,
        term: Term,
        index: LogIndex,
        is_empty: bool,
    ) -> Vec<(ProposalOutcome, T)> {
        // If clients still wait for earlier entries, those entries were never reported here.
        let mut resolved = self.take_up_to(LogIndex(index.0.saturating_sub(1)));
        let at_index = self.waiting.remove(&index).unwrap_or_default();
        for (proposed_term, client) in at_index {
            let outcome = if proposed_term == term && !is_empty {
                ProposalOutcome::Applied
            } else {
                ProposalOutcome::Dropped
            };
            resolved.push((outcome, client));
        }
        resolved
    }

    /// Returns the clients of all proposals up to `index`, which a snapshot replaced; their outcome
    /// is unknown.
    pub fn take_up_to(&mut self, index: LogIndex) -> Vec<(ProposalOutcome, T)> {
        let later = self.waiting.split_off(&LogIndex(index.0 + 1));
        let up_to_index = std::mem::replace(&mut self.waiting, later);
        unknown(up_to_index)
    }

    /// Returns all clients, when the leadership is lost or the process ends.
    pub fn abandon(&mut self) -> Vec<(ProposalOutcome, T)> {
        unknown(std::mem::take(&mut self.waiting))
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}

fn unknown<T>(waiting: SortedMap<LogIndex, Vec<(Term, T)>>) -> Vec<(ProposalOutcome, T)> {
    waiting
        .into_values()
        .flatten()
        .map(|(_, client)| (ProposalOutcome::Unknown, client))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiting(proposals: &[(u64, u64, &'static str)]) -> Waiters<&'static str> {
        let mut waiters = Waiters::default();
        for (term, index, client) in proposals {
            let proposed = ProposalId {
                term: Term(*term),
                index: LogIndex(*index),
            };
            waiters.insert(proposed, *client);
        }
        waiters
    }

    #[test]
    fn a_proposal_is_applied_only_if_its_own_entry_commits() {
        let mut waiters = waiting(&[(2, 5, "a"), (2, 6, "b"), (2, 7, "c")]);
        assert_eq!(
            waiters.on_applied(Term(2), LogIndex(5), false),
            [(ProposalOutcome::Applied, "a")]
        );
        assert_eq!(
            waiters.on_applied(Term(3), LogIndex(6), false),
            [(ProposalOutcome::Dropped, "b")]
        );
        assert_eq!(
            waiters.on_applied(Term(2), LogIndex(7), true),
            [(ProposalOutcome::Dropped, "c")]
        );
        assert!(waiters.is_empty());
    }

    #[test]
    fn proposals_at_one_index_are_resolved_by_term() {
        let mut waiters = waiting(&[(2, 5, "old"), (4, 5, "new")]);
        let resolved = waiters.on_applied(Term(4), LogIndex(5), false);
        assert_eq!(
            resolved,
            [
                (ProposalOutcome::Dropped, "old"),
                (ProposalOutcome::Applied, "new")
            ]
        );
    }

    #[test]
    fn proposals_covered_by_a_snapshot_or_a_lost_leadership_are_unknown() {
        let mut waiters = waiting(&[(2, 5, "a"), (2, 6, "b"), (2, 9, "c")]);
        assert_eq!(
            waiters.take_up_to(LogIndex(6)),
            [
                (ProposalOutcome::Unknown, "a"),
                (ProposalOutcome::Unknown, "b")
            ]
        );
        assert_eq!(waiters.abandon(), [(ProposalOutcome::Unknown, "c")]);
        assert!(waiters.abandon().is_empty());
    }
}
