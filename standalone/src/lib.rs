//! Runs in a directory, without a server: an embedded coordinator and worker for each live run.
//!
//! Start at `StandaloneBackend`, on which `dagmar-runs` builds every operation. All state is in the
//! project's `.dagmar`: `live/` has the runs that are not archived yet, `runs/` the archives, and
//! `catalog/` the blobs. A run is owned by the process that executes it.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod archiving;
mod backend;
pub mod bundle;
mod cache_forecast;
mod checkpoints;
mod code_files;
mod control_socket;
pub mod corruption;
mod delivery_ledger;
pub mod detached;
pub mod dev_cluster;
mod directories;
pub mod download;
pub mod embedded;
pub mod exported;
mod foreground;
mod fresh_directory;
mod hash_only_files;
mod interrupted;
mod kept_files;
mod live_directory;
mod logs;
pub mod nested_runs;
mod overwrite_checks;
mod pinned_modules;
mod pool_observer;
mod pools;
mod power_loss;
mod private_files;
mod project;
mod python_environments;
mod python_path;
mod races;
mod recorded_code;
mod rehearsal;
mod result_registry;
mod run_sinks;
pub mod send;
mod sent_marker;
pub mod shell;
pub mod signals;
mod stamp;
mod state_directory;
mod wait_observer;
pub mod web_ui;
mod working_tree;

pub use backend::StandaloneBackend;
pub use embedded::local_capacity;
pub use project::Project;
