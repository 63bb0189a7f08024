//! Runs in a directory, without a server: an embedded coordinator and worker for each live run.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod archiving;
mod artifacts;
pub mod bundle;
mod code_identities;
pub mod damage;
pub mod detached;
pub mod dev_cluster;
mod directory;
pub mod download;
pub mod embedded;
pub mod exported;
mod forecast;
mod foreground;
mod interrupted;
mod live;
mod logs;
pub mod nested;
mod owner;
mod private;
mod project;
mod run_sinks;
pub mod schedules;
pub mod send;
mod sent;
pub mod shell;
pub mod signals;
mod sources;
mod state_directory;
mod store_copies;
pub mod web_ui;
mod working_tree;

pub use directory::StandaloneBackend;
pub use project::Project;
