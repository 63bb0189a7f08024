//! The coordinator's replicated state machine, and the leader's side of the worker sessions.
//!
//! [`State::apply`] takes a batch of commands from the Raft log, and returns replies and effects. It
//! has no clock and does no I/O, so every replica computes the same result. The state has two large
//! parts, each a crate of its own:
//!
//! - [`dagmar_scheduler`] admits runs, leases their trials to workers, and records the outcomes.
//! - [`dagmar_automation`] starts the runs of deployed pipelines, and reacts to the ends of runs.
//!
//! This crate routes each [`Command`](command::Command) to its part, and orders the phases of an
//! entry: start with `apply`. It also holds what concerns every command: [`members`], the [`audit`]
//! log, and the replies to repeated requests. [`leader`] turns effects into messages to workers.

mod apply;
pub mod audit;
pub mod command;
pub mod leader;
pub mod members;
pub mod query;
mod requests;
mod restore;
mod state;
pub mod stored;

pub use state::State;

#[cfg(test)]
mod tests;
