//! The types that the coordinator, the workers and the clients of Dagmar share.
//!
//! Three modules follow the life of a run: [`graph`] is the compiled pipeline, [`lease`] has the
//! messages with which a coordinator hands its tasks to workers, and [`record`] describes what
//! happened. [`ids`], [`time`], [`value`], [`error`] and [`limits`] are used throughout.

pub use dagmar_collections as collections;

pub mod alert;
pub mod artifact;
pub mod cache_status;
pub mod code_identity;
pub mod context;
pub mod data;
pub mod delivery;
pub mod encoding;
pub mod envelope;
pub mod error;
pub mod footprint;
pub mod graph;
pub mod host_environment;
pub mod host_variables;
pub mod ids;
pub mod ignored_paths;
pub mod json_list;
pub mod json_scan;
pub mod large_value;
pub mod lease;
pub mod limits;
pub mod logical_time;
pub mod map_items;
pub mod markers;
pub mod member;
pub mod namespace;
pub mod output;
pub mod parameter;
pub mod partition;
pub mod plugin;
pub mod pool;
pub mod project_environment;
pub mod project_path;
pub mod python_objects;
pub mod record;
pub mod redraw;
pub mod reference;
pub mod results;
pub mod rule_level;
pub mod run_result;
pub mod schedule;
pub mod scope;
pub mod script_metadata;
pub mod step_metrics;
pub mod step_path;
pub mod template;
#[cfg(test)]
mod test_random;
pub mod time;
pub mod token_lifetimes;
pub mod trace_ids;
pub mod tracker_variables;
pub mod usage;
pub mod value;
