//! Totals over the whole state, for metrics.

use dagmar_common::record::RunStatus;

use crate::state::State;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateTotals {
    /// Runs that have not ended.
    pub runs: u64,
    /// Trials that wait for a worker.
    pub ready: u64,
    /// Trials that are leased to a worker.
    pub leased: u64,
    pub workers: u64,
    /// Workers that are connected.
    pub workers_ready: u64,
    /// The capacity of the connected workers, and the part of it that trials occupy.
    pub cpu_millis: u64,
    pub cpu_millis_used: u64,
}

impl State {
    pub fn totals(&self) -> StateTotals {
        let mut totals = StateTotals::default();
        for (_, run) in self.runs.live().filter(|(_, run)| run.status == RunStatus::Running) {
            totals.runs += 1;
            totals.ready += run.queues.iter().map(|queue| u64::from(queue.len)).sum::<u64>();
            totals.leased += u64::from(run.leases);
        }
        for worker in self.workers().filter(|worker| !worker.is_removed) {
            totals.workers += 1;
            if worker.ready_session.is_some() {
                totals.workers_ready += 1;
                totals.cpu_millis += u64::from(worker.cpu_millis);
                totals.cpu_millis_used += worker.used_cpu_millis;
            }
        }
        totals
    }
}
