//! Every operation on runs. No terminal, no transport.
//!
//! Start at `Runs`, which implements `RunService` with a module for each operation. It is generic
//! over a `RunBackend`, so a cluster and a project directory share all of this code. What needs no
//! backend is in other crates: `dagmar-archive`, `dagmar-views` and those in `provenance`.
//!
//! Most operations read the run log, which has an entry for each step and each frame, named by its
//! dot path.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod backend;
mod blob_deletion;
pub mod code_snapshots;
pub mod data_parameters;
pub mod deliveries;
pub mod dry_run;
pub mod gc;
mod lifecycle;
mod listing;
pub mod live_list;
pub mod overview;
mod package_check;
mod paging;
pub mod python_mismatch;
pub mod references;
mod registry_store;
pub mod remove;
mod reproduce;
mod resolve_reference;
pub mod results;
mod retention;
pub mod retry;
mod run_log_json;
mod service;
mod step_details;
mod stored_size;
mod use_cached;
mod working_tree;

pub use backend::{ImportedSteps, RecoveryAction, RunBackend, RunLaunch};
pub use reproduce::{check_no_secret_files, check_not_reproduction, remove_destinations};
pub use retention::{Retention, RunFootprint};
pub use service::Runs;
pub use working_tree::{SecretLookups, WorkingTree};
