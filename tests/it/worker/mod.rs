//! Workers: placement, health and execution environments.

pub mod evictions;
pub mod gpus;
pub mod health;
mod listing;
pub mod long_values;
pub mod lost_after;
mod measured_gpus;
pub mod placement;
pub mod scaling;
mod step_requests;
pub mod store_outages;
pub mod usage;
