//! The interface of tasks: their environment, parameters and outputs.

pub mod bad_output;
mod dotenv;
pub mod environment;
pub mod exports;
pub mod outputs;
pub mod outside;
pub mod packages;
pub mod parameters;
pub mod python;
mod quoted;
pub mod secrets;
pub mod variables;
pub mod vault;
pub mod warm;
