//! The worker, which runs the steps that a coordinator assigns to it, in a daemon or a local run.
//!
//! These terms are used throughout the crate:
//!
//! - A *trial* is one attempt of a step. Its *fence* is the unique number of its lease.
//! - The *agent* (`dagmar_worker_core`) is the state machine that talks to the coordinator.
//! - A *tenant* is the part of the worker that runs the trials of one namespace.
//! - A *supervisor* (`dagmar_supervisor`) is the process that owns the processes of a tenant.
//!
//! The modules, lowest first. Each uses only those that are listed before it.
//!
//! 1. The host: `limits`, `error_text`, `resources`, `parent_processes`, `pool_locks`,
//!    `confinement`, `run_as`, `untrusted_files`, `remove_dir`.
//! 2. Processes: `supervisor`, `step_socket`, `tracer_check`, `trial_records`, `cgroups`.
//! 3. What a task is given and leaves: `python_packages`, `python_bytecode`,
//!    `virtual_environment`, `task`, `host_environment`, `logs`, `path_locks`, `container`,
//!    `attached`.
//! 4. The course of a trial: `stages`, `executor`, `container_broker`, `preemption`.
//! 5. The program: `driver`, `daemon`, `reexec`.

#![cfg_attr(test, allow(clippy::unwrap_used, clippy::disallowed_methods))]

pub mod attached;
pub mod cgroups;
mod confinement;
pub mod container;
pub mod container_broker;
pub mod daemon;
pub mod driver;
pub mod error_text;
pub mod executor;
pub mod host_environment;
pub mod limits;
pub mod logs;
pub mod parent_processes;
pub mod path_locks;
pub mod pool_locks;
pub mod preemption;
mod python_bytecode;
mod python_packages;
pub mod reexec;
pub mod remove_dir;
pub mod resources;
pub mod run_as;
pub mod stages;
mod step_socket;
pub mod supervisor;
pub mod tracer_check;
pub mod trial_records;
mod untrusted_files;

pub mod task;
#[cfg(test)]
mod testing;
pub mod virtual_environment;
