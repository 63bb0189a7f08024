//! Notifiers, trackers and databases.

pub mod alerts;
pub mod deliveries;
pub mod destinations;
pub mod file_copies;
pub mod mlflow;
pub mod notifications;
pub mod object_triggers;
pub mod owed_deliveries;
pub mod plugins;
pub mod sql;
