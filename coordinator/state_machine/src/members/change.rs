//! The changes to members and tokens, and who may make them.
//!
//! A join token is redeemed for a certificate, whereas an API token is itself the credential. The
//! admin of a namespace sees the members with a role there, but manages only users whose roles are
//! all in that admin's namespaces.

use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_state_types::cow_map::CowMap;
use dagmar_state_types::reply::MemberRefusal;
use dagmar_types::collections::SortedSet;
use dagmar_types::ids::WorkerId;
use dagmar_types::member::{Grants, MemberId, TokenId, WorkerBounds};
use dagmar_types::namespace::{Namespace, NamespaceSet};
use dagmar_types::role::Role;
use dagmar_types::time::{LogTime, WallTime};

use super::restore::common_grants;
use super::{
    Administrator, CERTIFICATE_LIFETIME, KeyId, MemberKind, MemberRow, MemberTable,
    ROWS_PER_NAMESPACE_MAX, SsoSubject, TOKENS_PER_MEMBER_MAX, TokenKind, TokenRow,
};

/// A change to the [`MemberTable`].
///
/// The `member` and `target` fields of type `String` hold either a name or an id. Each `new_id` is
/// random, and is used only if the member does not exist yet.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum MemberChange {
    Invite(Invitation),
    /// Uses a join token. A response may be lost, so the same key can repeat this.
    Redeem {
        token: TokenId,
        key: KeyId,
    },
    /// The member gets a new certificate.
    Renew {
        member: MemberId,
    },
    SignIn {
        new_id: MemberId,
        name: String,
        subject: SsoSubject,
        grants: Grants,
        token: NewToken,
    },
    /// Ends a session. Other tokens are not affected.
    SignOut {
        token: TokenId,
    },
    /// A certificate of an external CA has been seen.
    RegisterExternal {
        new_id: MemberId,
        name: String,
        role: Role,
    },
    SetRole {
        by: Administrator,
        member: String,
        role: Option<Role>,
        scope: NamespaceSet,
    },
    /// Revokes a token or a member.
    Revoke {
        by: Administrator,
        target: String,
    },
    /// Also revokes the worker's join token, with which it could return under a new key.
    RevokeWorker {
        by: Administrator,
        worker: WorkerId,
    },
    Remove {
        by: Administrator,
        member: String,
    },
    /// The provider now gives a person only these roles, so their sessions lose all others.
    Demote {
        subject: SsoSubject,
        grants: Grants,
    },
}

/// A token that an admin creates, and the member that it is for.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Invitation {
    pub by: Administrator,
    pub new_id: MemberId,
    pub name: String,
    pub role: Role,
    pub scope: NamespaceSet,
    /// The labels that workers may have; None allows all.
    pub labels: Option<SortedSet<(String, String)>>,
    /// Whether the member may exist already.
    pub reuse: bool,
    pub token: NewToken,
    /// None for an API token.
    pub max_uses: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NewToken {
    pub id: TokenId,
    pub expires_at: WallTime,
}

impl MemberChange {
    /// The namespaces in which this change grants a role, so that the caller can check that they
    /// exist. Namespaces in which the admin has no rights are omitted: [`MemberTable::apply`]
    /// refuses those whether they exist or not.
    pub(crate) fn granted_namespaces(&self) -> impl Iterator<Item = &Namespace> {
        let names = match self {
            MemberChange::Invite(Invitation {
                by,
                scope: NamespaceSet::Only(names),
                ..
            })
            | MemberChange::SetRole {
                by,
                role: Some(_),
                scope: NamespaceSet::Only(names),
                ..
            } => Some(names.iter().filter(|name| by.administers(name))),
            _ => None,
        };
        names.into_iter().flatten()
    }
}

impl MemberRow {
    fn new(id: MemberId, name: String, kind: MemberKind, created_at: WallTime) -> MemberRow {
        MemberRow {
            id,
            name,
            kind,
            grants: Grants::default(),
            creator: String::new(),
            creator_id: None,
            created_at,
            is_revoked: false,
            needed_until: LogTime::default(),
        }
    }
}

impl NewToken {
    fn row(self, member: MemberId, kind: TokenKind, creator: String, at: ChangeTime) -> TokenRow {
        let NewToken { id, expires_at } = self;
        let keys = CowMap::default();
        let needed_until = at.now + expires_at.since(at.wall);
        TokenRow {
            id,
            member,
            kind,
            creator,
            expires_at,
            keys,
            is_revoked: false,
            needed_until,
        }
    }
}

#[derive(Clone, Copy)]
struct ChangeTime {
    now: LogTime,
    wall: WallTime,
}

impl MemberTable {
    pub fn apply(
        &mut self,
        change: MemberChange,
        now: LogTime,
        wall: WallTime,
    ) -> Result<(), MemberRefusal> {
        self.prune(now);
        let at = ChangeTime { now, wall };
        match change {
            // The token exists, so this change is a duplicate, proposed after a change of leader.
            MemberChange::Invite(Invitation { token, .. }) | MemberChange::SignIn { token, .. }
                if self.tokens.contains_key(&token.id) => {}
            MemberChange::Invite(invitation) => self.invite(invitation, at)?,
            MemberChange::Redeem { token, key } => {
                let member = self.check_redemption(token, key)?.id;
                self.token_mut(token).keys.insert(key, ());
                self.keep_until(member, now + CERTIFICATE_LIFETIME);
            }
            MemberChange::Renew { member } => {
                self.valid_member(member)?;
                self.keep_until(member, now + CERTIFICATE_LIFETIME);
            }
            MemberChange::SignIn {
                new_id,
                name,
                subject,
                grants,
                token,
            } => {
                let creator = subject.issuer.clone();
                let row = MemberRow::new(new_id, name, MemberKind::Sso(subject), wall);
                let account = MemberRow {
                    grants,
                    creator,
                    ..row
                };
                self.sign_in(account, token, at)?;
            }
            MemberChange::SignOut { token } => self.sign_out(token),
            MemberChange::RegisterExternal { new_id, name, role } => {
                if self.named(&name).is_none() {
                    let grants = Grants::new(role, &role.default_scope());
                    let row = MemberRow::new(new_id, name, MemberKind::External(role), wall);
                    self.add_member(MemberRow { grants, ..row });
                }
            }
            MemberChange::SetRole {
                by,
                member,
                role,
                scope,
            } => {
                self.set_role(&by, &member, role, &scope)?;
            }
            MemberChange::Revoke { by, target } => self.revoke(&by, &target)?,
            MemberChange::RevokeWorker { by, worker } => self.revoke_worker(&by, worker, now)?,
            MemberChange::Remove { by, member } => self.remove(&by, &member)?,
            MemberChange::Demote { subject, grants } => self.demote(subject, &grants),
        }
        Ok(())
    }

    /// The namespace that an admin's change concerns, if it concerns nothing else.
    pub fn namespace_of(&self, change: &MemberChange) -> Option<Namespace> {
        let names: Vec<&Namespace> = match change {
            MemberChange::Invite(Invitation {
                scope: NamespaceSet::Only(names),
                ..
            })
            | MemberChange::SetRole {
                scope: NamespaceSet::Only(names),
                ..
            } => names.iter().collect(),
            MemberChange::Revoke { target, .. } | MemberChange::Remove { member: target, .. } => {
                let holder = TokenId::parse(target).and_then(|id| self.holder(id));
                let member = holder.or_else(|| self.find(target));
                member
                    .filter(|member| member.grants.cluster.is_none())?
                    .grants
                    .namespaces
                    .keys()
                    .collect()
            }
            _ => return None,
        };
        (names.len() == 1).then(|| names[0].clone())
    }

    /// The member that a join token admits this key as.
    pub fn check_redemption(
        &self,
        token: TokenId,
        key: KeyId,
    ) -> Result<&MemberRow, MemberRefusal> {
        let (token, member) = self.valid_token(token)?;
        let TokenKind::Join { max_uses } = token.kind else {
            return Err(MemberRefusal::UnknownCredential);
        };
        if self.is_worker_revoked(WorkerId(key.0)) {
            return Err(MemberRefusal::CallerRevoked);
        }
        if token.keys.len() >= max_uses as usize && !token.keys.contains_key(&key) {
            return Err(MemberRefusal::TokenUsedUp);
        }
        Ok(member)
    }

    pub(crate) fn revoke_worker_certificate(&mut self, worker: WorkerId, now: LogTime) {
        self.revoked_workers.set(worker, now + CERTIFICATE_LIFETIME);
        // The certificate of an external CA may outlast that entry. Such a worker has a member row
        // of its own, whose name is the worker's id in hex, so revoke that row as well.
        if let Some(external) = self.named(&format!("{:032x}", worker.0)) {
            self.change_member(external.id, |row| row.is_revoked = true);
        }
    }

    fn invite(&mut self, invitation: Invitation, at: ChangeTime) -> Result<(), MemberRefusal> {
        let Invitation {
            by,
            new_id,
            name,
            role,
            scope,
            labels,
            reuse,
            token,
            max_uses,
        } = invitation;

        // Only a cluster admin may add machines, because even a worker that is dedicated to one
        // namespace is part of the cluster that all namespaces share.
        by.check_scope(if role.is_for_machines() {
            &NamespaceSet::All
        } else {
            &scope
        })?;
        let grants = Grants::new(role, &scope);
        if !by.administers_cluster() {
            for namespace in grants.namespaces.keys() {
                self.check_capacity(namespace)?;
            }
        }

        let kind = match role {
            Role::Worker => MemberKind::Fleet(WorkerBounds {
                namespaces: scope,
                labels,
            }),
            _ => MemberKind::User,
        };

        let row = MemberRow::new(new_id, name, kind, at.wall);
        let invited = MemberRow {
            grants,
            creator: by.name.clone(),
            creator_id: by.id,
            ..row
        };
        let member = match self.named(&invited.name) {
            None => self.add_member(invited),
            Some(existing) if existing.is_revoked && by.sees(existing) => {
                return Err(MemberRefusal::Revoked(invited.name));
            }
            Some(existing) if reuse => self.check_reuse(&by, existing, invited)?,
            Some(_) => return Err(MemberRefusal::NameTaken(invited.name)),
        };

        let kind = max_uses.map_or(TokenKind::Api, |max_uses| TokenKind::Join { max_uses });
        self.add_token(token.row(member, kind, by.name, at));
        Ok(())
    }

    fn check_capacity(&self, namespace: &Namespace) -> Result<(), MemberRefusal> {
        // Each user counts once for the member row, and once more for each token.
        let holders = self.tokens().filter_map(|token| self.member(token.member));
        let rows = self
            .members()
            .chain(holders)
            .filter(|member| member.kind == MemberKind::User);
        let count = rows
            .filter(|member| member.grants.namespaces.contains_key(namespace))
            .count();
        if count >= ROWS_PER_NAMESPACE_MAX {
            return Err(MemberRefusal::NamespaceFull(namespace.clone()));
        }
        Ok(())
    }

    /// Checks that an existing member may get a further token, and returns the member's id.
    ///
    /// Whoever creates a token can act as its member. So the admin of a namespace gets further
    /// tokens only for themselves and for members that they created, whose first token they know.
    fn check_reuse(
        &self,
        by: &Administrator,
        existing: &MemberRow,
        invited: MemberRow,
    ) -> Result<MemberId, MemberRefusal> {
        let is_own = by
            .id
            .is_some_and(|id| id == existing.id || Some(id) == existing.creator_id);
        if !(by.administers_cluster() || (is_own && by.manages(existing))) {
            return Err(MemberRefusal::NotClusterAdmin);
        }

        let has = &existing.grants;
        let wanted = &invited.grants;
        let is_match = existing.kind == invited.kind
            && has.highest_role() == wanted.highest_role()
            && has.cluster >= wanted.cluster
            && wanted
                .namespaces
                .iter()
                .all(|(name, role)| has.role_in(name) == Some(*role));
        if !is_match {
            return Err(MemberRefusal::Mismatch(invited.name));
        }
        if self.tokens_of(existing.id).count() >= TOKENS_PER_MEMBER_MAX {
            return Err(MemberRefusal::TooManyTokens(invited.name));
        }
        Ok(existing.id)
    }

    /// Starts a session, and adds `account` as a member if this is its first one.
    ///
    /// A member is recognised by the [`SsoSubject`] in its `kind`, and keeps its first name. So
    /// renaming an account at the provider does not escape a revocation.
    fn sign_in(
        &mut self,
        account: MemberRow,
        token: NewToken,
        at: ChangeTime,
    ) -> Result<(), MemberRefusal> {
        let grants = account.grants.clone();
        let issuer = account.creator.clone();
        let known = self
            .members()
            .find(|member| member.kind == account.kind)
            .map(|member| member.id);
        let member = match known {
            Some(id) => self.valid_member(id)?.id,
            None if self.named(&account.name).is_none() => self.add_member(account),
            None => return Err(MemberRefusal::NameConflict(account.name)),
        };

        if self.tokens_of(member).count() >= TOKENS_PER_MEMBER_MAX
            && let Some((_, oldest)) = self
                .tokens_of(member)
                .map(|token| (token.expires_at, token.id))
                .min()
        {
            self.drop_token(oldest);
        }

        self.change_member(member, |row| row.grants = grants.clone());
        self.add_token(token.row(member, TokenKind::Session(grants), issuer, at));
        Ok(())
    }

    /// Whether an account has a role that `grants` lacks. Its latest session counts even after it has
    /// ended, because the runs that it has submitted go on.
    pub fn has_role_beyond(&self, subject: SsoSubject, grants: &Grants) -> bool {
        let Some(member) = self.member_of_account(subject) else {
            return false;
        };
        if self
            .member(member)
            .is_some_and(|row| !grants.includes(&row.grants))
        {
            return true;
        }
        self.tokens_of(member).any(|token| match &token.kind {
            TokenKind::Session(held) => !token.is_revoked && !grants.includes(held),
            TokenKind::Api | TokenKind::Join { .. } => false,
        })
    }

    /// Reduces the roles of an account and of its sessions to at most `grants`. No session gains a
    /// role, because the new one may depend on a second factor.
    fn demote(&mut self, subject: SsoSubject, grants: &Grants) {
        let Some(member) = self.member_of_account(subject) else {
            return;
        };
        self.change_member(member, |row| {
            row.grants = common_grants(&row.grants, grants);
        });

        for id in Vec::from_iter(self.tokens_of(member).map(|token| token.id)) {
            let token = self.token_mut(id);
            if let TokenKind::Session(held) = &mut token.kind {
                *held = common_grants(held, grants);
                token.is_revoked |= held.highest_role().is_none();
            }
        }
    }

    fn member_of_account(&self, subject: SsoSubject) -> Option<MemberId> {
        let kind = MemberKind::Sso(subject);
        self.members()
            .find(|member| member.kind == kind)
            .map(|member| member.id)
    }

    fn set_role(
        &mut self,
        by: &Administrator,
        member: &str,
        role: Option<Role>,
        scope: &NamespaceSet,
    ) -> Result<(), MemberRefusal> {
        by.check_scope(scope)?;
        let member = self.visible(by, member)?;
        match member.kind {
            _ if member.is_revoked => Err(MemberRefusal::Revoked(member.name.clone())),
            MemberKind::Fleet(_) | MemberKind::Sso(_) | MemberKind::External(Role::Worker) => {
                Err(MemberRefusal::FixedRoles(member.name.clone()))
            }
            MemberKind::User | MemberKind::External(_) => {
                let mut grants = member.grants.clone();
                grants.set(role, scope);
                // Keep one role, or the member would escape the limit on rows per namespace.
                if grants.highest_role().is_none()
                    && by.manages(member)
                    && !by.administers_cluster()
                {
                    return Err(MemberRefusal::LastRole(member.name.clone()));
                }
                self.change_member(member.id, |row| row.grants = grants);
                Ok(())
            }
        }
    }

    fn revoke(&mut self, by: &Administrator, target: &str) -> Result<(), MemberRefusal> {
        // A token of a member whom the admin does not manage is treated as if it did not exist.
        let managed_token = TokenId::parse(target)
            .filter(|id| self.holder(*id).is_some_and(|member| by.manages(member)));
        match managed_token {
            Some(id) => self.token_mut(id).is_revoked = true,
            None => self.change_member(self.managed(by, target)?.id, |row| row.is_revoked = true),
        }
        Ok(())
    }

    fn sign_out(&mut self, id: TokenId) {
        let is_session = self
            .token(id)
            .is_some_and(|token| matches!(token.kind, TokenKind::Session(_)));
        if is_session {
            self.token_mut(id).is_revoked = true;
        }
    }

    /// Revokes the certificate of a worker, and the tokens with which it has joined.
    fn revoke_worker(
        &mut self,
        by: &Administrator,
        worker: WorkerId,
        now: LogTime,
    ) -> Result<(), MemberRefusal> {
        by.check_scope(&NamespaceSet::All)?;
        self.revoke_worker_certificate(worker, now);
        let used = self
            .tokens()
            .filter(|token| token.keys.contains_key(&KeyId(worker.0)));
        for id in Vec::from_iter(used.map(|token| token.id)) {
            self.token_mut(id).is_revoked = true;
        }
        Ok(())
    }

    fn remove(&mut self, by: &Administrator, member: &str) -> Result<(), MemberRefusal> {
        let member = self.managed(by, member)?;
        // Removal frees the name. So only the member's creator or a cluster admin may remove it, or
        // the admin of a namespace could take over the name of any colleague.
        let is_creator = by.id.is_some() && by.id == member.creator_id;
        if !is_creator {
            by.check_scope(&NamespaceSet::All)?;
        }
        if !member.is_revoked {
            return Err(MemberRefusal::NotRevoked(member.name.clone()));
        }
        let id = member.id;
        self.drop_member(id);
        for token in Vec::from_iter(self.tokens_of(id).map(|token| token.id)) {
            self.drop_token(token);
        }
        Ok(())
    }

    fn visible(&self, by: &Administrator, text: &str) -> Result<&MemberRow, MemberRefusal> {
        let member = self.find(text).filter(|member| by.sees(member));
        member.ok_or_else(|| MemberRefusal::NotFound(text.to_owned()))
    }

    fn managed(&self, by: &Administrator, text: &str) -> Result<&MemberRow, MemberRefusal> {
        let member = self.visible(by, text)?;
        if by.manages(member) {
            Ok(member)
        } else {
            Err(MemberRefusal::NotClusterAdmin)
        }
    }

    fn tokens_of(&self, member: MemberId) -> impl Iterator<Item = &TokenRow> {
        self.tokens().filter(move |token| token.member == member)
    }

    fn add_token(&mut self, token: TokenRow) {
        self.keep_until(token.member, token.needed_until);
        self.insert_token(token);
    }

    fn keep_until(&mut self, member: MemberId, time: LogTime) {
        self.change_member(member, |row| row.needed_until = row.needed_until.max(time));
    }

    fn token_mut(&mut self, id: TokenId) -> &mut TokenRow {
        let Some(token) = self.tokens.get_mut(&id) else {
            unreachable!("no token {id}")
        };
        Arc::make_mut(token)
    }
}
