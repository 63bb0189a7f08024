//! Threads that work beside the state machine: conditions, schedules, sinks, retention.

pub mod child_runs;
pub mod condition_evaluator;
pub mod leader_tasks;
pub mod object_poller;
pub(crate) mod retention;
pub mod run_sinks;
pub(crate) mod tombstones;
