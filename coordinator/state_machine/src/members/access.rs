//! Resolves a verified token or certificate to the roles that it grants.
//!
//! The coordinator does this when a call arrives. `apply` repeats it with [`MemberTable::confirm`],
//! because the credential can be revoked before the call's command is committed.

use bincode::{Decode, Encode};
use dagmar_state_types::reply::MemberRefusal;
use dagmar_types::member::{Grants, MemberId, MemberName, TokenId, WorkerBounds};
use dagmar_types::role::Role;

use super::{MemberKind, MemberRow, MemberTable, TokenKind};

/// A credential whose signature a coordinator has verified.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Principal {
    ApiToken(TokenId),
    Certificate(MemberName),
}

/// What a [`Principal`] may do according to one version of the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Access {
    /// None for coordinators, and for a certificate of an external CA that is not registered yet.
    pub member: Option<MemberId>,
    /// For a worker, its id.
    pub name: String,
    pub grants: Grants,
    /// Applies only to workers.
    pub bounds: WorkerBounds,
}

/// The basis on which a call was allowed: a credential, and its roles at that time.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Authorization {
    pub principal: Principal,
    pub grants: Grants,
}

impl MemberTable {
    pub fn access_of(&self, principal: &Principal) -> Result<Access, MemberRefusal> {
        match principal {
            Principal::ApiToken(id) => self.token_access(*id),
            Principal::Certificate(holder) => self.certificate_access(holder),
        }
    }

    /// Fails if the credential was revoked, or has lost a role, since the call was allowed. If this
    /// succeeds, every decision that a handler has based on those roles is still right.
    pub fn confirm(&self, authorization: &Authorization) -> Result<(), MemberRefusal> {
        let current = self.access_of(&authorization.principal)?;
        if current.grants.includes(&authorization.grants) {
            Ok(())
        } else {
            Err(MemberRefusal::RolesChanged)
        }
    }

    fn token_access(&self, id: TokenId) -> Result<Access, MemberRefusal> {
        let (token, member) = self.valid_token(id)?;
        let grants = match &token.kind {
            TokenKind::Session(grants) => grants,
            TokenKind::Api | TokenKind::Join { .. } => &member.grants,
        };
        Ok(Access {
            member: Some(member.id),
            name: member.name.clone(),
            grants: grants.clone(),
            bounds: WorkerBounds::default(),
        })
    }

    pub fn certificate_access(&self, holder: &MemberName) -> Result<Access, MemberRefusal> {
        let row = self.certificate_row(holder)?;
        let certified_grants = || Grants::new(holder.role, &holder.role.default_scope());

        let mut bounds = WorkerBounds::default();
        let grants = match row.map(|row| (&row.kind, &row.grants)) {
            None => certified_grants(),
            Some((MemberKind::Fleet(fleet), _)) => {
                bounds = fleet.clone();
                Grants::default()
            }
            // The CA has changed the role, which overrides what admins have granted.
            Some((MemberKind::External(role), _)) if *role != holder.role => certified_grants(),
            Some((_, grants)) => grants.clone(),
        };

        Ok(Access {
            member: row.map(|row| row.id),
            name: holder.name.clone(),
            grants,
            bounds,
        })
    }

    /// The member that a certificate belongs to. None for a coordinator, and for the holder of an
    /// external certificate who is not registered yet.
    fn certificate_row(&self, holder: &MemberName) -> Result<Option<&MemberRow>, MemberRefusal> {
        if holder
            .worker_id()
            .is_some_and(|worker| self.is_worker_revoked(worker))
        {
            return Err(MemberRefusal::CallerRevoked);
        }

        if holder.role == Role::Peer {
            return Ok(None);
        }

        let id = match holder.id {
            Some(id) => id,
            // An external CA knows no member ids, so its certificates are matched by name. They
            // must not take over a member of another kind who has the same name.
            None => match self.named(&holder.name) {
                None => return Ok(None),
                Some(MemberRow {
                    id,
                    kind: MemberKind::External(_),
                    ..
                }) => *id,
                Some(_) => return Err(MemberRefusal::NameConflict(holder.name.clone())),
            },
        };
        self.valid_member(id).map(Some)
    }
}
