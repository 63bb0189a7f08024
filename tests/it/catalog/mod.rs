//! Artifacts and the stores that hold them.

pub mod directories;
pub mod downloads;
pub mod lineage;
pub mod lost_blobs;
pub mod stores;
