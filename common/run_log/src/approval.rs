//! What an approval step asks, and the decision of a user.
//!
//! An approval step waits until a user approves or rejects it. Its `show` key lists patterns of
//! artifacts, such as a report, that the user should look at first.

use std::fmt;
use std::path::PathBuf;

use bincode::{Decode, Encode};
use dagmar_types::data::FileContent;
use dagmar_types::graph::Approvers;
use dagmar_types::scope::Scope;
use dagmar_types::time::WallTime;

/// What an approver is asked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ApprovalPrompt {
    pub message: String,
    pub approvers: Approvers,
    /// The unresolved `show`. The state machine cannot read the listings of directories, so the
    /// service resolves this request into `files`, `missing` and `is_truncated`.
    pub request: Option<ShowRequest>,
    pub files: Vec<ShownFile>,
    /// The entries of `show` that match no file.
    pub missing: Vec<String>,
    /// `show` may match more files.
    pub is_truncated: bool,
}

/// The entries of `show` with their placeholders replaced, and all that the step sees.
#[derive(Clone, Debug)]
pub struct ShowRequest {
    pub patterns: Vec<String>,
    pub scope: Scope,
}

impl PartialEq for ShowRequest {
    fn eq(&self, other: &Self) -> bool {
        let contents = |scope: &Scope| (scope.flatten(), scope.artifacts());
        self.patterns == other.patterns && contents(&self.scope) == contents(&other.scope)
    }
}

impl Eq for ShowRequest {}

/// A file that an approver should look at.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShownFile {
    pub path: PathBuf,
    pub content: FileContent,
    /// The file holds a serialized Python object.
    pub is_object: bool,
}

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
        let ApprovalDecision {
            is_approved,
            user,
            comment,
            decided_at,
        } = self;
        let verb = if *is_approved { "approved" } else { "rejected" };
        let colon = if comment.is_empty() { "" } else { ": " };
        write!(
            f,
            "{verb} by {user}{colon}{comment} ({})",
            decided_at.rfc3339()
        )
    }
}
