//! The conformance suite of `RunService`: every test runs against a directory and a cluster.

mod added_work;
mod data_parameters;
mod descriptions;
mod environments;
mod inspection;
mod invalidation;
mod lifecycle;
mod listing;
mod metrics;
mod retention;
mod run_views;
mod step_details;
mod step_paths;
