//! What a step runs in, from the outside in.
//!
//! The [`host`] gives it a user, limits and GPUs. It may get a [`container`] and a [`python`]
//! environment. [`task`] has what its process is given and leaves: variables, parameters, secrets
//! and outputs. [`local`] has the locks that only local runs need.

#![cfg_attr(test, allow(clippy::unwrap_used, clippy::disallowed_methods))]

pub mod container;
pub mod host;
pub mod local;
pub mod python;
pub mod task;
