//! Which code an attempt ran: the commit of its snapshot, or its container image.
//!
//! A run can have several identities, because a retry may bring new code, and a working tree may
//! change during the run. `NodeRecord::code_identity` selects the one for an attempt.

use bincode::{Decode, Encode};

use crate::ids::Digest;
use crate::time::WallTime;

/// The commit from which a snapshot was taken. This is the message `dagmar.v1.CodeIdentity`.
#[derive(Clone, PartialEq, Eq, prost::Message, Encode, Decode)]
pub struct CodeIdentity {
    /// This identity describes the attempts that ran with `snapshot` and ended after this time.
    #[prost(message, required, tag = "1")]
    pub since: WallTime,
    /// The hash of the commit or the digest of the image; empty if there is none.
    #[prost(string, tag = "2")]
    pub identifier: String,
    /// The kind of identifier: `git` or `docker`.
    #[prost(string, tag = "3")]
    pub kind: String,
    /// True if the commit has all the code that these attempts ran.
    #[prost(bool, tag = "4")]
    pub dependable: bool,
    #[prost(string, tag = "5")]
    pub url: String,
    /// The changed files, or why the identity is unknown.
    #[prost(string, tag = "6")]
    pub message: String,
    /// None if the project was not recorded.
    #[prost(message, optional, tag = "7")]
    pub snapshot: Option<Digest>,
    /// True if it records a change of the working tree after the snapshot.
    #[prost(bool, tag = "8")]
    pub is_change: bool,
}

impl CodeIdentity {
    /// Records a reason why the commit does not describe the code.
    pub fn add_doubt(&mut self, reason: &str) {
        self.dependable = false;
        if !self.message.is_empty() {
            self.message.push_str("; ");
        }
        self.message.push_str(reason);
    }

    /// An identity that a worker determined for one step.
    pub fn from_worker(kind: &str, identifier: &str) -> Self {
        let kind = kind.to_owned();
        let identifier = identifier.to_owned();
        CodeIdentity {
            kind,
            identifier,
            dependable: true,
            ..CodeIdentity::default()
        }
    }
}
