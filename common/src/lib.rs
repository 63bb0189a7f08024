//! Shared types: ids, time, values, limits, graphs, lease messages, run records.

pub mod code;
pub mod context;
pub mod data;
pub mod encoding;
pub mod envelope;
pub mod error;
pub mod graph;
pub mod ids;
pub mod large;
pub mod lease;
pub mod level;
pub mod limits;
pub mod member;
pub mod metrics;
pub mod output;
pub mod parameter;
pub mod plugin;
pub mod record;
pub mod schedule;
pub mod time;
pub mod trace;
pub mod value;
pub mod view;
