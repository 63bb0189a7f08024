//! The worker's shell: executors, task environments, records and logs around the agent.
//!
//! # Threads
//!
//! The agent runs on the thread that owns the worker. This crate starts:
//! * `supervisor.rs`: `supervisor`, which reads events from the supervisor process
//! * `stages/mod.rs`: two `stages`, which bring the files of trials and store what they hand on
//! * `stages/overflow.rs`: more `stages`, while slow jobs occupy the others
//! * `path_locks.rs`: `path-locks`, which waits for paths that steps of other runs hold
//! * `stages/progress.rs`: `progress`, which stores the folders that running steps keep
//! * `stages/left.rs`: one that helps to look for files which a step left behind
//! * `container/client.rs` and `container/terminal.rs`: a task and a thread for what somebody types
//!   in a container, in the process that stands for it
//! * `daemon/files.rs`: the network thread for files between the stages and the store
//! * `daemon/logs.rs`: a task for each coordinator, which uploads output to it
//! * `daemon/removals.rs`: one that looks through output for that of removed runs
//! * `daemon/link.rs`: the network threads of a daemon, and its tasks: signals, the connection, the
//!   upload of output

#![cfg_attr(test, allow(clippy::unwrap_used, clippy::disallowed_methods))]

pub mod ancestors;
pub mod container;
pub mod daemon;
pub mod eviction;
pub mod executor;
pub mod inner;
pub mod logs;
pub mod mutexes;
pub mod offer;
pub mod path_locks;
pub mod records;
pub mod regular;
mod removal;
pub mod shell;
pub mod stages;
pub mod supervisor;
pub mod task;
pub mod tenant;
#[cfg(test)]
mod testing;
pub mod virtual_environment;
