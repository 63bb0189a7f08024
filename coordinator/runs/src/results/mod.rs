//! The operations that treat the results of ended runs as data that other runs depend on: aliases,
//! and the invalidation of bad results.
//!
//! `invalidation` finds what is stale in the [`lineage`](crate::lineage), and `protection` says what
//! must not be removed.

pub(crate) mod aliases;
mod future_references;
pub mod invalidation;
pub(crate) mod marks;
pub mod protection;

pub use self::marks::check_note;
pub use crate::registry_store::RegistryStore;
