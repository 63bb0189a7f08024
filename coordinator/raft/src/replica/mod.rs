//! The replica: one member's part in consensus, as a sans-I/O core.
//!
//! This module alone knows raft-rs. It has no clock (ticks are inputs), no randomness (the seed is
//! an input), no disk (a [`PersistRequest`] goes out and its [`WriteToken`] comes back) and no network
//! (messages are bytes).

pub mod disk_watchdog;
pub mod durable;
pub mod membership;
pub mod waiters;

mod config;
mod jitter;
mod message;
mod node;
mod reads;
mod ready;
mod storage;
mod writes;

#[cfg(test)]
mod tests;

pub use config::{
    ELECTION_TICKS, ELECTION_TIMEOUT, ELECTION_TIMEOUT_RANGE, HEARTBEAT_TICKS, ReplicaConfig, TICK,
};
pub use durable::{
    EntryKind, HardState, LogEntry, PersistRequest, RecoveredLog, SnapshotMeta, WriteToken,
};
pub use membership::{Membership, MembershipChange, MembershipChangeError};
pub use message::{ReceiveError, announced_snapshot};
pub use node::{ProposalId, ProposeError, RaftRole, Replica, ReplicaStatus, RoleState};
pub use reads::{CompletedRead, ReadId, ReadResult};
pub use ready::{CommittedEntry, EntryBody, ReplicaWork};
pub use writes::OutgoingMessage;
