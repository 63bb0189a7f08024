//! Pipelines as Rust programs, whose steps can be functions of the same program.

// The blocks of this page, marked `rust-guide`, are compiled as doctests.
#![doc = include_str!("../../../docs/guides/rust.md")]

mod cluster;
mod error;
mod functions;
mod pipeline;
mod run;

pub use cluster::Cluster;
pub use dagmar_compiler::{Diagnostic, Diagnostics, Severity};
pub use dagmar_types::error::Error as ServiceError;
pub use error::Error;
pub use functions::{Failure, Functions, checkpoint_dir};
pub use pipeline::{Pipeline, Step, Steps};
pub use run::Run;
