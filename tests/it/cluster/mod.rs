//! Coordinators: replication, backups and the API.

pub mod backups;
mod connections;
pub mod daemon_config;
pub mod errors;
pub mod high_availability;
pub mod history;
mod load_test;
pub mod monitoring;
mod pins;
pub mod quarantine;
pub mod restore;
pub mod stalled_clients;
pub mod step_logs;
pub mod submissions;
pub mod systemd;
mod takeover;
pub mod transfers;
