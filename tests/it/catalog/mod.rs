//! Artifacts and the stores that hold them.

pub mod artifacts;
pub mod downloads;
pub mod lost_blobs;
pub mod stores;
