//! The roles that the members of a cluster can have.

use std::fmt;

use bincode::{Decode, Encode};

use crate::namespace::{Namespace, NamespaceSet};

/// The permissions of a member. Each of the first four roles includes those before it; the last two
/// are for machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub enum Role {
    /// Reads runs and their output.
    Viewer,
    /// Submits and cancels runs, too.
    Submitter,
    /// Also manages workers.
    Operator,
    /// Also admits and removes members.
    Admin,
    /// Runs the steps that are leased to it.
    Worker,
    /// A coordinator.
    Peer,
}

impl Role {
    pub const ALL: [Role; 6] = [
        Role::Viewer,
        Role::Submitter,
        Role::Operator,
        Role::Admin,
        Role::Worker,
        Role::Peer,
    ];

    pub fn as_str(self) -> &'static str {
        match self {
            Role::Viewer => "viewer",
            Role::Submitter => "submitter",
            Role::Operator => "operator",
            Role::Admin => "admin",
            Role::Worker => "worker",
            Role::Peer => "peer",
        }
    }

    pub fn parse(text: &str) -> Option<Self> {
        Role::ALL.into_iter().find(|role| role.as_str() == text)
    }

    /// Where the role is granted unless the admin says otherwise.
    pub fn default_scope(self) -> NamespaceSet {
        match self {
            Role::Viewer | Role::Submitter => NamespaceSet::single(Namespace::DEFAULT),
            Role::Operator | Role::Admin | Role::Worker | Role::Peer => NamespaceSet::All,
        }
    }

    pub fn is_for_machines(self) -> bool {
        matches!(self, Role::Worker | Role::Peer)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}
