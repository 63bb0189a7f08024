//! The test harness.

pub mod browser;
pub mod cluster;
pub mod dev_cluster;
pub mod hosts;
pub mod project;
pub mod repository;
pub mod servers;
pub mod strace;
