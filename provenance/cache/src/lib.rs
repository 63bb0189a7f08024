//! Decides whether the result of a traced step can be reused, and restores its files.
//!
//! A trace (`dagmar_storage::trace`) records what an attempt read and wrote. The [`ResultCache`] finds
//! the traces with a step's key. `dagmar_inputs` checks their inputs, [`OwnFiles::check`] their
//! preconditions, and a [`Restoration`] repeats their writes.
//!
//! [`races`] finds the steps that conflict in their use of a file.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod advice;
#[cfg(test)]
mod golden_tests;
pub mod races;
mod restore;
mod result_cache;
mod reuse;
#[cfg(test)]
mod tests;

pub use restore::{Conflict, Restoration};
pub use result_cache::{CacheEntry, CachedResult, ResultCache, Selector};
pub use reuse::{OwnFiles, ReuseSite};
