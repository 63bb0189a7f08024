//! The interface of tasks: their environment, parameters and outputs.

pub mod environment;
pub mod exported_variables;
pub mod homes;
pub mod location;
pub(crate) mod make_flags;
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
pub(crate) mod start_failure;
pub mod thread_counts;
pub mod value_reader;
pub mod variables;
pub mod warm_start;
