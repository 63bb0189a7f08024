//! One member of the cluster: replica, state machine and leadership in one sans-I/O core.
//!
//! Inputs are passed to a [`Member`] as they arrive. It returns a sequence of [`MemberOutput`]s, to
//! be performed in order. It has no clock (time is passed in), disk, streams or threads; the
//! surrounding I/O driver owns those.

mod apply;
mod clock;
mod latency;
mod leadership;
mod log_compaction;
mod output;
mod pending_reads;
mod queue;
mod state;
mod state_hashes;
mod turn;

#[cfg(test)]
mod tests;

pub use leadership::{StreamEvent, Tenure};
pub use log_compaction::{ENTRIES_RETAINED, LOG_BYTES_MIN, SnapshotPolicy};
pub use output::{AppliedEntry, HaltReason, MemberOutput};
pub use state::{FIRST_REMOTE_STREAM, Member, MemberConfig, RuleLevels};
pub use state_hashes::StateHash;
