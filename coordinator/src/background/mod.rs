//! Threads that work beside the state machine: archiving, conditions, schedules, sinks, retention.

pub(crate) mod announcer;
pub(crate) mod archiver;
pub mod evaluator;
pub(crate) mod leader_state;
pub mod mirror;
pub mod run_sinks;
pub(crate) mod scheduler;
pub(crate) mod sweeper;
pub(crate) mod tombstones;
