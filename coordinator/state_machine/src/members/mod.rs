//! The members of a cluster and their tokens.
//!
//! Tokens and certificates are signed, and name a row of this table. The row says whether they
//! still count, and what they permit. So the table holds no secrets. Workers have no rows of their
//! own, however many come and go: their certificates name a fleet.

mod access;
mod change;
mod indexed_rows;
mod restore;

use std::sync::Arc;

pub use access::{Access, Authorization, Principal};
use bincode::{Decode, Encode};
pub use change::{Invitation, MemberChange, NewToken};
use dagmar_state_types::cow_map::CowMap;
use dagmar_state_types::deadlines::Deadlines;
use dagmar_state_types::reply::MemberRefusal;
use dagmar_types::ids::WorkerId;
use dagmar_types::member::{Grants, MemberId, TokenId, WorkerBounds};
use dagmar_types::namespace::{Namespace, NamespaceSet};
use dagmar_types::role::Role;
use dagmar_types::time::{LogTime, Span, WallTime};
use indexed_rows::MemberIndexes;

pub const CERTIFICATE_LIFETIME: Span = Span::from_secs(365 * 24 * 3_600);
/// The most unexpired tokens of one member. At this limit, signing in ends the session that would
/// expire first, and an invitation is refused.
pub const TOKENS_PER_MEMBER_MAX: usize = 1_000;
/// Beyond this many members and tokens in a namespace, only an admin of the cluster can add more.
pub const ROWS_PER_NAMESPACE_MAX: usize = 5_000;

/// Other threads keep a copy of this table, so it is made of maps that are cheap to copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberTable {
    members: CowMap<MemberId, Arc<MemberRow>>,
    tokens: CowMap<TokenId, Arc<TokenRow>>,
    /// Each is kept until its certificate has expired.
    revoked_workers: Deadlines<WorkerId, LogTime>,
    indexes: MemberIndexes,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MemberRow {
    pub id: MemberId,
    /// Unique, ignoring case.
    pub name: String,
    pub kind: MemberKind,
    /// Empty for workers. With single sign-on, the grants of the latest session.
    pub grants: Grants,
    pub creator: String,
    creator_id: Option<MemberId>,
    pub created_at: WallTime,
    pub is_revoked: bool,
    /// When its last credential expires. In log time, so that a wrong clock cannot delete it.
    needed_until: LogTime,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum MemberKind {
    /// A person or a program whom an admin has named.
    User,
    Fleet(WorkerBounds),
    Sso(SsoSubject),
    /// The holder of a certificate with this role from an external CA.
    External(Role),
}

/// An account at an OpenID Connect provider.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SsoSubject {
    pub issuer: String,
    pub subject: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TokenRow {
    pub id: TokenId,
    pub member: MemberId,
    pub kind: TokenKind,
    pub creator: String,
    pub expires_at: WallTime,
    /// The keys that have joined with it.
    pub keys: CowMap<KeyId, ()>,
    pub is_revoked: bool,
    needed_until: LogTime,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum TokenKind {
    Join {
        max_uses: u32,
    },
    Api,
    /// An API token from single sign-on. Two sessions of one subject can have different roles.
    Session(Grants),
}

/// The hash of a public key. A worker's id is the hash of its first key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct KeyId(pub u128);

/// The authenticated caller who reads or changes the table.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Administrator {
    /// None for the holder of the local token.
    pub id: Option<MemberId>,
    pub name: String,
    pub grants: Grants,
}

impl MemberTable {
    pub fn member(&self, id: MemberId) -> Option<&MemberRow> {
        self.members.get(&id).map(Arc::as_ref)
    }

    pub fn token(&self, id: TokenId) -> Option<&TokenRow> {
        self.tokens.get(&id).map(Arc::as_ref)
    }

    /// The member of a token, even if either is revoked.
    pub fn holder(&self, token: TokenId) -> Option<&MemberRow> {
        self.member(self.token(token)?.member)
    }

    pub fn members(&self) -> impl Iterator<Item = &MemberRow> {
        self.members.values().map(Arc::as_ref)
    }

    pub fn tokens(&self) -> impl Iterator<Item = &TokenRow> {
        self.tokens.values().map(Arc::as_ref)
    }

    /// Finds a member by its name or id. A name never looks like an id.
    pub fn find(&self, text: &str) -> Option<&MemberRow> {
        MemberId::parse(text).map_or_else(|| self.named(text), |id| self.member(id))
    }

    /// A token with its member, unless one of them is revoked.
    pub fn valid_token(&self, id: TokenId) -> Result<(&TokenRow, &MemberRow), MemberRefusal> {
        let token = self.token(id).ok_or(MemberRefusal::UnknownCredential)?;
        let member = self.valid_member(token.member)?;
        if token.is_revoked {
            Err(MemberRefusal::TokenRevoked)
        } else {
            Ok((token, member))
        }
    }

    pub fn valid_member(&self, id: MemberId) -> Result<&MemberRow, MemberRefusal> {
        let member = self.member(id).ok_or(MemberRefusal::UnknownCredential)?;
        if member.is_revoked {
            Err(MemberRefusal::CallerRevoked)
        } else {
            Ok(member)
        }
    }

    fn is_worker_revoked(&self, worker: WorkerId) -> bool {
        self.revoked_workers.get(&worker).is_some()
    }
}

impl MemberRow {
    pub(crate) fn may_submit(&self, namespace: &Namespace) -> bool {
        self.grants.role_in(namespace) >= Some(Role::Submitter)
    }
}

impl Administrator {
    pub fn administers_cluster(&self) -> bool {
        self.grants.cluster == Some(Role::Admin)
    }

    pub fn administers(&self, namespace: &Namespace) -> bool {
        self.grants.role_in(namespace) == Some(Role::Admin)
    }

    /// Whether the member has a role in a namespace of this admin. A cluster admin sees everybody.
    pub fn sees(&self, member: &MemberRow) -> bool {
        self.administers_cluster()
            || member
                .grants
                .namespaces
                .keys()
                .any(|namespace| self.administers(namespace))
    }

    /// Whether this admin may revoke the member. The admin of a namespace may do so only if all of
    /// the member's roles are in that admin's namespaces. The table can prove this only for a
    /// [`MemberKind::User`], because other members also get roles from a provider or a certificate.
    pub fn manages(&self, member: &MemberRow) -> bool {
        let Grants {
            cluster,
            namespaces,
        } = &member.grants;
        let is_confined = cluster.is_none()
            && namespaces
                .keys()
                .all(|namespace| self.administers(namespace));
        self.administers_cluster()
            || (member.kind == MemberKind::User && self.sees(member) && is_confined)
    }

    fn check_scope(&self, scope: &NamespaceSet) -> Result<(), MemberRefusal> {
        match scope {
            NamespaceSet::All if self.administers_cluster() => Ok(()),
            NamespaceSet::All => Err(MemberRefusal::NotClusterAdmin),
            NamespaceSet::Only(names) => match names.iter().find(|name| !self.administers(name)) {
                Some(other) => Err(MemberRefusal::NotNamespaceAdmin(other.clone())),
                None => Ok(()),
            },
        }
    }
}

#[cfg(test)]
mod tests;
