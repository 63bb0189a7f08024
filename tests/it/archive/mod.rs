//! Exporting, importing and removing runs.

pub mod bundles;
pub mod directories;
pub mod golden;
pub mod newer_formats;
pub mod older_formats;
pub mod remove;
pub mod send;
pub mod snapshots;
