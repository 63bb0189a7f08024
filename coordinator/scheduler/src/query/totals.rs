//! Totals over the whole state, for metrics.

use dagmar_types::collections::SortedSet;
use dagmar_types::ids::RunId;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::{Span, WallTime};

use super::NamespaceRunsView;
use crate::run_table::RunLocation;
use crate::state::SchedulerState;
use crate::state::census::WorkerCondition;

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

impl NamespaceRunsView<'_> {
    /// The number of runs that have not ended.
    pub fn live_run_count(self) -> u64 {
        let runs = &self.state.runs;
        let mut count = 0;
        for run_indexes in runs.lists.of(self.namespace).by_state.values() {
            // The runs of one list are in the same state, so the first speaks for all.
            if let Some(run_index) = run_indexes.values().next()
                && runs.get(*run_index).is_live()
            {
                count += run_indexes.len() as u64;
            }
        }
        count
    }
}

impl SchedulerState {
    /// The runs in `exempt` are not meant to be archived, and do not count.
    pub fn archive_backlog<'a>(
        &self,
        exempt: impl IntoIterator<Item = (&'a Namespace, &'a RunId)>,
    ) -> ArchiveBacklog {
        let mut exempt_indexes = SortedSet::new();
        for (namespace, run) in exempt {
            if let Some(&RunLocation::Live(run_index)) = self.runs.by_id[namespace].get(run)
                && self.runs.get(run_index).ended.is_some()
            {
                exempt_indexes.insert(run_index);
            }
        }

        let ended = &self.census.queues.ended_runs;
        let oldest = ended
            .iter()
            .find(|(_, run_index)| !exempt_indexes.contains(run_index));
        ArchiveBacklog {
            runs: ended.len().saturating_sub(exempt_indexes.len()) as u64,
            oldest_end: oldest.map(|(ended_at, _)| *ended_at),
        }
    }

    /// The number of runs that are live, or have ended and await their archive.
    pub fn unarchived_run_count(&self) -> u64 {
        self.runs.by_number.len() as u64
    }

    pub fn totals(&self) -> StateTotals {
        let queues = &self.census.queues;
        let workers = self.worker_counts(|_| true);
        let connected = workers.of(&[WorkerCondition::Connected, WorkerCondition::Unhealthy]);
        StateTotals {
            runs: self.unarchived_run_count() - queues.ended_runs.len() as u64,
            ready: queues.classes.values().map(|queue| queue.ready).sum(),
            leased: workers.all().leases,
            cpu_millis: connected.cpu_millis,
            cpu_millis_used: connected.used_cpu_millis,
            is_in_maintenance: self.is_in_maintenance,
        }
    }
}
