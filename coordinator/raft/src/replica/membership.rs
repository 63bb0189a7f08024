//! The members of a Raft cluster, and changes to them.
//!
//! Voters count towards a quorum, whereas learners only receive the log. Each change concerns a
//! single member, so joint consensus is never needed.

use dagmar_types::ids::ReplicaId;
use raft::eraftpb::{ConfChange, ConfChangeType, ConfState};
use thiserror::Error;

/// The maximum lag, in entries, at which a learner can be promoted; a voter further behind would
/// delay every commit.
pub const PROMOTION_LAG_MAX: u64 = 1_000;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    pub voters: Vec<ReplicaId>,
    pub learners: Vec<ReplicaId>,
}

/// One membership change; the next may be proposed when this one is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    /// Adds a member; every new member starts as a learner.
    AddLearner(ReplicaId),
    Promote(ReplicaId),
    Remove(ReplicaId),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum MembershipChangeError {
    #[error("this replica is not the leader{}", hint_text(*.hint))]
    NotLeader { hint: Option<ReplicaId> },
    #[error("another membership change is in progress; try again later")]
    Pending,
    #[error("replica {0} is not a learner; add it as a learner first")]
    NotLearner(ReplicaId),
    #[error("replica {0} is already a member")]
    AlreadyMember(ReplicaId),
    #[error("replica {0} is not a member")]
    NotMember(ReplicaId),
    #[error("learner {learner} is {entries} entries behind; promote it when it has caught up")]
    LearnerLagging { learner: ReplicaId, entries: u64 },
    #[error("replica {0} is the leader; transfer leadership before removing it")]
    IsLeader(ReplicaId),
    #[error("too many uncommitted entries; try again")]
    Full,
}

pub(crate) fn hint_text(hint: Option<ReplicaId>) -> String {
    hint.map_or_else(
        || " (leader unknown)".into(),
        |id| format!(" (the leader is replica {id})"),
    )
}

impl Membership {
    pub fn contains(&self, id: ReplicaId) -> bool {
        self.voters.contains(&id) || self.learners.contains(&id)
    }

    pub fn is_only_voter(&self, id: ReplicaId) -> bool {
        self.voters == [id]
    }

    pub(crate) fn to_raft(&self) -> ConfState {
        let numbers = |ids: &[ReplicaId]| ids.iter().map(|id| id.0).collect::<Vec<_>>();
        ConfState::from((numbers(&self.voters), numbers(&self.learners)))
    }

    /// None for a joint configuration, which single-step changes never make.
    pub(crate) fn from_raft(state: &ConfState) -> Option<Self> {
        let is_joint = !state.voters_outgoing.is_empty()
            || !state.learners_next.is_empty()
            || state.auto_leave;
        let sorted = |ids: &[u64]| {
            let mut ids: Vec<_> = ids.iter().map(|id| ReplicaId(*id)).collect();
            ids.sort_unstable();
            ids
        };
        let voters = sorted(&state.voters);
        let learners = sorted(&state.learners);
        (!is_joint).then_some(Membership { voters, learners })
    }
}

impl MembershipChange {
    pub(crate) fn to_raft(self) -> ConfChange {
        let (kind, id) = match self {
            MembershipChange::AddLearner(id) => (ConfChangeType::AddLearnerNode, id),
            MembershipChange::Promote(id) => (ConfChangeType::AddNode, id),
            MembershipChange::Remove(id) => (ConfChangeType::RemoveNode, id),
        };
        let mut change = ConfChange::default();
        change.set_change_type(kind);
        change.node_id = id.0;
        change
    }
}
