//! What coordinators and workers show to monitoring systems: health checks, metrics and their
//! endpoints.
//!
//! Counters and histograms are recorded where things happen, with the `metrics` crate. [`Gauges`]
//! are computed for each scrape, so that a series ends with the thing that it describes.

mod endpoints;
mod gauges;
mod health;

pub use endpoints::{Recorder, routes, serve};
pub use gauges::{Gauges, seconds, timestamp};
pub use health::{Check, CheckResult, DaemonKind, Health, HealthReport};
