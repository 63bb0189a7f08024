//! Commands and their output.

pub mod compiled_graphs;
pub mod diagrams;
pub mod inspection;
pub mod live_runs;
pub mod output;
pub mod pause;
pub mod progress;
pub mod running_steps;
pub mod shell;
pub mod single_step;
pub mod snapshots;
pub mod status_messages;
pub mod subdirectories;
