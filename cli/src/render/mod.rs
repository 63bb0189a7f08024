//! Rendering of progress, events, failures, tables and errors as text. No I/O of its own.

mod artifacts;
pub mod backfills;
pub mod cache_report;
pub mod catalog;
pub mod coordinators;
pub mod diff;
pub mod environment;
pub mod error;
pub mod events;
pub mod failed_items;
pub mod failure_report;
pub mod html_report;
pub mod lineage;
pub mod live_writer;
mod map_items;
pub mod metric_rows;
pub mod metrics;
pub mod pipeline_help;
pub mod pipelines;
pub mod plan;
pub mod pools;
pub mod progress;
pub mod queue;
pub mod reproduction;
pub mod runs;
pub mod schedules;
pub mod screen;
pub mod step_output;
mod table;
pub mod tail;
pub mod text;
pub mod trace;
pub mod unstored_files;
pub mod upload;
pub mod workers;

pub use screen::Screen;
