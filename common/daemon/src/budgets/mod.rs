//! How a coordinator divides the resources of its host, so that no caller can exhaust them.
//!
//! [`allowance`] limits memory, [`connection_limits`] file descriptors, and [`disk_budget`] the
//! disk. [`free_space`] decides what to give up when the disk fills nevertheless.
//! [`abandonment`] frees the threads of calls that nobody waits for.

pub mod abandonment;
pub mod allowance;
pub mod connection_limits;
pub mod disk_budget;
pub mod free_space;
