//! Shared types: ids, time, values, limits, graphs, lease messages, run records.

pub mod artifact;
pub mod cache_status;
pub mod code_identity;
pub mod context;
pub mod data;
pub mod encoding;
pub mod envelope;
pub mod error;
pub mod graph;
pub mod host_environment;
pub mod ids;
pub mod json_list;
pub mod large_value;
pub mod lease;
pub mod limits;
pub mod map_items;
pub mod markers;
pub mod member;
pub mod output;
pub mod parameter;
pub mod plugin;
pub mod python_objects;
pub mod record;
pub mod redraw;
pub mod rule_level;
pub mod run_result;
pub mod schedule;
pub mod scope;
pub mod step_metrics;
pub mod step_path;
pub mod template;
#[cfg(test)]
mod test_random;
pub mod time;
pub mod trace_ids;
pub mod value;
