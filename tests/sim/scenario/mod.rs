//! Handwritten histories, for cases that random seeds reach too rarely.
//!
//! For each, a mutant in `tests/mutants` breaks the rule under test and must make it fail.

pub mod agents;
mod data_loss;
mod deposed_leader;
mod hosts;
pub mod state_fixture;
mod streams;
mod workers;
