//! Rendering of progress, events, failures, tables and errors as text. No I/O of its own.

pub mod coordinators;
pub mod diff;
pub mod error;
pub mod events;
pub mod failure;
mod files;
mod items;
pub mod metrics;
pub mod output;
pub mod plan;
pub mod progress;
pub mod queue;
pub mod report;
pub mod runs;
pub mod schedules;
pub mod screen;
mod table;
pub mod tail;
pub mod text;
pub mod unstored;
pub mod workers;

pub use screen::Screen;
