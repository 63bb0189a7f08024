//! The worker's state machine: its leases, its side of a session, its capacity. No clock, no I/O.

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
