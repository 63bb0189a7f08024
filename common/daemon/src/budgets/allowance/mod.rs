//! Limits the memory that API calls take, so that large requests cannot exhaust the coordinator's.
//! This is only bookkeeping: a call reserves an estimate of the memory that it needs from budgets
//! that all calls share.
//!
//! Each call has an [`Allowance`] with a reservation in each of two budgets:
//!
//! - The budget for buffers covers the received bytes of incomplete messages. A call never waits
//!   for this budget, because a stream that is not read would block the other streams of its
//!   connection.
//! - The budget for work covers the decoded message, the data that its handler loads, and the
//!   response. A call waits for this budget only while it holds none of it, so calls cannot
//!   deadlock.

pub mod budget;

use std::sync::Arc;
use std::time::{Duration, Instant};

use dagmar_proto::footprint::RequestType;
use dagmar_proto::v1;
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::format_bytes;
use dagmar_types::limits::LOADED_BYTES_MAX;
use prost::Message as _;

use self::budget::Reservation;

/// Loaded data is in memory up to four times: raw, decoded, converted for a response, and encoded.
const STORED_COPIES: usize = 4;

/// A call that has waited this long for memory is refused.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

tokio::task_local! {
    static CURRENT: Option<Allowance>;
}

/// The memory of one call, which is released with the last clone.
#[derive(Clone)]
pub struct Allowance(Arc<Reservations>);

pub struct Reservations {
    pub buffers: Reservation,
    pub work: Reservation,
    pub message_bytes_max: usize,
    /// True for a stream that stays open as long as its worker runs. The memory that it keeps
    /// between messages is not counted, since it would never be released. A quota on the number of
    /// these streams bounds that memory instead.
    pub is_permanent: bool,
}

impl Allowance {
    pub fn new(reservations: Reservations) -> Allowance {
        Allowance(Arc::new(reservations))
    }

    pub fn buffers(&self) -> &Reservation {
        &self.0.buffers
    }

    pub fn message_bytes_max(&self) -> usize {
        self.0.message_bytes_max
    }

    pub fn is_permanent(&self) -> bool {
        self.0.is_permanent
    }

    /// The allowance of the call on whose behalf this task or thread works.
    pub fn current() -> Option<Allowance> {
        CURRENT.try_with(Option::clone).ok().flatten()
    }

    /// Makes an allowance the current one for a handler.
    pub fn scope<F: Future>(
        allowance: Option<Allowance>,
        handler: F,
    ) -> impl Future<Output = F::Output> {
        CURRENT.scope(allowance, handler)
    }

    /// Wraps a job that will run on another thread, so that its memory still counts against the
    /// current call. The task-local allowance would not be visible there otherwise.
    pub fn inherit<T>(job: impl FnOnce() -> T) -> impl FnOnce() -> T {
        let allowance = Allowance::current();
        move || CURRENT.sync_scope(allowance, job)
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
        // The "quarter" in the message comes from two ratios: the work budget is 2/3 of
        // `--request-memory`, and one call may take 3/8 of a budget.
        Err(Error::new(Code::Usage, message)
            .with_detail("one request can take a quarter of the coordinator's `--request-memory`")
            .with_help("pass large data as a `file` parameter, and use a map for similar steps")
            .with_help("raise `--request-memory` on every coordinator"))
    }

    /// Grows the work reservation to `bytes` in total. Fails at once if the budget has no room.
    pub fn try_hold(&self, bytes: usize) -> Result<(), Error> {
        if self.try_grow_to(bytes) {
            Ok(())
        } else {
            Err(busy_error())
        }
    }

    /// Grows the work reservation to `bytes` in total. If the budget has no room, we wait up to
    /// [`WAIT_TIMEOUT`], but only if the call has not reserved any of it yet.
    pub async fn hold(&self, bytes: usize) -> Result<(), Error> {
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

    /// Releases the work reservation. The call must have dropped the data that it covered.
    pub fn release(&self) {
        self.0.work.shrink_to(0);
    }

    /// Moves the work reservation out of this allowance. A stream handler that queues a message
    /// keeps the result with it, so that the message stays counted while the next one is read.
    pub fn take_message(&self) -> Reservation {
        self.0.work.take()
    }

    /// Grows the work reservation to at least `bytes`. Returns false if there is no room now.
    ///
    /// We cap `bytes` at the limit for one call. Otherwise, stored data that exceeds the limit
    /// could never be read again. Oversized requests are refused by [`Self::check_footprint`]
    /// instead.
    pub fn try_grow_to(&self, bytes: usize) -> bool {
        self.0.work.try_grow_to(bytes.min(self.0.work.bytes_max()))
    }

    fn check_may_wait(&self, since: Instant) -> Result<(), Error> {
        // Two calls that each held memory while waiting for more could block each other.
        let may_wait = self.0.work.is_empty() && since.elapsed() < WAIT_TIMEOUT;
        if may_wait { Ok(()) } else { Err(busy_error()) }
    }
}

/// Counts stored data against the current call, if there is one, before that call loads it. Call it
/// outside the async runtime.
pub fn before_loading(bytes: u64) -> Result<(), Error> {
    let Some(allowance) = Allowance::current() else {
        return Ok(());
    };
    allowance.hold_blocking(stored_footprint(bytes))
}

/// Counts data whose size is known only after loading. Fails instead of waiting for room, because
/// the data is already in memory.
pub fn after_loading(bytes: u64) -> Result<(), Error> {
    let Some(allowance) = Allowance::current() else {
        return Ok(());
    };
    allowance.try_hold(stored_footprint(bytes))
}

/// Counts the trace of an attempt against the current call while it is being decoded. `bytes` is
/// the memory that it takes so far.
///
/// A worker never records a trace above [`LOADED_BYTES_MAX`], so we refuse a larger one even if
/// there is no current call.
pub fn while_decoding(bytes: usize) -> Result<(), Error> {
    if bytes > LOADED_BYTES_MAX {
        let limit = format_bytes(LOADED_BYTES_MAX as u64);
        let message = format!("a trace of this run exceeds the limit of {limit} of memory");
        return Err(Error::new(Code::Usage, message).with_help("remove the run with `dagmar rm`"));
    }
    match Allowance::current() {
        Some(allowance) => allowance.hold_blocking(bytes),
        None => Ok(()),
    }
}

/// Counts a submission whose pipeline the coordinator has compiled for the client. A small source
/// can yield a large graph, so we apply the same limits as if the client had sent that graph.
pub fn after_compiling(submission: &v1::SubmitRunRequest) -> Result<(), Error> {
    let Some(allowance) = Allowance::current() else {
        return Ok(());
    };
    let footprint = RequestType::submission()
        .footprint(&submission.encode_to_vec())
        .map_err(|error| Error::from_cause(Code::BadGraph, error))?;
    allowance.check_footprint(footprint)?;
    allowance.try_hold(footprint)
}

fn stored_footprint(bytes: u64) -> usize {
    usize::try_from(bytes)
        .unwrap_or(usize::MAX)
        .saturating_mul(STORED_COPIES)
}

pub fn busy_error() -> Error {
    Error::new(
        Code::Busy,
        "the coordinator has no memory left for this request",
    )
    .with_detail("other requests hold your share of `--request-memory`, or your namespace's")
    .with_help("try again when some of them have finished")
}
