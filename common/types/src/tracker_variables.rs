//! The environment variables through which a step finds the MLflow run that it logs to.
//!
//! The engine records them in the context of the run, and sends them to workers with each lease.
//! They are not part of the graph, so adding a tracker does not change the definition of a step.

use std::fmt;

use crate::ids::{Digest, Fence};

pub const ADDRESS: &str = "MLFLOW_TRACKING_URI";
pub const RUN: &str = "MLFLOW_RUN_ID";
/// Repeats [`RUN`], which MLflow's client removes when it has read it.
pub const OWN_RUN: &str = "MLFLOW_DAGMAR_RUN";
pub const AUTOLOG: &str = "MLFLOW_DAGMAR_AUTOLOG";
/// How to create the MLflow run, as JSON, if the server was down at the start.
pub const PENDING_RUN: &str = "MLFLOW_DAGMAR_PENDING_RUN";
/// The [`AttemptId`], which the worker adds.
pub const ATTEMPT: &str = "MLFLOW_DAGMAR_ATTEMPT";
/// The directory of our plugin for MLflow's client, which the worker adds.
pub const PLUGIN_DIR: &str = "MLFLOW_DAGMAR_PLUGIN";

pub const ALL: [&str; 7] = [
    ADDRESS,
    RUN,
    OWN_RUN,
    AUTOLOG,
    PENDING_RUN,
    ATTEMPT,
    PLUGIN_DIR,
];

/// Identifies the attempt that logged something to MLflow. The attempts of a step sort in the order
/// in which they started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AttemptId {
    /// See [`step_hash`].
    pub step: u64,
    pub number: u32,
    pub fence: Fence,
}

/// The first 64 bits of the SHA-256 of a step's path, such as `each.3.fit`.
pub fn step_hash(path: &str) -> u64 {
    let digest = Digest::of(path.as_bytes());
    u64::from_be_bytes(std::array::from_fn(|index| digest.0[index]))
}

impl AttemptId {
    pub fn parse(text: &str) -> Option<AttemptId> {
        let mut parts = text.split('.');
        Some(AttemptId {
            step: u64::from_str_radix(parts.next()?, 16).ok()?,
            number: parts.next()?.parse().ok()?,
            fence: Fence(parts.next()?.parse().ok()?),
        })
    }
}

impl fmt::Display for AttemptId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}.{}.{}", self.step, self.number, self.fence)
    }
}
