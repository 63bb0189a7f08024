//! The catalog: files stored by the hash of their content, and the manifests that name them.
//!
//! # Threads
//!
//! * `files.rs`: up to eight scoped threads, each for one fsync
//! * `shared.rs`: up to sixteen tasks, each for one upload or download

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod comparison;
pub mod files;
mod handed;
mod manifest;
mod named;
mod notes;
mod outside;
pub mod prerelease;
pub mod regular;
pub mod segments;
mod shared;
mod sources;
mod spelled;
mod store;

pub use comparison::{Change, Comparison, WRITTEN_MEANWHILE, concerns, interpreter};
pub use handed::{HandedOn, writes};
pub use manifest::{Content, Entry, Manifest, check_size, mark_got, stays_inside, was_found};
pub use named::{Given, Named, text, text_of};
pub use notes::{Notes, SALT, can_be_note};
pub use outside::{is_left_out, leave_out};
pub use shared::{STORED_AGAIN_AFTER, SharedStore};
pub use sources::{PACKAGE, PYTHON, SECRET, Sources, VARIABLE};
pub use store::{Intake, OLD_AFTER, Store, hash};
