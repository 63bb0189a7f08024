//! What a task is given, and what it leaves: variables, parameters, secrets and outputs.
//!
//! Start with [`environment`], which is built before a process starts, and [`outputs`], which are
//! read after it has exited. [`python`] embeds the Python package.

pub mod environment;
pub mod exported_variables;
pub mod homes;
pub mod host_environment;
pub mod location;
pub mod make_flags;
pub mod output_error;
pub mod outputs;
pub mod parameters;
pub mod pass_env;
pub mod python;
pub mod ranks;
pub mod resident_functions;
pub mod secret_cache;
pub mod secret_grants;
pub mod secrets;
mod shell_words;
pub mod start_failure;
pub mod thread_counts;
pub mod value_reader;
pub mod variables;
pub mod warm_start;
