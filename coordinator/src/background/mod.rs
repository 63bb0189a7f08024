//! Threads that work beside the state machine: archiving, conditions, schedules, sinks, retention.

pub mod archive_mirror;
pub(crate) mod archiver;
pub mod child_runs;
pub mod condition_evaluator;
pub(crate) mod leader_state;
pub(crate) mod notifications;
pub(crate) mod retention;
pub mod run_sinks;
pub(crate) mod tombstones;
