//! HTTP clients of the services that a pipeline or a configuration names.

mod address;
mod http;
pub mod mlflow;
pub mod secrets_manager;
pub mod webhook;

pub use address::{InvalidUrl, WebUrl};
