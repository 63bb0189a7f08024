//! Reusing the results of earlier runs.

pub mod display;
pub mod hits;
pub mod inputs;
pub mod ordinary_projects;
pub mod policies;
pub mod python_edits;
pub mod random_edits;
pub mod use_cached;
