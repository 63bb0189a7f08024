//! Read access to the runs of one namespace. Its lookups cannot return the runs of another one.

use dagmar_types::ids::{HistoryPosition, LogIndex, RunId, RunNo};
use dagmar_types::namespace::Namespace;

use super::RunView;
use crate::run_table::RunLocation;
use crate::run_table::archived::ArchivedRunSummary;
use crate::state::SchedulerState;

/// The only way to look up a run by its id. A namespace that does not exist looks empty.
#[derive(Clone, Copy)]
pub struct NamespaceRunsView<'a> {
    pub(super) state: &'a SchedulerState,
    pub(super) namespace: &'a Namespace,
}

impl SchedulerState {
    pub fn runs_in<'a>(&'a self, namespace: &'a Namespace) -> NamespaceRunsView<'a> {
        NamespaceRunsView {
            state: self,
            namespace,
        }
    }
}

impl<'a> NamespaceRunsView<'a> {
    pub fn name(self) -> &'a Namespace {
        self.namespace
    }

    pub fn is_in_maintenance(self) -> bool {
        self.state.is_in_maintenance
    }

    pub fn run(self, run: RunNo) -> Option<RunView<'a>> {
        self.state
            .run(run)
            .filter(|run| run.namespace() == self.namespace)
    }

    /// The number of runs that wait for the quota of live runs.
    pub fn queued_for_quota(self) -> usize {
        self.state.runs.queued_for_quota(self.namespace)
    }

    /// Whether one more run would have to wait for that quota.
    pub fn is_run_quota_exhausted(self) -> bool {
        let NamespaceRunsView { state, namespace } = self;
        let counted = state
            .runs
            .quotas
            .get(namespace)
            .map_or(0, |runs| runs.counted.len());
        let limit = state.namespaces.quota(namespace).live_runs;
        limit.is_some_and(|limit| counted as u64 >= limit)
    }

    /// Finds a run in the state by its id.
    pub fn find_run(self, run: &RunId) -> Option<RunView<'a>> {
        let NamespaceRunsView { state, namespace } = self;
        match state.runs.by_id[namespace].get(run)? {
            RunLocation::Live(run_index) => Some(state.view_of(state.runs.get(*run_index))),
            RunLocation::Archived(_) => None,
        }
    }

    /// Finds the summary of a run that was archived recently.
    pub fn find_summary(self, run: &RunId) -> Option<&'a ArchivedRunSummary> {
        let NamespaceRunsView { state, namespace } = self;
        match state.runs.by_id[namespace].get(run)? {
            RunLocation::Live(_) => None,
            RunLocation::Archived(row) => Some(state.runs.archived[namespace].summary(*row)),
        }
    }

    /// How far the namespace's history has advanced. A search index that has caught up with this
    /// position contains every run that has been archived and removed from the state.
    pub fn history_position(self) -> HistoryPosition {
        self.state.runs.archived[self.namespace].position
    }

    /// Some run with a lease that was granted before this entry of the log. Expired leases count,
    /// because their workers may still report an outcome.
    pub fn run_leased_before(self, index: LogIndex) -> Option<&'a RunId> {
        // Leases are ordered by fence, which is also the order in which they were granted.
        let leases = &self.state.leases;
        let (_, oldest) = leases.iter().next()?;
        if oldest.granted_at >= index.0 {
            return None;
        }
        self.runs().find_map(|run| {
            let (_, oldest) = leases
                .of_run(self.state.runs.index_of(run.number())?)
                .next()?;
            (oldest.granted_at < index.0).then(|| run.run_id())
        })
    }
}
