//! Lists the steps that wait for a person's approval, and checks who may give it.

use std::sync::Arc;

use dagmar_run_log::ApprovalDecision;
use dagmar_types::collections::SortedSet;
use dagmar_types::graph::Approvers;
use dagmar_types::ids::RunNo;
use dagmar_types::role::Role;

use crate::state::SchedulerState;

/// A step that waits for an approval.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingApproval {
    pub path: Arc<str>,
    pub run: RunNo,
    pub node: u32,
    /// Identifies this wait in the decision, since the node's row may be reused.
    pub ticket: u64,
    approvers: Approvers,
    initiators: SortedSet<String>,
}

/// Why a user may not decide an approval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApprovalDenial {
    NeedsRole(Role),
    NeedsSecondPerson,
}

impl PendingApproval {
    /// Checks the decision of a user who has `role` in the run's namespace.
    pub fn authorize(
        &self,
        decision: &ApprovalDecision,
        role: Option<Role>,
    ) -> Result<(), ApprovalDenial> {
        if let Some(required) = self.approvers.role
            && role.is_none_or(|role| role < required)
        {
            return Err(ApprovalDenial::NeedsRole(required));
        }
        let is_own = self.initiators.contains(&decision.user);
        // Rejecting one's own run needs no second person.
        if self.approvers.second_person && decision.is_approved && is_own {
            return Err(ApprovalDenial::NeedsSecondPerson);
        }
        Ok(())
    }
}

/// All approvals that a run waits for.
pub fn pending_approvals(state: &SchedulerState, run: RunNo) -> Vec<PendingApproval> {
    let Some(run_index) = state.runs.index_of(run) else {
        return Vec::new();
    };
    let row = state.runs.get(run_index);
    let awaiting = row.awaiting_approval.iter();
    awaiting
        .map(|node| PendingApproval {
            path: row.path(*node).into(),
            run,
            node: *node,
            ticket: row.nodes.get(*node).decision_ticket(),
            // A local run has only one user.
            approvers: if state.is_local() {
                Approvers::default()
            } else {
                row.approvers(*node)
            },
            initiators: row.initiators(),
        })
        .collect()
}
