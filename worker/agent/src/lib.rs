//! The worker, which runs the steps that a coordinator assigns to it, in a daemon or a local run.
//!
//! These terms are used in all crates of the worker:
//!
//! - A trial, one attempt of a step, is identified by the fence of its lease.
//! - The agent (`dagmar_leases`) is the state machine that talks to the coordinator.
//! - A tenant is the part of the worker that runs the trials of one namespace.
//! - A supervisor (`dagmar_supervisor`) is the process that owns the processes of a tenant.
//!
//! This crate is the program. [`driver`] connects the agent to the tenants, and [`daemon`] connects
//! the driver to a cluster. A tenant passes each trial through `dagmar_files`, which moves its
//! files, and the [`executor`], which starts its process.

#![cfg_attr(test, allow(clippy::unwrap_used, clippy::disallowed_methods))]

pub mod daemon;
pub mod driver;
pub mod executor;
pub mod reexec;
pub mod tracer_check;
