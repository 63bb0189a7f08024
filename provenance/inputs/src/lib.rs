//! Whether the code and the files that an attempt has read have changed. The cache, `retry`, `diff`
//! and `reproduce` all ask here, and get [`InputChange`](dagmar_types::inputs::InputChange)s.
//!
//! A traced attempt has observed its files, and a [`Comparison`] checks them against a [`FileView`].
//! For any other attempt they are [`inferred`]. Either way, a Python module counts only with the
//! parts that can affect the step; see [`fingerprint`].

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod code;
mod compare;
pub mod fingerprint;
pub mod inferred;
mod paths;
#[cfg(test)]
mod tests;
mod views;

pub use code::{module_changes, stored_source, traced_code};
pub use compare::{Comparison, FileView, passes_test};
pub use paths::{without_dots, working_directory};
pub use views::{LiveFiles, without_ignored};
