//! The authenticated caller of a method.
//!
//! The auth middleware (`authorize.rs`) looks up a request's [`Credential`] and attaches the
//! resulting [`Caller`]. Handlers use it to filter what they show, and to record who acted.
//!
//! It is a member (a person, an API client or a fleet of workers), or another coordinator.

use std::net::SocketAddr;
use std::sync::Arc;

use dagmar_daemon::user;
use dagmar_state_machine::members::{Access, Administrator, Authorization, Principal};
use dagmar_types::context::Submitter;
use dagmar_types::ids::WorkerId;
use dagmar_types::member::{Grants, MemberId, MemberName, WorkerBounds};
use dagmar_types::namespace::{Namespace, NamespaceSet};
use dagmar_types::role::Role;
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

/// Who a user, worker or peer is and what it may do. Computed for each call, so that a change of
/// roles takes effect without a new certificate or token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The name of a user, such as `alice`. For a worker, its [`WorkerId`] in hexadecimal.
    pub name: String,
    /// The caller's entry in the table of members; a worker has the id of its fleet. `None` if
    /// there is no entry, as for a peer or a new certificate from an external CA.
    pub id: Option<MemberId>,
    /// For a machine, `Worker` or `Peer`, which decides the methods that it may call. For a user, a
    /// label for display: the role in the call's namespace, or else the user's highest role. Check
    /// a user's permissions with `grants` instead.
    pub role: Role,
    /// A user's roles, for the whole cluster and for single namespaces.
    pub grants: Grants,
    /// The role that a user has at least in every existing namespace, which guards data that spans
    /// them all, such as `/metrics`. With namespaces `a` and `b`, an admin of `a` who can view `b`
    /// gets `Viewer`. `None` if the user has no role in some namespace.
    pub role_everywhere: Option<Role>,
    /// The namespaces that a worker may serve and the labels that it may claim. Unused for users.
    pub bounds: WorkerBounds,
    /// What the caller presented. Kept so that the leader can check a forwarded call again.
    pub credential: Credential,
}

/// Where a call came from, as the first coordinator saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientAddress(pub SocketAddr);

impl Identity {
    /// Copies what the table of members allows. For a user, `identify` then computes `role` and
    /// `role_everywhere`.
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

    /// The caller as the author of a change to members. This confers no rights: the state machine
    /// checks the grants.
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

    /// The credential and grants that the state machine checks again when it applies a change,
    /// since an admin may have revoked them by then. None if the caller has nothing to revoke.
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
