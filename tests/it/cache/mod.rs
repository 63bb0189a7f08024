//! Reusing the results of earlier runs.

pub mod artifacts;
pub mod command;
pub mod daily_loop;
mod display;
pub mod force;
pub mod inputs;
pub mod keys;
pub mod ordinary_projects;
pub mod own_files;
pub mod policies;
pub mod races;
pub mod random_edits;
mod repeats;
pub mod rewritten_inputs;
pub mod secrets;
pub mod side_files;
pub mod unusual_calls;
pub mod use_cached;
