//! The test harness.

pub mod browser;
pub mod hosts;
pub mod project;
pub mod servers;
pub mod strace;
