//! The answers to what a worker says or asks on its stream.

use dagmar_types::graph::LIFETIME;
use dagmar_types::ids::WorkerId;
use dagmar_types::lease::{Hello, ProgressQuery, ResidentFunction, StepProgress};
use dagmar_types::limits::CALL_DELIVERIES_BYTES_MAX;

use crate::state::SchedulerState;

impl SchedulerState {
    /// Whether the state already describes the worker as this hello does.
    pub fn matches_hello(&self, hello: &Hello) -> bool {
        let worker = self
            .worker_no(hello.worker)
            .and_then(|number| self.worker(number));

        worker.is_some_and(|worker| {
            **worker.name == hello.name
                && worker.cpu_millis == hello.cpu_millis
                && worker.labels == hello.labels
                && worker.binary_version == hello.binary_version
                && worker.enforcement == hello.enforcement
                && *worker.namespaces == hello.namespaces
                && worker.protocol_version == hello.protocol_version
                && self.workers.get(worker.number).certificate == hello.certificate
                && worker.lost_after == self.ruleset.lost_after_for(hello.lost_after)
                && worker.unhealthy_reason == hello.unhealthy_reason.as_deref()
                && are_same_resources(worker.resources, &hello.resources)
        })
    }

    /// How the work that an attempt has added is going. None if the lease is not this worker's.
    pub fn progress_for(&self, worker: WorkerId, query: ProgressQuery) -> Option<StepProgress> {
        let worker = self.workers.present_number(worker)?;
        self.step_progress(
            worker,
            query.fence,
            query.next_delivery,
            CALL_DELIVERIES_BYTES_MAX,
        )
    }

    /// Whether this worker may still be granted a trial of the function.
    pub fn needs_residents(&self, worker: WorkerId, function: &ResidentFunction) -> bool {
        let Some(worker) = self.workers.present_number(worker) else {
            return false;
        };
        let Some(run_index) = self.runs.index_of(function.run) else {
            return false;
        };
        let row = self.workers.get(worker);
        // The answer would otherwise tell a worker about the runs of other namespaces.
        let is_served = row.namespaces.contains(&self.runs.get(run_index).namespace);
        is_served && !row.is_draining && self.may_call(function)
    }
}

/// Ignores the value of the lifetime: the state stores a worker's termination time instead.
fn are_same_resources(stored: &[(String, u64)], offered: &[(String, u64)]) -> bool {
    let mut pairs = stored.iter().zip(offered);
    stored.len() == offered.len()
        && pairs.all(|((name, amount), (offered_name, offered_amount))| {
            name == offered_name && (amount == offered_amount || name == LIFETIME)
        })
}
