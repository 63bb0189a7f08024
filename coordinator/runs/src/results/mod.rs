//! The operations that treat the results of ended runs as data that other runs depend on: aliases,
//! the invalidation of bad results, and the lineage between runs.
//!
//! The record of each generation of a run names the runs and generations that it has used.
//! `provenance` reads them, and `build_graph` follows them across the history. `invalidation` uses
//! that graph to find what is stale, and `protection` says what must not be removed.

pub(crate) mod aliases;
mod build_graph;
mod future_references;
pub mod invalidation;
pub(crate) mod marks;
pub mod protection;
mod provenance;
pub mod removed_builds;
pub(crate) mod run_links;

pub use self::marks::check_note;
pub use crate::registry_store::{LiveReference, RegistryStore};
