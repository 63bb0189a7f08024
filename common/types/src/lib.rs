//! The types that the coordinator, the workers and the clients of Dagmar share.
//!
//! [`graph`] is the compiled pipeline, and [`lease`] has the messages with which a coordinator hands
//! its tasks to workers. [`ids`], [`time`], [`value`], [`error`] and [`limits`] are used throughout.
//! What happened in a run is described by `dagmar-run-log`.
//!
//! An edit here recompiles nearly everything, so add only what both daemons need.

pub use dagmar_collections as collections;

pub mod artifact;
pub mod artifact_listing;
pub mod cache_status;
pub mod changed_files;
pub mod code_fingerprint;
pub mod code_identity;
pub mod context;
pub mod data;
pub mod encoding;
pub mod envelope;
pub mod error;
pub mod footprint;
pub mod formatting;
pub mod graph;
pub mod host_environment;
pub mod ids;
pub mod ignored_paths;
pub mod inherited_variables;
pub mod inputs;
pub mod json_list;
pub mod json_scan;
pub mod large_value;
pub mod lease;
pub mod limits;
pub mod log_text;
pub mod logical_time;
pub mod map_items;
pub mod markers;
pub mod member;
pub mod metadata;
pub mod namespace;
pub mod output;
pub mod parameter;
pub mod parameter_kind;
pub mod partition;
pub mod plugin;
pub mod pool;
pub mod project_environment;
pub mod project_path;
pub mod python_objects;
pub mod race;
pub mod redraw;
pub mod reference;
pub mod role;
pub mod rule_level;
pub mod run_result;
pub mod schedule;
pub mod scope;
pub mod scratch_files;
pub mod script_metadata;
pub mod step_metrics;
pub mod step_path;
pub mod tagged;
pub mod template;
#[cfg(test)]
mod test_random;
pub mod time;
pub mod token_lifetimes;
pub mod trace_ids;
pub mod tracker_variables;
pub mod unstored_files;
pub mod usage;
pub mod value;
