//! The processes and steps inside which this process runs.
//!
//! A step can call `dagmar run` itself. The nested run must not wait for the paths that this step
//! holds, so each claim to paths records its lineage.

use std::fs;

use serde::{Deserialize, Serialize};

use crate::local::parent_processes::{self, TRIAL_VARIABLE};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Lineage {
    /// The PID namespace and ID of this process, such as `pid:[4026531836]42`. The ID alone is
    /// ambiguous, since containers can share a directory.
    pub(crate) process: String,
    /// The same for each process above it. A step cannot hide these by clearing its environment.
    pub(crate) ancestors: Vec<String>,
    /// The steps that have started this process, directly or through other runs, as `RUN/STEP`.
    pub(crate) steps: Vec<String>,
}

impl Lineage {
    pub fn current() -> Lineage {
        let namespace = fs::read_link("/proc/self/ns/pid").unwrap_or_default();
        let name = |pid: &u32| format!("{}{pid}", namespace.display());
        let own_pid = std::process::id();
        let ancestors: Vec<u32> = parent_processes::pids().collect();
        let trial_of = |pid: &u32| parent_processes::initial_variable(*pid, TRIAL_VARIABLE);
        let trials = std::env::var(TRIAL_VARIABLE)
            .into_iter()
            .chain(ancestors.iter().filter_map(trial_of));
        // A trial is named `RUN/STEP:ATTEMPT`.
        let mut steps: Vec<String> = trials
            .filter_map(|trial| Some(trial.rsplit_once(':')?.0.to_owned()))
            .collect();
        steps.dedup();
        Lineage {
            process: name(&own_pid),
            ancestors: ancestors.iter().map(name).collect(),
            steps,
        }
    }
}
