//! Runs in a directory, without a server: an embedded coordinator and worker for each live run.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod code;
pub mod copies;
mod credentials;
pub mod damage;
pub mod download;
pub mod embedded;
pub mod engine;
pub mod exported;
pub mod git;
pub mod in_place;
pub mod interrupted;
pub mod live;
pub mod logs;
pub mod names;
pub mod owner;
mod private;
mod project;
pub mod sent;
pub mod sources;
mod state_directory;

pub use project::Project;
