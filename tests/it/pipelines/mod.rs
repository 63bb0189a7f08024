//! The pipeline language, from YAML to a finished run.

pub mod arguments;
pub mod checkpoints;
pub mod configuration;
pub mod deep_conditions;
pub mod environment;
pub mod evaluation_limits;
pub mod generated_sections;
pub mod maps;
pub mod mutexes;
pub mod nodes;
mod partitions;
pub mod pass_env;
pub mod path_locks;
pub mod places;
pub mod pools;
mod priorities;
pub mod python_values;
pub mod resident_release;
pub mod stream_overlap;
mod unreachable_steps;
pub mod upstream_failures;
pub mod values;
mod waiting_functions;
pub mod waits;
