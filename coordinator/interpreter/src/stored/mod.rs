//! Stored forms of runs in snapshots. [`dagmar_state_types::stored`] explains the format.

mod added_work;
mod graphs;
mod rows;
mod streams;

pub use graphs::{pack_graphs, unpack_graphs};
