//! Raft, as a sans-I/O core. `dagmar-raft-io` has the disk and the network around it.
//!
//! A [`replica`] takes part in elections and replicates the log. A [`member`] adds the state
//! machine, to which it applies the log, and the duties of a leader.

pub mod member;
pub mod replica;
