//! What an attempt has read, and whether that has changed.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod code;
mod compare;
pub mod fingerprint;
mod paths;
#[cfg(test)]
mod tests;
mod views;

pub use code::{stored_source, traced_code};
pub use compare::{Change, Comparison, FileView, passes_test};
pub use paths::{without_dots, working_directory};
pub use views::{LiveFiles, without_ignored};
