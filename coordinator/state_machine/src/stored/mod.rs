//! Stored forms of the state machine: log entries and snapshots.

mod entry;
mod snapshot;
#[cfg(test)]
mod tests;

pub use entry::{decode_batch, encode_batch, encode_batch_at};
pub use snapshot::FrozenState;
