//! Finds the caller behind a credential in the table of members.

use std::sync::Arc;

use dagmar_raft_io::access_view::AccessView;
use dagmar_raft_io::refusals::member_error;
use dagmar_state_machine::members::Principal;
use dagmar_types::error::{Code, Error};
use dagmar_types::member::Grants;
use dagmar_types::namespace::{Namespace, NamespaceSet};
use dagmar_types::role::Role;
use dagmar_types::time::WallTime;

use super::authority::check_client_name;
use super::caller::{Caller, Identity};
use super::credential::Credential;

/// The holder of a [`Credential::LocalUrl`]. No member can have this name.
const LOCAL_URL_HOLDER: &str = "the local user";

/// Returns the holder of `credential` with its current roles. Fails if the credential has expired
/// or been revoked, or if its holder is a user without any role.
///
/// A certificate that is not valid yet is accepted: otherwise a clock that went back would cut this
/// coordinator off from everybody.
pub fn identify(
    view: &AccessView,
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
        Credential::Certificate { expires_at, .. } | Credential::ApiToken { expires_at, .. }
            if now > *expires_at =>
        {
            return Err(expired_error(*expires_at, now));
        }
        Credential::Certificate { holder, .. } => {
            // An external CA can sign any name, but admins can only revoke valid member names. So a
            // user with any other name is refused.
            if !holder.role.is_for_machines() {
                check_client_name(&holder.name).map_err(|error| Error {
                    code: Code::Forbidden,
                    ..error
                })?;
            }
            let access = view
                .members
                .certificate_access(holder)
                .map_err(member_error)?;
            Identity::with_access(access, holder.role, credential.clone())
        }
        Credential::ApiToken { id, .. } => {
            let access = view.members.access_of(&Principal::ApiToken(*id));
            // `Viewer` is a placeholder, which `derive_user_roles` replaces below.
            Identity::with_access(
                access.map_err(member_error)?,
                Role::Viewer,
                credential.clone(),
            )
        }
    };

    // A user's roles may have changed since the credential was issued, so use the current grants.
    if !identity.role.is_for_machines() {
        derive_user_roles(&mut identity, view, namespace)?;
    }
    Ok(Caller::Member(Arc::new(identity)))
}

/// Sets `role` and `role_everywhere` from the user's grants.
fn derive_user_roles(
    user: &mut Identity,
    view: &AccessView,
    namespace: &Namespace,
) -> Result<(), Error> {
    let name = &user.name;
    let grants = &user.grants;
    user.role = grants
        .role_in(namespace)
        .or(grants.highest_role())
        .ok_or_else(|| {
            Error::new(Code::Forbidden, format!("{name} has no role"))
                .with_help(format!("dagmar member set {name} ROLE    as an admin"))
        })?;
    // `None` sorts first, so one namespace without a role makes the minimum `None`.
    user.role_everywhere = view
        .namespaces
        .iter()
        .map(|namespace| grants.role_in(namespace))
        .min()
        .flatten();
    Ok(())
}

/// Who has presented a credential, even an expired or revoked one. The result is only
/// for the record of a refusal.
pub fn holder_of(view: &AccessView, credential: &Credential) -> Option<Caller> {
    let name = match credential {
        Credential::Certificate { holder, .. } => &holder.name,
        Credential::ApiToken { id, .. } => &view.members.holder(*id)?.name,
        Credential::LocalToken => return Some(Caller::Local),
        Credential::None | Credential::LocalUrl => return None,
    };
    // Only the name matters. The role is a placeholder, and the caller gets no grants.
    let named = Identity::unlisted(name, Role::Viewer, Credential::None);
    Some(Caller::Member(Arc::new(Identity {
        grants: Grants::default(),
        ..named
    })))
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
