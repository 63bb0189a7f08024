//! The part of the replicated state that every call needs, shared so that no call waits for the
//! driver.

use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError, RwLock};

use dagmar_common::error::{Code, Error};
use dagmar_common::member::{Grants, MemberName, Role};
use dagmar_common::namespace::{Namespace, NamespaceSet};
use dagmar_common::time::WallTime;
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::members::{MemberRefusal, MemberTable, Principal};

use super::authority::check_client_name;
use super::caller::{Caller, Identity};
use super::credential::Credential;
use super::members::refusal_error;

/// The holder of a [`Credential::LocalUrl`]. No member can have this name.
const LOCAL_URL_HOLDER: &str = "the local user";

#[derive(Debug, Default)]
pub struct AccessView {
    pub members: Arc<MemberTable>,
    pub(super) namespaces: BTreeSet<Namespace>,
}

/// The view as of the last entry that this coordinator has applied.
#[derive(Clone, Default)]
pub struct PublishedAccess(Arc<RwLock<Arc<AccessView>>>);

impl PublishedAccess {
    pub fn get(&self) -> Arc<AccessView> {
        self.0
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// The driver calls this after each entry, before it sends the entry's replies.
    pub fn update(&self, state: &State) {
        let current = self.get();
        let names = || state.namespaces().names();
        if !Arc::ptr_eq(&current.members, state.members()) || !names().eq(&current.namespaces) {
            self.set(AccessView {
                members: state.members().clone(),
                namespaces: names().cloned().collect(),
            });
        }
    }

    pub(super) fn set(&self, view: AccessView) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(view);
    }
}

impl AccessView {
    pub fn has_namespace(&self, namespace: &Namespace) -> bool {
        namespace.is_default() || self.namespaces.contains(namespace)
    }

    /// The start of a certificate's validity is ignored: otherwise a clock that went back would cut
    /// this coordinator off from everybody.
    pub fn identify(
        &self,
        credential: &Credential,
        namespace: &Namespace,
        now: WallTime,
    ) -> Result<Caller, Error> {
        let mut identity = match credential {
            Credential::None => return Ok(Caller::Anonymous),
            Credential::LocalToken => return Ok(Caller::Local),
            Credential::LocalUrl => Identity {
                grants: Grants::new(Role::Viewer, &NamespaceSet::All),
                ..Identity::unlisted(LOCAL_URL_HOLDER, Role::Viewer, credential.clone())
            },
            Credential::Certificate { expires_at, .. }
            | Credential::ApiToken { expires_at, .. }
                if now > *expires_at =>
            {
                return Err(expired_error(*expires_at, now));
            }
            Credential::Certificate { holder, .. } => {
                // An external CA may have signed a name that could not be revoked.
                if !holder.role.is_for_machines() {
                    check_client_name(&holder.name).map_err(|error| Error {
                        code: Code::Forbidden,
                        ..error
                    })?;
                }
                let access = self
                    .members
                    .certificate_access(holder)
                    .map_err(refusal_error)?;
                Identity::with_access(access, holder.role, credential.clone())
            }
            Credential::ApiToken { id, .. } => {
                let access = self.members.access_of(&Principal::ApiToken(*id));
                Identity::with_access(
                    access.map_err(refusal_error)?,
                    Role::Viewer,
                    credential.clone(),
                )
            }
        };

        if !identity.role.is_for_machines() {
            let Identity {
                name,
                grants,
                role,
                role_everywhere,
                ..
            } = &mut identity;
            *role = grants
                .role_in(namespace)
                .or(grants.highest_role())
                .ok_or_else(|| {
                    Error::new(Code::Forbidden, format!("{name} has no role"))
                        .with_help(format!("dagmar member set {name} ROLE    as an admin"))
                })?;
            *role_everywhere = self
                .namespaces
                .iter()
                .map(|namespace| grants.role_in(namespace))
                .min()
                .flatten();
        }
        Ok(Caller::Member(Arc::new(identity)))
    }

    /// Who has presented a credential, even an expired or revoked one. The result is only
    /// for the record of a refusal.
    pub fn holder_of(&self, credential: &Credential) -> Option<Caller> {
        let name = match credential {
            Credential::Certificate { holder, .. } => &holder.name,
            Credential::ApiToken { id, .. } => &self.members.holder(*id)?.name,
            Credential::LocalToken => return Some(Caller::Local),
            Credential::None | Credential::LocalUrl => return None,
        };
        let named = Identity::unlisted(name, Role::Viewer, Credential::None);
        Some(Caller::Member(Arc::new(Identity {
            grants: Grants::default(),
            ..named
        })))
    }

    /// Whether the holder of a certificate is known to be revoked.
    pub fn is_revoked(&self, holder: &MemberName) -> bool {
        self.members.certificate_access(holder) == Err(MemberRefusal::CallerRevoked)
    }
}

fn expired_error(expired_at: WallTime, now: WallTime) -> Error {
    Error::new(
        Code::Forbidden,
        format!("your credentials expired at {}", expired_at.rfc3339()),
    )
    .with_detail(format!(
        "the coordinator's current time is {}",
        now.rfc3339()
    ))
    .with_help("dagmar login    if you use single sign-on")
    .with_help("dagmar token create ROLE --name NAME --reuse    as an admin, for a new token")
    .with_help("timedatectl set-ntp true    on a machine whose clock is wrong")
}
