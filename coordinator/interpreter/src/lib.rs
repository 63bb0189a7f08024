//! Interprets the graph of one run: which step is ready, how it ends, and what follows.
//!
//! This crate knows one run at a time, and nothing about workers. `dagmar-scheduler` holds all runs,
//! gives each its turns, and leases the trials that have become ready. Start with [`rules`].
//!
//! Each module uses only those before it:
//!
//! 1. [`state`]: the rows of a run, and the tables of leases and timers that its rules change.
//! 2. [`rules`]: how outcomes, decisions and timers change those rows.
//! 3. [`query`]: what the rows mean: the run log, progress, and the inputs of a step.
//! 4. [`retry`]: which results of a run stay valid when it is retried.
//!
//! # Names
//!
//! - `frame` is one instance of a section, such as a map item.
//! - `group` is the `GroupRow` that tracks the frames of a started composite.
//! - `agenda` is a run's stack of pending work.
//! - `run_index` is the position of a run in the run table, and `row` that of a node in its run.

mod check;
pub mod query;
pub mod retry;
pub mod rules;
pub mod state;
pub mod stored;
