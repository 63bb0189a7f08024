//! Every operation on runs. No terminal, no transport.
//!
//! Start at `Runs`, which implements `RunService` with a module for each operation. It is generic
//! over a `RunBackend`, so a cluster and a project directory share all of this code. The [`engine`]
//! drives live runs, [`views`] are what people see of one run, and the [`evaluator`] compiles
//! untrusted text.
//!
//! Most operations read the run log, which has an entry for each step and each frame, named by its
//! dot path.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod backend;
mod blob_deletion;
pub mod code_snapshots;
pub mod deliveries;
pub mod dry_run;
pub mod engine;
pub mod evaluator;
pub mod gc;
mod lifecycle;
pub mod lineage;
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
pub mod views;
mod working_tree;

pub use backend::{RecoveryAction, RunBackend, RunLaunch};
pub use reproduce::{check_no_secret_files, check_not_reproduction, remove_destinations};
pub use retention::{Retention, RunFootprint};
pub use service::Runs;
pub use working_tree::{SecretLookups, WorkingTree};
