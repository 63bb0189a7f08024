//! The worker's side of the lease protocol, as a state machine without a clock or I/O.
//!
//! The leader of a cluster grants a lease for each trial. The [`Agent`] tracks these leases,
//! decides when each trial starts, and reports its outcome. A driver feeds it [`AgentInput`]s and
//! carries out its [`AgentOutput`]s, so the same code runs in the worker daemon, in a local run and
//! in the simulator.

mod admission;
mod agent;
mod disk_shortage;
mod fence_table;
mod io;
mod stream;

pub use agent::{Agent, WorkerIdentity};
pub use disk_shortage::{DiskShortage, DiskUse, FileSystemStats, default_min_free_bytes};
pub use fence_table::{RecoveredLease, RecoveredState};
pub use io::{AgentInput, AgentOutput, DisconnectReason, StopCause};

#[cfg(test)]
mod tests;
