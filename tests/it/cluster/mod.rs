//! Coordinators: replication, backups and the API.

pub mod backups;
pub mod basics;
pub mod daemon_config;
pub mod errors;
pub mod high_availability;
pub mod history;
pub mod monitoring;
pub mod quarantine;
pub mod restore;
pub mod stalled_clients;
pub mod submissions;
pub mod systemd;
pub mod upgrade;
