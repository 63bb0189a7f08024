//! Enforces `--request-memory`, so that large or numerous API calls cannot exhaust the coordinator.
//!
//! Each call gets an [`Allowance`]: its reservations in budgets that all calls share. This file
//! creates the budgets, and decides to whose account a call is charged. The middleware in
//! `requests` and `responses` counts the messages.

mod requests;
mod responses;

use std::sync::Arc;

use axum::extract::Request;
use axum::http::Extensions;
use axum::middleware::Next;
use axum::response::Response;
use dagmar_access::auth::caller::{Caller, ClientAddress};
use dagmar_daemon::budgets::allowance::budget::{
    Account, Group, Holder, MemoryBudget, Reservation,
};
use dagmar_daemon::budgets::allowance::{Allowance, Reservations};
use dagmar_proto::REQUEST_MESSAGE_BYTES_MAX;
use dagmar_proto::rules::{MethodRule, Scope};
use dagmar_types::namespace::Namespace;
use dagmar_types::role::Role;

pub use self::requests::{admit_json, admit_messages, read_body};
pub use self::responses::count_response;

/// The default of `--request-memory`.
pub const REQUEST_MEMORY_DEFAULT: u64 = 800_000_000;
/// With less, the largest message of an honest worker might be refused.
pub const REQUEST_MEMORY_MIN: u64 = 400_000_000;
/// The limit on a request of another coordinator, which fits a Raft message or a snapshot chunk.
pub const PEER_REQUEST_BYTES_MAX: usize = 16 << 20;

// Reservations up to these sizes always succeed, so that ordinary calls never wait.
const UNCOUNTED_BUFFER_BYTES: usize = 4 << 10;
const UNCOUNTED_WORK_BYTES: usize = 64 << 10;

/// The memory for the calls of one coordinator.
pub struct RequestMemory {
    shared: Budgets,
    /// Reserved for calls from other coordinators, so that clients cannot starve replication.
    peers: Budgets,
}

struct Budgets {
    /// For the received bytes of incomplete messages.
    buffers: Arc<MemoryBudget>,
    /// For decoded messages, the data that their handlers load, and the responses.
    work: Arc<MemoryBudget>,
}

impl Budgets {
    fn new(bytes: u64) -> Budgets {
        let third = usize::try_from(bytes).unwrap_or(usize::MAX).div_ceil(3);
        Budgets {
            buffers: MemoryBudget::new(third, UNCOUNTED_BUFFER_BYTES),
            work: MemoryBudget::new(2 * third, UNCOUNTED_WORK_BYTES),
        }
    }
}

impl Default for RequestMemory {
    fn default() -> Self {
        RequestMemory::new(REQUEST_MEMORY_DEFAULT)
    }
}

impl RequestMemory {
    pub fn new(bytes: u64) -> RequestMemory {
        RequestMemory {
            shared: Budgets::new(bytes),
            peers: Budgets::new(REQUEST_MEMORY_DEFAULT),
        }
    }

    /// The allowance of a call that the auth middleware has admitted.
    pub fn open(&self, rule: Option<&MethodRule>, request: &Extensions) -> Allowance {
        let caller = Caller::of(request);
        let (budgets, message_bytes_max) = if caller.is_peer() {
            (&self.peers, PEER_REQUEST_BYTES_MAX)
        } else {
            (&self.shared, REQUEST_MESSAGE_BYTES_MAX)
        };

        let account = account(&caller, rule, request);
        Allowance::new(Reservations {
            buffers: Reservation::new(&budgets.buffers, account.clone()),
            work: Reservation::new(&budgets.work, account),
            message_bytes_max,
            // The only methods that may idle are the two streams that a worker always keeps open.
            is_permanent: rule.is_some_and(|rule| rule.may_idle),
        })
    }
}

/// The holder and the group against whose limits the memory of a call counts.
fn account(caller: &Caller, rule: Option<&MethodRule>, request: &Extensions) -> Account {
    let requested = request.get::<Namespace>().cloned().unwrap_or_default();
    let is_namespaced = rule.is_some_and(|rule| rule.scope == Scope::Namespace);
    let machine_account = |name, fleet| {
        // A worker transfers the files of steps with namespaced methods. Those calls count against
        // the namespace, so that they cannot take the memory that its fleet needs for leases.
        let group = if is_namespaced {
            Group::Namespace(requested.clone())
        } else {
            Group::Fleet(fleet)
        };
        Account {
            holder: Holder::Machine(name, group.clone()),
            group,
        }
    };

    match caller {
        Caller::Anonymous => {
            let address = request
                .get()
                .map(|ClientAddress(address)| address.ip().to_canonical());
            Account {
                holder: Holder::Address(address),
                group: Group::Anonymous,
            }
        }
        // The local token has neither a name nor a fleet.
        Caller::Local => machine_account(None, None),
        Caller::Member(member) if member.role == Role::Worker => {
            machine_account(Some(member.name.clone()), member.id)
        }
        Caller::Member(member) => {
            // Cluster-wide methods do not check the namespace header, so it may name a namespace
            // that the caller cannot access. Charge one of the caller's own namespaces instead.
            let own = member.grants.namespaces.keys().next();
            let namespace = match own {
                Some(own) if !caller.reaches(&requested) => own.clone(),
                _ => requested,
            };
            let holder = Holder::Member(member.name.clone());
            Account {
                holder,
                group: Group::Namespace(namespace),
            }
        }
    }
}

/// The allowance that the auth middleware has attached to a request. The web UI of a local user has
/// no such middleware, so each of its calls gets a budget of its own.
pub fn allowance_of(request: &Extensions) -> Allowance {
    request
        .get()
        .cloned()
        .unwrap_or_else(|| RequestMemory::default().open(None, request))
}

/// The middleware that makes a call's allowance the current one for its handler.
pub async fn enter_allowance(request: Request, next: Next) -> Response {
    Allowance::scope(request.extensions().get().cloned(), next.run(request)).await
}
