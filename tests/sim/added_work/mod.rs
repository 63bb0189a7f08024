//! Steps that add work to their run: functions that await calls, and the producers of streams.
//!
//! Other simulated processes end at random. These compute real values, so that the [`judge`] can
//! compare a run with the same program in plain code. `cluster/added_work.rs` runs them under faults.

mod channel;
pub mod judge;
pub mod pipelines;
pub mod programs;
