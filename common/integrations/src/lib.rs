//! Clients of the services that a pipeline or a configuration names.
//!
//! # Threads
//!
//! * `sql/postgres.rs`: a task on the caller's thread, which drives the connection

mod http;
pub mod mlflow;
pub mod plugin;
pub mod secrets;
pub mod sql;
mod web_url;
pub mod webhook;

pub use web_url::{InvalidUrl, WebUrl};
