//! The worker: executors, task environments, records and logs around the agent.
//!
//! # Threads
//!
//! The agent runs on the thread that owns the worker. This crate starts:
//! * `supervisor.rs`: `supervisor`, which reads events from the supervisor process
//! * `stages/mod.rs`: two `stages`, which fetch the inputs of trials and store their artifacts
//! * `stages/overflow.rs`: more `stages`, while slow jobs occupy the others
//! * `path_locks.rs`: `path-locks`, which waits for paths that steps of other runs hold
//! * `stages/checkpoints.rs`: `progress`, which stores the checkpoints of running steps
//! * `stages/unstored.rs`: a helper for the search for unstored files
//! * `container/client.rs` and `container/terminal.rs`: a task and a thread in the client process,
//!   which forward stdin to an interactive container
//! * `daemon/cluster_store.rs`: the network thread for transfers between the stages and the store
//! * `daemon/logs.rs`: a task for each coordinator, which uploads output to it
//! * `daemon/removals.rs`: one that redacts the output of removed runs
//! * `daemon/lease_stream.rs`: the network threads of a daemon, and its tasks: signals, the
//!   connection, the upload of output

#![cfg_attr(test, allow(clippy::unwrap_used, clippy::disallowed_methods))]

pub mod ancestors;
pub mod container;
pub mod daemon;
pub mod driver;
pub mod eviction;
pub mod executor;
pub mod logs;
pub mod mutexes;
pub mod path_locks;
pub mod records;
pub mod reexec;
pub mod regular;
mod removal;
pub mod resources;
pub mod run_as;
pub mod stages;
pub mod supervisor;
pub mod task;
#[cfg(test)]
mod testing;
pub mod virtual_environment;
