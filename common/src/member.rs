//! Members of a cluster: their roles, and their names as certificates carry them.

use std::collections::BTreeMap;
use std::fmt;

use bincode::{Decode, Encode};

use crate::namespace::Namespace;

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
    pub const ALL: [Role; 6] =
        [Role::Viewer, Role::Submitter, Role::Operator, Role::Admin, Role::Worker, Role::Peer];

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
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// The roles of a user or an API client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Grants {
    /// Applies to the cluster itself, and to every namespace.
    pub cluster: Option<Role>,
    pub namespaces: BTreeMap<Namespace, Role>,
}

impl Grants {
    pub fn role_in(&self, namespace: &Namespace) -> Option<Role> {
        self.cluster.max(self.namespaces.get(namespace).copied())
    }
}

/// The holder of a certificate. The text form is a URI, in which certificates carry it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberName {
    /// The id of the cluster's certificate authority.
    pub cluster: String,
    pub role: Role,
    /// The durable id of a worker, or the name that a user chose.
    pub name: String,
}

const SCHEME: &str = "dagmar://";
const NAME_BYTES_MAX: usize = 64;

impl MemberName {
    pub fn parse(uri: &str) -> Option<MemberName> {
        let mut parts = uri.strip_prefix(SCHEME)?.split('/');
        let (cluster, role, name) = (parts.next()?, parts.next()?, parts.next()?);
        let is_valid = parts.next().is_none() && is_name(cluster) && is_name(name);
        let role = Role::parse(role)?;
        is_valid.then(|| MemberName { cluster: cluster.to_owned(), role, name: name.to_owned() })
    }
}

impl fmt::Display for MemberName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/{}/{}", self.cluster, self.role, self.name)
    }
}

/// Whether a text is a valid member name: letters, digits, and the punctuation of host names and
/// addresses.
pub fn is_name(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.@".contains(&byte);
    (1..=NAME_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_name_round_trips() {
        for role in Role::ALL {
            let member = MemberName { cluster: "c0ffee".into(), role, name: "anna@host-1".into() };
            assert_eq!(MemberName::parse(&member.to_string()), Some(member));
        }
        for invalid in
            ["", "dagmar://c", "dagmar://c/admin/", "dagmar://c/owner/a", "spiffe://c/a/b"]
        {
            assert_eq!(MemberName::parse(invalid), None, "{invalid}");
        }
        assert_eq!(MemberName::parse("dagmar://c/admin/a/b"), None);
        assert!(!is_name("a b") && !is_name("a/b") && !is_name(&"x".repeat(65)));
    }
}
