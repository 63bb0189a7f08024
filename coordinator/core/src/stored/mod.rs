//! Stored forms of the state machine: log entries, parameters of a submission, snapshots.

mod added_work;
mod basic_types;
mod entry;
mod pack;
mod payloads;
mod rows;
mod ruleset;
mod snapshot;
mod streams;
#[cfg(test)]
mod tests;

pub use entry::{StoredError, decode_batch, encode_batch, encode_batch_at};
pub use pack::RestoreError;
pub use payloads::{decode_parameters, encode_parameters};
pub(crate) use payloads::{decode_steps, encode_steps};
pub use snapshot::FrozenState;
