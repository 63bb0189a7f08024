//! The encoding of snapshots. Each part of the state machine implements [`Pack`] for its own rows.
//!
//! The order of the fields and the numbers of the variants are the file format, so do not sort or
//! renumber them.

mod basic_types;
mod envelopes;
mod pack;
mod rows;
mod ruleset;

pub use envelopes::{StoredError, open_at_level};
pub use pack::{Pack, PackShared, Reader, RestoreError, Writer};
