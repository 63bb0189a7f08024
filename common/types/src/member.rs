//! Members of a cluster: their roles, and their names as certificates carry them.
//!
//! A member is anybody who authenticates: a person, an API client, a fleet of workers or a
//! coordinator. A certificate names its holder as `dagmar://CLUSTER/ROLE/NAME`, optionally followed
//! by `/ID`.

use std::fmt;

use bincode::{Decode, Encode};

use crate::collections::{SortedMap, SortedSet};
use crate::graph::SecretLocation;
use crate::ids::WorkerId;
use crate::namespace::{Namespace, NamespaceSet};
use crate::role::Role;

/// The roles of a user or an API client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Grants {
    /// Applies to the cluster itself, and to every namespace.
    pub cluster: Option<Role>,
    pub namespaces: SortedMap<Namespace, Role>,
}

impl Grants {
    pub fn role_in(&self, namespace: &Namespace) -> Option<Role> {
        // The higher role counts, and `None` is lower than any.
        self.cluster.max(self.namespaces.get(namespace).copied())
    }

    pub fn new(role: Role, scope: &NamespaceSet) -> Grants {
        let mut grants = Grants::default();
        grants.set(Some(role), scope);
        grants
    }

    /// Sets or removes the cluster-wide role, or the roles in some namespaces.
    pub fn set(&mut self, role: Option<Role>, scope: &NamespaceSet) {
        // Machine roles sort after `Admin`, so storing one would pass every comparison of roles.
        let role = role.filter(|role| !role.is_for_machines());
        match (scope, role) {
            (NamespaceSet::All, _) => self.cluster = role,
            (NamespaceSet::Only(names), Some(role)) => {
                self.namespaces
                    .extend(names.iter().map(|name| (name.clone(), role)));
            }
            (NamespaceSet::Only(names), None) => self
                .namespaces
                .retain(|namespace, _| !names.contains(namespace)),
        }
    }

    pub fn highest_role(&self) -> Option<Role> {
        self.cluster.max(self.namespaces.values().copied().max())
    }

    /// Whether these roles permit everything that `other` permits.
    pub fn includes(&self, other: &Grants) -> bool {
        let mut roles = other.namespaces.iter();
        self.cluster >= other.cluster
            && roles.all(|(namespace, role)| self.role_in(namespace) >= Some(*role))
    }
}

/// The namespaces and labels that workers may claim if they have joined with a certain token. The
/// default allows everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct WorkerBounds {
    pub namespaces: NamespaceSet,
    /// The allowed pairs of key and value; None allows all.
    pub labels: Option<SortedSet<(String, String)>>,
}

impl WorkerBounds {
    /// The first label that is not allowed. Labels that announce secrets are not restricted.
    pub fn forbidden_label<'a>(
        &self,
        labels: &'a [(String, String)],
    ) -> Option<&'a (String, String)> {
        let allowed = self.labels.as_ref()?;
        let mut restricted = labels
            .iter()
            .filter(|(key, _)| SecretLocation::from_label(key).is_none());
        restricted.find(|label| !allowed.contains(label))
    }

    pub fn allows_namespaces(&self, claimed: &NamespaceSet) -> bool {
        match claimed {
            NamespaceSet::All => self.namespaces == NamespaceSet::All,
            NamespaceSet::Only(names) => names.iter().all(|name| self.namespaces.contains(name)),
        }
    }
}

macro_rules! random_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
        pub struct $name(pub u64);

        impl $name {
            pub fn parse(text: &str) -> Option<Self> {
                if text.len() != 16 {
                    return None;
                }
                u64::from_str_radix(text, 16).ok().map($name)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:016x}", self.0)
            }
        }
    };
}

random_id! {
    /// Distinguishes a member from earlier ones of the same name.
    MemberId
}
random_id! {
    /// Names a token. It is not a secret.
    TokenId
}

/// The holder of a certificate. The text form is a URI, in which certificates carry it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct MemberName {
    /// The id of the cluster's certificate authority.
    pub cluster: String,
    /// The role when the certificate was issued. For a user with an `id` it is only displayed: the
    /// user's current roles are looked up in the replicated state.
    pub role: Role,
    /// The durable id of a worker, or the name of a user.
    pub name: String,
    /// The user, or the worker's fleet. None for coordinators, and with an external CA.
    pub id: Option<MemberId>,
}

const SCHEME: &str = "dagmar://";
pub const NAME_BYTES_MAX: usize = 64;

impl MemberName {
    pub fn parse(uri: &str) -> Option<MemberName> {
        let mut parts = uri.strip_prefix(SCHEME)?.split('/');
        let cluster = parts.next()?;
        let role = parts.next()?;
        let name = parts.next()?;
        let id = match parts.next() {
            Some(id) => Some(MemberId::parse(id)?),
            None => None,
        };
        let is_valid = parts.next().is_none() && is_name(cluster) && is_name(name);
        let role = Role::parse(role)?;
        is_valid.then(|| MemberName {
            cluster: cluster.to_owned(),
            role,
            name: name.to_owned(),
            id,
        })
    }

    /// None unless this is a worker.
    pub fn worker_id(&self) -> Option<WorkerId> {
        if self.role != Role::Worker {
            return None;
        }
        u128::from_str_radix(&self.name, 16).ok().map(WorkerId)
    }
}

impl fmt::Display for MemberName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/{}/{}", self.cluster, self.role, self.name)?;
        if let Some(id) = self.id {
            write!(f, "/{id}")?;
        }
        Ok(())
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
            let id = (role != Role::Peer).then_some(MemberId(7));
            let member = MemberName {
                cluster: "c0ffee".into(),
                role,
                name: "anna@host-1".into(),
                id,
            };
            assert_eq!(MemberName::parse(&member.to_string()), Some(member));
        }

        for invalid in [
            "",
            "dagmar://c",
            "dagmar://c/admin/",
            "dagmar://c/owner/a",
            "spiffe://c/a/b",
        ] {
            assert_eq!(MemberName::parse(invalid), None, "{invalid}");
        }
        assert_eq!(MemberName::parse("dagmar://c/admin/a/b"), None);
        assert!(!is_name("a b") && !is_name("a/b") && !is_name(&"x".repeat(65)));
    }
}
