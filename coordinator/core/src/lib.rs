//! The coordinator's state machine: the replicated state, its commands, and their effects.
//!
//! `State::apply` takes a batch of commands from the Raft log, and returns replies and effects. It
//! has no clock and does no I/O, so every replica computes the same result. To follow a run, read
//! `apply` (commands), `rules` (which step is ready), `placement` (which worker gets it) and
//! `leader` (the messages to workers), in that order.
//!
//! # Terms
//!
//! - An *entry* is one batch of commands in the Raft log.
//! - A *section* is a graph of steps, and a *frame* is one instance of it, such as a map item.
//! - A *composite* is a step that runs frames. Once it has started, its *group* tracks them.
//! - A *trial* is one execution of a task. A *lease* lets one worker run it, and is identified by
//!   its *fence*, a number that increases with each grant.
//! - A *class* is the set of tasks in one namespace that have the same requirements.
//! - A `slot` is the index of a run in the run table, and a `row` that of a node within its run.

pub mod alerts;
mod apply;
pub mod audit;
pub mod command;
pub mod cow_map;
mod deadlines;
pub mod deployment;
pub mod effect;
pub mod exceeded;
pub mod leader;
pub mod members;
pub mod namespaces;
mod placement;
pub mod query;
pub mod retry;
mod rules;
pub mod ruleset;
mod state;
pub mod status;
pub mod stored;

pub use apply::restore::LostRun;
pub use state::State;
pub use state::archived::ArchivedRunSummary;

#[cfg(test)]
mod tests;
