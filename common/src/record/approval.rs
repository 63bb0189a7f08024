//! The decision of a user on an approval step.

use std::fmt;

use bincode::{Decode, Encode};

use crate::time::WallTime;

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ApprovalDecision {
    pub is_approved: bool,
    pub user: String,
    pub comment: String,
    pub decided_at: WallTime,
}

/// `approved by anna: looks good (2026-12-25T04:25:38.389Z)`
impl fmt::Display for ApprovalDecision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ApprovalDecision { is_approved, user, comment, decided_at } = self;
        let verb = if *is_approved { "approved" } else { "rejected" };
        let colon = if comment.is_empty() { "" } else { ": " };
        write!(f, "{verb} by {user}{colon}{comment} ({})", decided_at.rfc3339())
    }
}
