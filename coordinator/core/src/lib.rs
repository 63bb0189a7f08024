//! The coordinator's state machine: the replicated state, its commands, and their effects.

pub mod alerts;
mod apply;
pub mod audit;
pub mod command;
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
pub mod stored;

pub use state::State;
pub use state::archived::ArchivedRunSummary;

#[cfg(test)]
mod tests;
