//! The autoscaler: starts workers as jobs of Slurm, Nomad, Kubernetes or a plugin, as many as the
//! queued steps need.
//!
//! It only scales up. A worker exits on its own when it is idle or has reached its lifetime.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod autoscaler;
mod job;
mod job_scheduler;
mod policy;

pub use autoscaler::Autoscaler;
pub use job::WorkerTemplate;
pub use job_scheduler::{InvalidScheduler, JobScheduler, SchedulerCommand};
pub use policy::ScalingGroup;
