//! Decides whether the result of a traced step can be reused, and restores its files.
//!
//! A trace (`dagmar_storage::trace`) records what an attempt read and wrote. The [`ResultCache`] finds
//! the traces with a step's key. [`Comparison::with_code`] checks their inputs against a
//! [`FileView`], [`OwnFiles::check`] their preconditions, and a [`Restoration`] repeats their writes.
//! `retry`, `--dry-run` and `reproduce` use the same comparison.
//!
//! [`fingerprint`] finds the parts of Python modules that can affect a step, [`races`] the steps
//! that conflict in their use of a file, and [`advice`] helps with steps that keep missing.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod advice;
mod code;
mod compare;
pub mod fingerprint;
#[cfg(test)]
mod golden_tests;
pub mod races;
mod restore;
mod result_cache;
mod reuse;
#[cfg(test)]
mod tests;
mod views;

pub use code::{stored_source, traced_code};
pub use compare::{Change, Comparison, FileView, passes_test};
pub use restore::{Conflict, Restoration};
pub use result_cache::{CacheEntry, CachedResult, ResultCache, Selector};
pub use reuse::{OwnFiles, ReuseSite};
pub use views::{LiveFiles, without_ignored};
