//! Crashes, corruption and host faults during local runs.

pub mod corruption;
pub mod crashing_steps;
pub mod host_faults;
pub mod interrupted_runs;
pub mod kills;
pub mod owner_crashes;
pub mod reboots;
