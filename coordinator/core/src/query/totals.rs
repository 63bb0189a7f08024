//! Totals over the whole state, for metrics.

use dagmar_common::ids::RunId;
use dagmar_common::namespace::Namespace;
use dagmar_common::record::RunStatus;
use dagmar_common::time::{Span, WallTime};

use crate::state::State;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateTotals {
    /// Runs that have not ended.
    pub runs: u64,
    /// Trials that wait for a worker.
    pub ready: u64,
    /// Trials that are leased to a worker.
    pub leased: u64,
    /// The capacity of the connected workers, and the part of it that trials occupy.
    pub cpu_millis: u64,
    pub cpu_millis_used: u64,
    pub is_in_maintenance: bool,
}

/// The runs that have ended and are still in the state, because their archives are not durable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ArchiveBacklog {
    pub runs: u64,
    pub oldest_end: Option<WallTime>,
}

impl ArchiveBacklog {
    pub fn age(self, now: WallTime) -> Span {
        self.oldest_end.map_or(Span(0), |end| now.since(end))
    }
}

impl State {
    /// `is_exempt` selects runs that are not meant to be archived.
    pub fn archive_backlog(
        &self,
        is_exempt: impl Fn(&Namespace, &RunId) -> bool,
    ) -> ArchiveBacklog {
        let mut backlog = ArchiveBacklog::default();
        for (_, run) in self.runs.unarchived() {
            if run.status == RunStatus::Running || is_exempt(&run.namespace, &run.id) {
                continue;
            }
            backlog.runs += 1;
            backlog.oldest_end = backlog.oldest_end.into_iter().chain(run.ended).min();
        }
        backlog
    }

    pub fn totals(&self) -> StateTotals {
        let mut totals = StateTotals {
            is_in_maintenance: self.is_in_maintenance,
            ..StateTotals::default()
        };
        for (_, run) in self.runs.unarchived() {
            if run.status != RunStatus::Running {
                continue;
            }
            totals.runs += 1;
            totals.ready += run
                .queues
                .iter()
                .map(|queue| u64::from(queue.len))
                .sum::<u64>();
            totals.leased += u64::from(run.leases);
        }

        for worker in self.workers() {
            if worker.ready_session.is_none() {
                continue;
            }
            totals.cpu_millis += u64::from(worker.cpu_millis);
            totals.cpu_millis_used += worker.used_cpu_millis;
        }
        totals
    }
}
