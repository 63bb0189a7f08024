//! The parts of a worker that only local runs need.
//!
//! The runs of one project have no coordinator in common, so they exclude each other with lock
//! files: [`path_locks`] and [`pool_locks`]. [`attached`] runs a command on the user's own streams.

pub mod attached;
pub mod parent_processes;
pub mod path_locks;
pub mod pool_locks;
