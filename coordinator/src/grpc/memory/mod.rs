//! One budget for the memory of all calls in flight (decision 0097).
//!
//! Each call has an [`Allowance`] with a reservation in each of two pools. *Buffers* are the bytes
//! that have arrived of incomplete messages. They are counted as they arrive and never waited for,
//! since an unread stream would block the others of its connection. *Work* is what a complete message
//! becomes, what its handler loads, and its response. A call waits for it only while it holds none,
//! so calls cannot wait for each other in a cycle.

mod pool;
mod requests;
mod responses;

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::Request;
use axum::http::Extensions;
use axum::middleware::Next;
use axum::response::Response;
use dagmar_common::error::{Code, Error};
use dagmar_common::member::Role;
use dagmar_common::namespace::Namespace;
use dagmar_common::record::display::format_bytes;
use dagmar_proto::footprint::RequestType;
use dagmar_proto::rules::{MethodRule, Scope};
use dagmar_proto::{REQUEST_MESSAGE_BYTES_MAX, v1};
use prost::Message as _;

pub(crate) use self::pool::Reservation;
use self::pool::{Account, Group, Holder, Pool};
pub(crate) use self::requests::{admit_json, admit_messages, read_body};
pub(crate) use self::responses::count_response;
use crate::auth::caller::{Caller, ClientAddress};
use crate::grpc::peers;

/// The default of `--request-memory`.
pub(crate) const REQUEST_MEMORY_DEFAULT: u64 = 800_000_000;
/// With less, the largest message of an honest worker might be refused.
pub(crate) const REQUEST_MEMORY_MIN: u64 = 400_000_000;

const UNCOUNTED_BUFFER_BYTES: usize = 4 << 10;
const UNCOUNTED_WORK_BYTES: usize = 64 << 10;
/// Stored data is in memory as it was read, decoded, converted for a response, and encoded.
const STORED_COPIES: usize = 4;

/// A call that has waited this long for memory is refused.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

tokio::task_local! {
    static CURRENT: Option<Allowance>;
}

/// The memory for the calls of one coordinator.
pub struct RequestMemory {
    shared: Pools,
    /// Nobody else can take from these, so that no load stops replication.
    peers: Pools,
}

struct Pools {
    buffers: Arc<Pool>,
    work: Arc<Pool>,
}

impl Pools {
    fn new(bytes: u64) -> Pools {
        let third = usize::try_from(bytes).unwrap_or(usize::MAX).div_ceil(3);
        Pools {
            buffers: Pool::new(third, UNCOUNTED_BUFFER_BYTES),
            work: Pool::new(2 * third, UNCOUNTED_WORK_BYTES),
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
            shared: Pools::new(bytes),
            peers: Pools::new(REQUEST_MEMORY_DEFAULT),
        }
    }

    /// The allowance of a call that the auth middleware has admitted.
    pub(crate) fn open(&self, rule: Option<&MethodRule>, request: &Extensions) -> Allowance {
        let caller = Caller::of(request);
        let (pools, message_bytes_max) = if caller.is_peer() {
            (&self.peers, peers::REQUEST_BYTES_MAX)
        } else {
            (&self.shared, REQUEST_MESSAGE_BYTES_MAX)
        };

        let account = account(&caller, rule, request);
        Allowance(Arc::new(Reservations {
            buffers: Reservation::new(&pools.buffers, account.clone()),
            work: Reservation::new(&pools.work, account),
            message_bytes_max,
            is_permanent: rule.is_some_and(|rule| rule.may_idle),
        }))
    }
}

fn account(caller: &Caller, rule: Option<&MethodRule>, request: &Extensions) -> Account {
    let requested = request.get::<Namespace>().cloned().unwrap_or_default();
    let is_namespaced = rule.is_some_and(|rule| rule.scope == Scope::Namespace);
    let machine_account = |name, fleet| {
        // The files of a step count against its namespace, so that they cannot displace the leases.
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
        Caller::Local => machine_account(None, None),
        Caller::Member(member) if member.role == Role::Worker => {
            machine_account(Some(member.name.clone()), member.id)
        }
        Caller::Member(member) => {
            // Some methods ignore the header, which must not make another namespace pay.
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

/// The memory of one call, which is released with the last clone.
#[derive(Clone)]
pub(crate) struct Allowance(Arc<Reservations>);

struct Reservations {
    buffers: Reservation,
    work: Reservation,
    message_bytes_max: usize,
    /// The streams of a worker last as long as it does. What they keep between two messages would
    /// never be released, so a quota on their number bounds it instead.
    is_permanent: bool,
}

impl Allowance {
    /// The web UI of a local user has no auth middleware. Each of its calls has a budget of its own.
    pub fn of(request: &Extensions) -> Allowance {
        request
            .get()
            .cloned()
            .unwrap_or_else(|| RequestMemory::default().open(None, request))
    }

    /// That of the call on whose behalf this task or thread works.
    pub fn current() -> Option<Allowance> {
        CURRENT.try_with(Option::clone).ok().flatten()
    }

    /// Keeps the current allowance for work that moves to another thread.
    pub fn inherit<T>(work: impl FnOnce() -> T) -> impl FnOnce() -> T {
        let allowance = Allowance::current();
        move || CURRENT.sync_scope(allowance, work)
    }

    /// Refuses a request that could not be served even on an idle coordinator.
    pub fn check_footprint(&self, bytes: usize) -> Result<(), Error> {
        let limit = self.0.work.bytes_max();
        if bytes <= limit {
            return Ok(());
        }
        let message = format!(
            "the request would take {} of memory, but the limit is {}",
            format_bytes(bytes as u64),
            format_bytes(limit as u64)
        );
        Err(Error::new(Code::Usage, message)
            .with_detail("one request can take a quarter of the coordinator's `--request-memory`")
            .with_help("pass large data as a `file` parameter, and use a map for similar steps")
            .with_help("raise `--request-memory` on every coordinator"))
    }

    /// Holds at least this much from now on, or fails at once. What the coordinator has accepted
    /// earlier must stay readable, so an amount above the limit counts as the limit.
    pub fn try_hold(&self, bytes: usize) -> Result<(), Error> {
        if self.try_grow_to(bytes) {
            Ok(())
        } else {
            Err(busy_error())
        }
    }

    /// Like [`Self::try_hold`], but waits if the call holds nothing yet.
    async fn hold(&self, bytes: usize) -> Result<(), Error> {
        let started_at = Instant::now();
        while !self.try_grow_to(bytes) {
            self.check_may_wait(started_at)?;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Like [`Self::hold`], outside the async runtime.
    pub fn hold_blocking(&self, bytes: usize) -> Result<(), Error> {
        let started_at = Instant::now();
        while !self.try_grow_to(bytes) {
            self.check_may_wait(started_at)?;
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// For a call that has dropped all that it held.
    pub fn release(&self) {
        self.0.work.shrink_to(0);
    }

    /// The memory of a stream's last message, for a handler that queues the message.
    pub fn take_message(&self) -> Reservation {
        self.0.work.take()
    }

    fn try_grow_to(&self, bytes: usize) -> bool {
        self.0.work.try_grow_to(bytes.min(self.0.work.bytes_max()))
    }

    fn check_may_wait(&self, since: Instant) -> Result<(), Error> {
        let may_wait = self.0.work.is_empty() && since.elapsed() < WAIT_TIMEOUT;
        if may_wait { Ok(()) } else { Err(busy_error()) }
    }
}

/// The middleware that makes a call's allowance the current one for its handler.
pub(crate) async fn enter_allowance(request: Request, next: Next) -> Response {
    CURRENT
        .scope(request.extensions().get().cloned(), next.run(request))
        .await
}

/// Counts stored data against the current call, if there is one, before that call loads it. Call it
/// outside the async runtime.
pub(crate) fn before_loading(bytes: u64) -> Result<(), Error> {
    let Some(allowance) = Allowance::current() else {
        return Ok(());
    };
    allowance.hold_blocking(stored_footprint(bytes))
}

/// For data whose size is known only once it is in memory, and which therefore must not wait.
pub(crate) fn after_loading(bytes: u64) -> Result<(), Error> {
    let Some(allowance) = Allowance::current() else {
        return Ok(());
    };
    allowance.try_hold(stored_footprint(bytes))
}

/// Measures a submission that the current call has compiled, as if its client had sent it that way.
pub(crate) fn after_compiling(submission: &v1::SubmitRunRequest) -> Result<(), Error> {
    let Some(allowance) = Allowance::current() else {
        return Ok(());
    };
    let footprint = RequestType::submission().footprint(&submission.encode_to_vec());
    let footprint = footprint.map_err(|error| Error::new(Code::BadGraph, error.to_string()))?;
    allowance.check_footprint(footprint)?;
    allowance.try_hold(footprint)
}

fn stored_footprint(bytes: u64) -> usize {
    usize::try_from(bytes)
        .unwrap_or(usize::MAX)
        .saturating_mul(STORED_COPIES)
}

fn busy_error() -> Error {
    Error::new(
        Code::Busy,
        "the coordinator has no memory left for this request",
    )
    .with_detail("other requests hold your share of `--request-memory`, or your namespace's")
    .with_help("try again when some of them have finished")
}
