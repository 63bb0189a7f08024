//! Helpers for the tests of all crates.

pub mod golden;
pub mod size;
