//! The worker's core: its leases, its end of a session, its capacity. No clock and no I/O.

mod admission;
mod agent;
mod disk;
mod held;
mod stream;
mod turn;

pub use agent::{Agent, Identity};
pub use disk::{DiskFault, DiskSpace};
pub use held::{Remembered, RememberedAs};
pub use turn::{AgentInput, AgentOutput, Leaving, Stop};

#[cfg(test)]
mod tests;
