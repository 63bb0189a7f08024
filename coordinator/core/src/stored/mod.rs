//! Stored forms of the state machine: log entries, parameters of a submission, snapshots.

mod agenda;
mod answers;
mod entry;
mod forms;
mod pack;
mod parameters;
mod rows;
mod ruleset;
mod snapshot;
mod steps;
#[cfg(test)]
mod tests;

pub use entry::{StoredError, decode_batch, encode_batch, encode_batch_at};
pub use pack::RestoreError;
pub use parameters::{decode_parameters, encode_parameters};
pub use snapshot::Frozen;
pub(crate) use steps::{decode_steps, encode_steps};
