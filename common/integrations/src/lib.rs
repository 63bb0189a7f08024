//! Everything that connects Dagmar to other services: plugins, secret providers and run sinks.

pub mod container_engine;
pub mod destinations;
mod http;
pub mod mlflow;
pub mod plugin;
pub mod secrets;
pub mod sinks;
mod sql;
pub mod web_url;
mod webhook;

use web_url::{InvalidUrl, WebUrl};
