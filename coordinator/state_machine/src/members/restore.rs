//! Applies to a restored member table the revocations and demotions that happened after its backup.
//!
//! Nothing is ever granted here, because an operator may restore a backup to undo a grant.

use std::sync::Arc;

use dagmar_types::member::Grants;

use super::{MemberTable, TokenKind};

impl MemberTable {
    /// Applies the revocations and demotions of a later table.
    pub(crate) fn restrict_to(&mut self, later: &MemberTable) {
        for later_member in later.members() {
            if self.member(later_member.id).is_some() {
                self.change_member(later_member.id, |member| {
                    member.is_revoked |= later_member.is_revoked;
                    member.grants = common_grants(&member.grants, &later_member.grants);
                });
            } else if later_member.is_revoked && self.named(&later_member.name).is_none() {
                // Without its row, the member could come back through single sign-on or with a
                // certificate of an external authority.
                self.add_member(later_member.clone());
            }
        }

        for later_token in later.tokens() {
            let Some(token) = self.tokens.get_mut(&later_token.id) else {
                continue;
            };
            let token = Arc::make_mut(token);
            token.is_revoked |= later_token.is_revoked;
            // A join token that has been used up stays so.
            for key in later_token.keys.keys() {
                token.keys.insert(*key, ());
            }
            if let (TokenKind::Session(grants), TokenKind::Session(later_grants)) =
                (&mut token.kind, &later_token.kind)
            {
                *grants = common_grants(grants, later_grants);
            }
        }
        for (worker, until) in later.revoked_workers.by_key().iter() {
            self.revoked_workers.set(*worker, *until);
        }
    }

    /// Drops the rows that a later table of the same cluster no longer has.
    pub(crate) fn drop_removed(&mut self, later: &MemberTable) {
        let before = self.clone();
        for member in before.members() {
            if later.member(member.id).is_none() {
                self.drop_member(member.id);
            }
        }
        for token in before.tokens() {
            if later.token(token.id).is_none() {
                self.drop_token(token.id);
            }
        }
    }
}

/// The lower of the two roles, in the cluster and in each namespace.
pub(super) fn common_grants(first: &Grants, second: &Grants) -> Grants {
    let mut common = Grants {
        cluster: first.cluster.min(second.cluster),
        ..Grants::default()
    };
    for namespace in first.namespaces.keys().chain(second.namespaces.keys()) {
        // A role that both have only through the cluster gets no entry, because that entry would
        // outlast a later removal of the role in the cluster.
        let role = first.role_in(namespace).min(second.role_in(namespace));
        let explicit = first
            .namespaces
            .get(namespace)
            .min(second.namespaces.get(namespace));
        let kept = if role > common.cluster {
            role
        } else {
            explicit.copied()
        };
        if let Some(role) = kept {
            common.namespaces.insert(namespace.clone(), role);
        }
    }
    common
}
