//! The authenticated caller of a method.

use dagmar_common::context::Submitter;
use dagmar_common::ids::WorkerId;
use dagmar_common::member::{MemberName, Role};
use dagmar_common::namespace::Namespace;
use dagmar_daemon::user;
use tonic::Extensions;

/// The identity behind a call. The auth middleware adds it to the extensions of each request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    /// A client on this machine that can read the coordinator's token.
    Local,
    /// The holder of a certificate.
    Member(MemberName),
    /// An anonymous caller, for the few methods that need no certificate.
    Anonymous,
}

impl Caller {
    /// The socket of a local run has no auth middleware: only its user can open it.
    pub fn of(extensions: &Extensions) -> Caller {
        extensions.get::<Caller>().cloned().unwrap_or(Caller::Local)
    }

    /// The identity that the caller's runs record. A local caller has read the token or opened the
    /// socket of this process, so it has the rights of this process's user.
    pub fn submitter(&self) -> Submitter {
        match self {
            Caller::Local => user::submitter(),
            Caller::Member(member) => {
                Submitter { name: member.name.clone(), role: member.role.to_string() }
            }
            Caller::Anonymous => Submitter { name: "anonymous".to_owned(), role: String::new() },
        }
    }

    /// The role that applies to the cluster itself, and to every namespace.
    pub fn cluster_role(&self) -> Option<Role> {
        match self {
            Caller::Local => Some(Role::Admin),
            Caller::Member(member) => Some(member.role).filter(|role| *role <= Role::Admin),
            Caller::Anonymous => None,
        }
    }

    pub fn role_in(&self, _namespace: &Namespace) -> Option<Role> {
        self.cluster_role()
    }

    /// Whether the caller may act as this worker.
    pub fn is_worker(&self, worker: WorkerId) -> bool {
        match self {
            Caller::Local => true,
            Caller::Member(member) => {
                let id = u128::from_str_radix(&member.name, 16);
                member.role == Role::Worker && id == Ok(worker.0)
            }
            Caller::Anonymous => false,
        }
    }
}
