//! Lists and searches the runs of a namespace that are still in the replicated state. `dagmar-runs`
//! combines them with the archived runs, through [`LiveList`].
//!
//! These reads run on the thread that also drives Raft. Each therefore summarises a bounded number
//! of runs, and a longer list is read in several parts.
//!
//! Only the leader knows which attempts are running. [`LeaderView::complete`] adds that to a run.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use dagmar_raft_io::handle::ROWS_PER_READ;
use dagmar_run_log::run_filter::ListRunsQuery;
use dagmar_run_log::{RunState, RunStatus, RunSummary};
use dagmar_scheduler::query::{LeaderView, RunView, SortKey};
use dagmar_state_machine::State;
use dagmar_state_machine::query::NamespaceView;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::Error;
use dagmar_types::ids::{RunId, RunNo};
use dagmar_types::scope::Scope;
use dagmar_types::time::WallTime;

use crate::engine::live_runs::{LiveRuns, wait_messages};
use crate::live_list::{LiveList, PossiblyLate, StuckRun, StuckRuns};

/// The runs that [`LiveRuns::list`] has read so far.
#[derive(Default)]
struct ListedRuns {
    /// By id, because a run that is retried between two parts is read twice.
    runs: SortedMap<RunId, RunSummary>,
    /// The number of the newest run so far. Numbers start at 1.
    last: RunNo,
}

impl LiveRuns {
    /// All runs, without the counts that only the leader knows. Older runs are read first, so the
    /// list has every run that is in the state when the last part is read.
    pub fn list(&self) -> Result<Vec<RunSummary>, Error> {
        let namespace = self.namespace.clone();
        let listed = self
            .handle
            .read_in_parts(ListedRuns::default(), move |state, listed| {
                let mut remaining = state.within(&namespace).runs_after(listed.last);
                for run in remaining.by_ref().take(ROWS_PER_READ) {
                    listed.runs.insert(run.run_id().clone(), run.summary());
                    listed.last = run.number();
                }
                match remaining.next() {
                    Some(_) => ControlFlow::Continue(()),
                    None => ControlFlow::Break(()),
                }
            })?;
        Ok(listed.runs.into_values().collect())
    }

    /// See [`RunBackend::live_candidates`](crate::RunBackend::live_candidates).
    pub fn candidates(&self, reference: &str, limit: usize) -> Result<Vec<RunSummary>, Error> {
        let mut query = ListRunsQuery::default();
        match reference {
            "@latest" => self.newest(&query, None, 1),
            "@failed" => {
                query.statuses.push(RunStatus::Failed);
                self.newest(&query, None, 1)
            }
            prefix => {
                let prefix = RunId::new(prefix);
                let matching: Vec<RunId> = self.read_namespace(move |runs, _| {
                    let matching = runs.runs_with_prefix(&prefix).take(limit);
                    matching.map(|run| run.run_id().clone()).collect()
                })?;
                if matching.is_empty() {
                    // The error will suggest a run with a similar name.
                    return self.newest(&query, None, limit);
                }
                self.find(matching)
            }
        }
    }

    /// Returns the initial parameters of the given runs. Runs that are not live are skipped.
    pub fn initial_scopes(&self, runs: &[RunId]) -> Result<HashMap<RunId, Arc<Scope>>, Error> {
        let scopes = self.read_each(runs, |run| {
            (run.run_id().clone(), run.initial_scope().clone())
        })?;
        Ok(scopes.into_iter().collect())
    }

    /// Applies `read` to each of the given runs. Runs that are not live are skipped.
    fn read_each<T: Send + 'static>(
        &self,
        runs: &[RunId],
        read: fn(RunView<'_>) -> T,
    ) -> Result<Vec<T>, Error> {
        let mut results = Vec::new();
        for part in runs.chunks(ROWS_PER_READ) {
            let part = part.to_vec();
            let found: Vec<T> = self.read_namespace(move |runs, leader| {
                let found = part.iter().filter_map(|run| runs.find_run(run));
                found.map(|run| read(leader.complete(run))).collect()
            })?;
            results.extend(found);
        }
        Ok(results)
    }

    fn read_namespace<T: Send + 'static>(
        &self,
        read: impl FnOnce(NamespaceView<'_>, LeaderView<'_>) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let namespace = self.namespace.clone();
        Ok(self
            .handle
            .read_with_leader(move |state, leader| read(state.within(&namespace), leader))?)
    }
}

impl LiveList for LiveRuns {
    fn newest(
        &self,
        query: &ListRunsQuery,
        before: Option<&SortKey>,
        limit: usize,
    ) -> Result<Vec<RunSummary>, Error> {
        let shared_query = Arc::new(query.clone());
        let mut found = Vec::new();
        let mut before = before.cloned();
        // Without a filter by text or time, every run of the first part matches.
        let mut part_size = limit.min(ROWS_PER_READ);
        while found.len() < limit {
            let shared_query = shared_query.clone();
            let part: Vec<RunSummary> = self.read_namespace(move |runs, leader| {
                runs.newest_runs(&shared_query, before.as_ref())
                    .take(part_size)
                    .map(|run| leader.complete(run).summary())
                    .collect()
            })?;

            let is_last_part = part.len() < part_size;
            before = part.last().map(SortKey::of);
            found.extend(part.into_iter().filter(|run| query.matches(run)));
            if is_last_part {
                break;
            }
            part_size = ROWS_PER_READ;
        }
        found.truncate(limit);
        Ok(found)
    }

    fn find(&self, runs: Vec<RunId>) -> Result<Vec<RunSummary>, Error> {
        self.read_each(&runs, |run| run.summary())
    }

    fn count_in(&self, state: RunState) -> Result<usize, Error> {
        self.read_namespace(move |runs, _| runs.run_count_in(state))
    }

    fn pipelines(&self) -> Result<SortedSet<Arc<str>>, Error> {
        self.read_namespace(|runs, _| runs.pipelines_with_runs().cloned().collect())
    }

    fn possibly_late(&self, now: WallTime, limit: usize) -> Result<PossiblyLate, Error> {
        self.read_namespace(move |runs, leader| {
            let mut late = runs.late_runs(now);
            let listed = late.by_ref().take(limit);
            PossiblyLate {
                runs: listed.map(|run| leader.complete(run).summary()).collect(),
                omitted_count: late.count() as u64,
            }
        })
    }

    fn without_worker(&self, limit: usize) -> Result<StuckRuns, Error> {
        let namespace = self.namespace.clone();
        let read = move |state: &State, leader: LeaderView<'_>| {
            let found = state.runs_without_worker(&namespace, limit);
            let mut runs = Vec::new();
            for stuck in &found.newest {
                if let Some(run) = state.within(&namespace).find_run(&stuck.run) {
                    runs.push(StuckRun {
                        summary: leader.complete(run).summary(),
                        message: wait_messages::missing_worker_message(stuck),
                    });
                }
            }
            StuckRuns {
                omitted_count: found.count - runs.len() as u64,
                runs,
            }
        };
        Ok(self.handle.read_with_leader(read)?)
    }
}

#[cfg(test)]
mod tests;
