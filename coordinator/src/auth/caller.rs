//! The authenticated caller of a method.

use std::net::SocketAddr;
use std::sync::Arc;

use dagmar_common::context::Submitter;
use dagmar_common::ids::WorkerId;
use dagmar_common::member::{Grants, MemberId, MemberName, Role, WorkerBounds};
use dagmar_common::namespace::{Namespace, NamespaceSet};
use dagmar_coordinator_core::members::{Access, Administrator, Authorization, Principal};
use dagmar_daemon::user;
use tonic::Extensions;

use super::credential::Credential;

/// The identity behind a call. The auth middleware adds it to the extensions of each request, along
/// with the [`Namespace`] and the [`ClientAddress`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    /// A client on this machine that can read the coordinator's token.
    Local,
    /// The holder of a certificate or an API token.
    Member(Arc<Identity>),
    /// An anonymous caller, for the few methods that need no credentials.
    Anonymous,
}

/// A member at the time of its call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// For a worker, its id.
    pub name: String,
    /// Its row in the replicated state; for a worker, that of its fleet.
    pub id: Option<MemberId>,
    /// `Worker`, `Peer`, or a user's role for display: the one in the call's namespace, or else the
    /// highest. A user's permissions are in `grants`.
    pub role: Role,
    pub grants: Grants,
    /// The lowest of its roles in all existing namespaces.
    pub role_everywhere: Option<Role>,
    /// Applies only to workers.
    pub bounds: WorkerBounds,
    pub credential: Credential,
}

/// Where a call came from, as the first coordinator saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientAddress(pub SocketAddr);

impl Identity {
    pub(super) fn with_access(access: Access, role: Role, credential: Credential) -> Identity {
        let Access {
            member,
            name,
            grants,
            bounds,
        } = access;
        Identity {
            name,
            id: member,
            role,
            grants,
            role_everywhere: None,
            bounds,
            credential,
        }
    }

    /// A caller that is not among the members in the replicated state, so no grants are stored for
    /// it. It gets `role` wherever that role applies by default.
    pub fn unlisted(name: &str, role: Role, credential: Credential) -> Identity {
        let name = name.to_owned();
        let grants = Grants::new(role, &role.default_scope());
        let role_everywhere = grants.cluster;
        let bounds = WorkerBounds::default();
        Identity {
            name,
            id: None,
            role,
            grants,
            role_everywhere,
            bounds,
            credential,
        }
    }
}

impl Caller {
    /// The caller of a request. Defaults to `Local` for the socket of a local run, which has no
    /// auth middleware because only its user can open it.
    pub fn of(extensions: &Extensions) -> Caller {
        extensions.get::<Caller>().cloned().unwrap_or(Caller::Local)
    }

    /// The identity that the caller's actions record. A local caller has read the token or opened
    /// the socket of this process, so it has the rights of this process's user.
    pub fn submitter(&self) -> Submitter {
        match self {
            Caller::Local => user::submitter(),
            Caller::Member(member) => Submitter {
                name: member.name.clone(),
                role: member.role.to_string(),
            },
            Caller::Anonymous => Submitter {
                name: "anonymous".to_owned(),
                role: String::new(),
            },
        }
    }

    pub fn administrator(&self) -> Administrator {
        let (id, grants) = match self {
            Caller::Local => (None, Grants::new(Role::Admin, &NamespaceSet::All)),
            Caller::Member(member) => (member.id, member.grants.clone()),
            Caller::Anonymous => (None, Grants::default()),
        };
        Administrator {
            id,
            name: self.submitter().name,
            grants,
        }
    }

    /// What `apply` must confirm before it makes a change for this caller. None if no admin can
    /// take the caller's access away.
    pub fn authorization(&self) -> Option<Authorization> {
        let Caller::Member(member) = self else {
            return None;
        };
        let principal = match &member.credential {
            Credential::Certificate { holder, .. } => Principal::Certificate(holder.clone()),
            Credential::ApiToken { id, .. } => Principal::ApiToken(*id),
            Credential::None | Credential::LocalToken | Credential::LocalUrl => return None,
        };
        Some(Authorization {
            principal,
            grants: member.grants.clone(),
        })
    }

    pub fn certificate(&self) -> Option<&MemberName> {
        match self.credential() {
            Credential::Certificate { holder, .. } => Some(holder),
            _ => None,
        }
    }

    pub fn credential(&self) -> &Credential {
        match self {
            Caller::Local => &Credential::LocalToken,
            Caller::Member(member) => &member.credential,
            Caller::Anonymous => &Credential::None,
        }
    }

    /// The role that applies to the cluster itself, and to every namespace.
    pub fn cluster_role(&self) -> Option<Role> {
        self.user_role(|member| member.grants.cluster)
    }

    pub fn role_in(&self, namespace: &Namespace) -> Option<Role> {
        self.user_role(|member| member.grants.role_in(namespace))
    }

    /// Whether no namespace is hidden from the caller.
    pub fn sees_every_namespace(&self) -> bool {
        self.is_peer() || self.user_role(|member| member.role_everywhere).is_some()
    }

    fn user_role(&self, of_member: impl FnOnce(&Identity) -> Option<Role>) -> Option<Role> {
        match self {
            Caller::Local => Some(Role::Admin),
            Caller::Member(member) => of_member(member),
            Caller::Anonymous => None,
        }
    }

    /// Whether the caller has a role in the namespace, or is a worker that may serve it.
    pub fn reaches(&self, namespace: &Namespace) -> bool {
        match self {
            Caller::Member(member) if member.role.is_for_machines() => {
                member.bounds.namespaces.contains(namespace)
            }
            _ => self.role_in(namespace).is_some(),
        }
    }

    /// Whether this is another coordinator that calls on its own behalf.
    pub fn is_peer(&self) -> bool {
        matches!(self, Caller::Member(member) if member.role == Role::Peer)
    }

    /// The id in a worker's certificate.
    pub fn worker_id(&self) -> Option<WorkerId> {
        let Caller::Member(member) = self else {
            return None;
        };
        if member.role != Role::Worker {
            return None;
        }
        u128::from_str_radix(&member.name, 16).ok().map(WorkerId)
    }

    /// Whether the caller may act as this worker.
    pub fn is_worker(&self, worker: WorkerId) -> bool {
        *self == Caller::Local || self.worker_id() == Some(worker)
    }
}
