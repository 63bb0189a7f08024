//! Archives of ended runs, and every operation on runs. No terminal, no transport.
//!
//! Start at `Runs`, which implements `RunService` with a module for each operation. It is generic
//! over a `RunBackend`, so a cluster and a project directory share all of this code.
//!
//! Most operations read the *run log*: the record of a run, with an entry for each step and each
//! *frame* (one item of a map, branch or iteration). Entries are named by *dot paths* such as
//! `each.3.fit`, which users see as `each[3].fit`. Each retry adds a *generation* to a run.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod archive;
mod archived_runs;
mod backend;
mod blob_deletion;
pub mod blobs;
pub mod cache_advice;
pub mod catalog;
pub mod code_snapshots;
pub mod data_parameters;
pub mod deliveries;
pub mod diagram;
pub mod diff;
pub mod dry_run;
pub mod environments;
pub mod explain;
pub mod failures;
pub mod gc;
pub mod history;
pub mod images;
pub mod items;
mod lifecycle;
mod listing;
pub mod live_list;
pub mod logs;
pub mod metrics;
pub mod overview;
mod package_check;
mod paging;
mod path_owner;
mod printed_output;
mod project_environments;
pub mod python_mismatch;
mod recorded_inputs;
pub mod recorded_run;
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
pub mod step_trace;
pub mod steps;
#[cfg(test)]
mod testing;
mod use_cached;
pub mod watch_replay;
mod working_tree;

pub use archived_runs::ArchivedRuns;
pub use backend::{ImportedSteps, RecoveryAction, RunBackend, RunLaunch};
pub use history::RunHistory;
pub use history::directory::{ArchiveDirectory, deletion_hint};
pub use reproduce::{check_no_secret_files, check_not_reproduction, remove_destinations};
pub use retention::{Retention, RunFootprint, Sweep, UnloggedTree};
pub use service::Runs;
pub use working_tree::{SecretLookups, WorkingTree};
