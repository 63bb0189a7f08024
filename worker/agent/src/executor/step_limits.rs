//! The limits on the memory, processes and disk space of the steps on a cluster's worker.
//!
//! The daemon sets up one [`StepLimits`] for each namespace. The supervisor process enforces memory
//! and process limits with cgroups if the host allows that, and otherwise with a watchdog that
//! polls /proc. This file also has the messages for a step that exceeds them.

use std::io;
use std::os::unix::ffi::OsStrExt;

use dagmar_environment::host::cgroups::Cgroups;
use dagmar_environment::host::supervisor::SupervisorClient;
use dagmar_supervisor::packed::PackedStrings;
use dagmar_supervisor::protocol::{Limits, Request, RequestBatch};
use dagmar_types::formatting::format_bytes;
use dagmar_types::graph::{MEMORY, Task, amount_of};
use dagmar_types::usage::Enforcement;
use tracing::{info, warn};

#[derive(Clone, Debug, Default)]
pub struct StepLimits {
    /// None: only the supervisor's watchdog enforces the limits.
    pub(crate) cgroups: Option<Cgroups>,
    max_processes: Option<u32>,
    /// `--min-free-space`; None: its default.
    pub(crate) min_free_bytes: Option<u64>,
}

impl StepLimits {
    /// Uses the best mechanism that this host offers. `max_processes` is 0 for no limit.
    pub fn set_up(may_use_cgroups: bool, max_processes: u32, min_free_bytes: Option<u64>) -> Self {
        let cgroups = may_use_cgroups
            .then(Cgroups::set_up)
            .transpose()
            .unwrap_or_else(|error| {
                info!("cannot use cgroups, so a watchdog enforces the limits of steps: {error}");
                None
            });
        let max_processes = (max_processes > 0).then_some(max_processes);
        StepLimits {
            cgroups,
            max_processes,
            min_free_bytes,
        }
    }

    /// Keeps the steps from taking the CPU time that those of other namespaces have requested.
    pub fn group_cpu_time(&mut self) {
        let cgroups = self
            .cgroups
            .as_mut()
            .ok_or_else(|| io::Error::other("cgroups are not in use"));
        if let Err(error) = cgroups.and_then(Cgroups::group_cpu_time) {
            warn!(
                "steps can take CPU time from other namespaces without the `cpu` controller: {error}"
            );
        }
    }

    /// Keeps the steps from using up the process IDs that other namespaces need.
    pub fn cap_processes(&self) {
        if let Some(Err(error)) = self.cgroups.as_ref().map(Cgroups::cap_processes) {
            warn!("cannot limit the processes of a namespace: {error}");
        }
    }

    pub fn enforcement(&self) -> Enforcement {
        self.cgroups
            .as_ref()
            .map_or(Enforcement::Watchdog, Cgroups::enforcement)
    }

    pub(crate) fn for_task(&self, task: &Task) -> Limits {
        // A plugin passes the request on to wherever the step runs.
        let is_here = task.environment.executor.is_none();
        let memory = amount_of(&task.placement.amounts, MEMORY);
        Limits {
            memory: (is_here && memory > 0).then_some(memory),
            processes: self.max_processes,
            is_best_effort: memory == 0,
        }
    }

    /// Lets a supervisor use the cgroups. Call it before the first spawn.
    pub(super) fn share_with(&self, supervisor: &SupervisorClient) {
        let Some(cgroups) = &self.cgroups else { return };
        let parents = cgroups.parents();
        let mut directories = PackedStrings::new();
        for directory in [&parents.pids, &parents.memory] {
            directories.push(directory.as_os_str().as_bytes());
        }

        let mut batch = RequestBatch::default();
        batch.push(&Request::UseCgroups {
            version: parents.version,
            parents: directories.view(),
        });
        let admitted = cgroups.admit_supervisor(supervisor.pid());
        if let Err(error) = admitted.and_then(|()| supervisor.send_initial(&batch)) {
            warn!("the supervisor cannot use cgroups, so its watchdog enforces limits: {error}");
        }
    }
}

pub(super) const WORKER_OUT_OF_MEMORY: &str = "dagmar: the worker ran out of memory, and the kernel \
    killed this step although it was within its own limit";

pub(super) fn memory_message(task: &Task) -> String {
    let limit = format_bytes(amount_of(&task.placement.amounts, MEMORY));
    format!("dagmar: the step exceeded its memory limit of {limit}; raise `resources.memory`")
}

pub(super) fn processes_message(max_processes: Option<u32>) -> String {
    let limit = max_processes.map_or_else(String::new, |limit| format!(" of {limit}"));
    format!(
        "dagmar: the step exceeded the limit{limit} on processes and threads; start fewer, or \
         raise the worker's --max-processes"
    )
}
