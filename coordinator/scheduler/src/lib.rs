//! The scheduler of runs: it admits them, leases their trials to workers, and records the outcomes.
//!
//! [`SchedulerState`] is one part of the replicated state machine, and has no clock and no I/O. To
//! follow a run, read these in order:
//!
//! 1. `apply`: the phases of a log entry, and one method for each command.
//! 2. [`dagmar_interpreter::rules`]: which step of a run is ready.
//! 3. `placement`: which worker gets it.
//! 4. [`query`]: the message that starts a trial, and what users see.
//!
//! Whatever starts runs or reacts to them is built on top, and uses [`control`].
//!
//! An entry is one batch of commands in the Raft log. `run_index` is the position of a run in the
//! run table, and `row` that of a node within its run.

mod apply;
mod check;
pub mod command;
pub mod control;
pub mod event;
pub mod namespaces;
mod placement;
pub mod query;
mod run_table;
mod state;
mod stored;

pub use apply::decisions::DecidedNode;
pub use apply::references::SuppliedReferences;
pub use apply::submit::{AcceptedRun, Submission};
pub use run_table::archived::ArchivedRunSummary;
pub use state::SchedulerState;
