//! The replica: one member's part in consensus, as a sans-I/O core.
//!
//! This crate alone knows raft-rs. It has no clock (ticks are inputs), no randomness (the seed is
//! an input), no disk (a [`Persist`] goes out and its [`Token`] comes back) and no network
//! (messages are bytes).

pub mod durable;
pub mod gate;
pub mod membership;
pub mod waiters;

mod config;
mod jitter;
mod message;
mod reads;
mod ready;
mod replica;
mod storage;
mod writes;

#[cfg(test)]
mod tests;

pub use config::{
    ELECTION_TICKS, ELECTION_TIMEOUT, ELECTION_TIMEOUT_RANGE, HEARTBEAT_TICKS, ReplicaConfig, TICK,
};
pub use durable::{EntryKind, HardState, LogEntry, Persist, Recovered, SnapshotMeta, Token};
pub use membership::{ChangeError, Membership, MembershipChange};
pub use message::{ReceiveError, announced_snapshot};
pub use reads::{Read, ReadId, ReadResult};
pub use ready::{Body, Committed, Work};
pub use replica::{ProposeError, Proposed, Replica, Role, Standing, Status};
pub use writes::Outgoing;
