//! One member of the cluster: replica, state machine and leadership in one sans-I/O core.
//!
//! Inputs are passed to a [`Member`] as they arrive. It returns a sequence of [`MemberOutput`]s, to
//! be performed in order. The crate has no clock (time is passed in), disk, streams or threads; the
//! surrounding I/O shell owns those.

mod apply;
mod checks;
mod clock;
mod leadership;
mod member;
mod output;
mod pace;
mod pending_reads;
mod queue;
mod snapshots;
mod turn;

#[cfg(test)]
mod tests;

pub use checks::Check;
pub use leadership::FromStream;
pub use member::{FIRST_REMOTE_STREAM, Levels, Member, MemberConfig};
pub use output::{AppliedEntry, Halt, MemberOutput};
pub use snapshots::{ENTRIES_RETAINED, LOG_BYTES_MIN, SnapshotPolicy};
