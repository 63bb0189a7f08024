//! The scheduler's part of a snapshot.

mod rows;
mod snapshot;
