//! The messages of the lease protocol between a leader's session and a worker's agent.
//!
//! A lease is the right of one worker to run one attempt of a task. `docs/reference/leases.md`
//! describes the protocol.

mod message;
mod outcome;
mod ranks;
mod step_requests;

pub use message::{
    FromWorker, Heartbeat, HeldFence, Hello, HelloResponse, LeaseState, LeaseVerdict, MapNames,
    Occurrence, PROTOCOL_VERSION, PrecedingResults, ResidentFunction, ReturnedLease, Reuse,
    Sequenced, StartTrial, StartedTrial, StepSurroundings, TenantId, ToWorker, TrialName,
    truncate_reason,
};
pub use outcome::{ExitReason, LogRange, Outcome, TrialStatus};
pub use ranks::{Barrier, BarrierNotice, TrialRank};
pub use step_requests::{
    AddedWork, Call, CallDelivery, CallFailure, CallKey, CallOutcome, KnownProgress, NamedValue,
    OCCURRENCES_ARGUMENT, ProgressAnswer, ProgressQuery, StepProgress, StepRequest, StepRequests,
};

use crate::limits::{LOST_AFTER_MIN, TIME_LIMIT_MAX};
use crate::time::Span;

/// Reads the value of `--lost-after`.
pub fn parse_lost_after(text: &str) -> Result<Span, &'static str> {
    match Span::parse(text) {
        None => Err("expected a duration such as 90s, 5m or 1h"),
        Some(span) if span < LOST_AFTER_MIN => Err(
            "must be at least 60s, so that a lost worker's exclusive steps stop before they \
                 restart elsewhere",
        ),
        Some(span) if span > TIME_LIMIT_MAX => Err("must be at most 366d"),
        Some(span) => Ok(span),
    }
}
