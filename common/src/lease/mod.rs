//! The messages of the lease protocol between a leader's session and a worker's agent.

mod message;
mod outcome;

pub use message::{
    FromWorker, Heartbeat, HeldFence, Hello, HelloResponse, LeaseState, LeaseVerdict, MapNames,
    PROTOCOL_VERSION, PrecedingResults, ReturnedLease, Sequenced, StartTrial, StartedTrial,
    ToWorker, TrialName, truncate_reason,
};
pub use outcome::{ExitReason, LogRange, Outcome, OutputSource, OutputValue, TrialStatus};

use crate::limits::{LOST_AFTER_MIN, TIME_LIMIT_MAX};
use crate::time::Span;

/// Reads the value of `--lost-after`.
pub fn parse_lost_after(text: &str) -> Result<Span, &'static str> {
    match Span::parse(text) {
        None => Err("a length of time is written 90s, 5m or 1h"),
        Some(span) if span < LOST_AFTER_MIN => Err(
            "at least 60s, so that exclusive steps of a lost worker have stopped before they run \
             elsewhere",
        ),
        Some(span) if span > TIME_LIMIT_MAX => Err("at most 366d"),
        Some(span) => Ok(span),
    }
}
