//! Compares the engine's handling of partitions with a naive model of the rules.
//!
//! `model`, `definition` and `calendar` are the model, and use no code of the engine. `judge` feeds
//! it from the log, and `comparison` holds it against the engine's reconciler. The tests here drive
//! a single state machine (`world`). `cluster/partitions.rs` puts the same judge into a cluster.

pub mod calendar;
pub mod comparison;
mod definition;
pub mod judge;
mod model;
mod random_histories;
mod references;
mod requests;
mod scenarios;
pub mod translation;
pub mod users;
mod world;
