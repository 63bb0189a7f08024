//! Builds the requests that start a run from a user's pipeline and working tree.
//!
//! Only a client has these files, so this is the one part of a request that the service cannot
//! handle. The CLI and the Rust SDK both take these steps, for a directory and for a cluster:
//!
//! 1. [`source::pipeline`] collects the parameters and the configuration of a pipeline.
//! 2. [`SubmissionBuilder::load`] loads it if it is a Python program, and
//!    [`SubmissionBuilder::compile`] compiles it.
//! 3. [`SubmissionBuilder::build`] uploads the data and the code, and returns what
//!    `RunService::submit` takes.
//!
//! [`SubmissionBuilder::retry_request`] does the same for `RunService::retry`, and
//! [`SubmissionBuilder::build_deployment`] for `Client::deploy`.
//! [`SubmissionBuilder::build_export`] builds the submission for another engine.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod builder;
pub mod code_changes;
pub mod code_snapshot;
mod data_parameters;
pub mod deployment;
mod export;
mod forced_steps;
pub mod git;
mod in_place_conflicts;
pub mod in_place_snapshot;
mod pass_env;
pub mod pipeline_files;
mod place_check;
mod project_dir;
mod project_files;
pub mod python;
pub mod python_packages;
mod record_trust;
pub mod release_files;
mod reproduce;
mod retry;
pub mod run_names;
pub mod single_step;
pub mod source;
mod uv_workspace;

pub use builder::{RunOptions, SubmissionBuilder, local_images};
pub use place_check::PlaceCheck;
pub use project_dir::{ProjectDir, STATE_DIR};
pub use project_files::Exclusions;
pub use record_trust::{Foreign, Origin, OwnRecord};
pub use retry::{RetryOptions, RetryRequestError};
