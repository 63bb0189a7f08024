//! Reusing the results of earlier runs.

pub mod hits;
pub mod inputs;
pub mod use_cached;
