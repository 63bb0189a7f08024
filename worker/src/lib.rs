//! The worker: executors, task environments, records and logs around the agent.

#![cfg_attr(test, allow(clippy::unwrap_used, clippy::disallowed_methods))]

pub mod cgroups;
mod confinement;
pub mod container;
pub mod daemon;
pub mod driver;
pub mod eviction;
pub mod executor;
pub mod host_environment;
pub mod limits;
pub mod logs;
pub mod parent_processes;
pub mod path_locks;
pub mod pool_locks;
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
