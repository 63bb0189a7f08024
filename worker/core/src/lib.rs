//! The worker's state machine: its leases, its side of a session, its capacity. No clock, no I/O.

mod admission;
mod agent;
mod disk;
mod fence_table;
mod io;
mod stream;

pub use agent::{Agent, Identity};
pub use disk::{DiskFault, DiskSpace};
pub use fence_table::{Remembered, RememberedAs};
pub use io::{AgentInput, AgentOutput, Leaving, Stop};

#[cfg(test)]
mod tests;
