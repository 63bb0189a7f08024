//! Handwritten histories, for cases that random seeds reach too rarely.
//!
//! For each, a mutant in `tests/mutants` breaks the rule under test and must make it fail.

pub mod agents;
mod deposed;
pub mod desk;
mod forgetful;
mod hosts;
mod streams;
mod workers;
