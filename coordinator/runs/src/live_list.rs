//! Queries over the runs that have not been archived, for listings and overviews.
//!
//! A cluster can have tens of thousands of such runs, so it answers each query from an index. A
//! directory has a process for each running one, and so only a few, which it loads all at once.

use std::cmp::Reverse;
use std::sync::Arc;

use dagmar_history::store::index::SortKey;
use dagmar_run_log::run_filter::ListRunsQuery;
use dagmar_run_log::{RunState, RunSummary};
use dagmar_types::collections::SortedSet;
use dagmar_types::error::Error;
use dagmar_types::ids::RunId;
use dagmar_types::time::WallTime;

/// The live runs. Each answer includes all changes from before this value was made, and may include
/// later ones.
pub trait LiveList {
    /// The newest `limit` runs that are older than `before` and match the query, newest first. The
    /// query's parameters, limit and page token are ignored.
    fn newest(
        &self,
        query: &ListRunsQuery,
        before: Option<&SortKey>,
        limit: usize,
    ) -> Result<Vec<RunSummary>, Error>;

    /// Looks up runs by id, skipping any that is not live.
    fn find(&self, runs: Vec<RunId>) -> Result<Vec<RunSummary>, Error>;

    fn count_in(&self, state: RunState) -> Result<usize, Error>;

    /// The names of the pipelines that have live runs.
    fn pipelines(&self) -> Result<SortedSet<Arc<str>>, Error>;

    /// Returns the `limit` late runs with the latest deadlines. The result may contain other runs
    /// too, so the caller must check each deadline.
    fn possibly_late(&self, now: WallTime, limit: usize) -> Result<PossiblyLate, Error>;

    /// The newest `limit` runs with a ready step that no worker could take.
    fn without_worker(&self, limit: usize) -> Result<StuckRuns, Error>;
}

#[derive(Default)]
pub struct StuckRuns {
    pub(crate) runs: Vec<StuckRun>,
    /// The number of such runs that are not in `runs`.
    pub(crate) omitted_count: u64,
}

pub struct StuckRun {
    pub(crate) summary: RunSummary,
    /// Tells users what kind of worker the step needs.
    pub(crate) message: String,
}

pub struct PossiblyLate {
    pub(crate) runs: Vec<RunSummary>,
    /// The number of late runs that are not in `runs`.
    pub(crate) omitted_count: u64,
}

/// All live runs, in any order.
impl LiveList for Vec<RunSummary> {
    fn newest(
        &self,
        query: &ListRunsQuery,
        before: Option<&SortKey>,
        limit: usize,
    ) -> Result<Vec<RunSummary>, Error> {
        let mut runs: Vec<&RunSummary> = self
            .iter()
            .filter(|run| query.matches(run))
            .filter(|run| before.is_none_or(|before| SortKey::of(run) < *before))
            .collect();
        runs.sort_by_cached_key(|run| Reverse(SortKey::of(run)));
        Ok(runs.into_iter().take(limit).cloned().collect())
    }

    fn find(&self, runs: Vec<RunId>) -> Result<Vec<RunSummary>, Error> {
        let wanted = SortedSet::from_iter(runs);
        let found = self.iter().filter(|run| wanted.contains(&run.run_id));
        Ok(found.cloned().collect())
    }

    fn count_in(&self, state: RunState) -> Result<usize, Error> {
        Ok(self.iter().filter(|run| run.state() == state).count())
    }

    fn pipelines(&self) -> Result<SortedSet<Arc<str>>, Error> {
        Ok(self.iter().map(|run| Arc::from(&*run.pipeline)).collect())
    }

    fn possibly_late(&self, _now: WallTime, _limit: usize) -> Result<PossiblyLate, Error> {
        // A summary has no deadline, so any run may be late.
        Ok(PossiblyLate {
            runs: self.newest(&ListRunsQuery::default(), None, self.len())?,
            omitted_count: 0,
        })
    }

    fn without_worker(&self, _limit: usize) -> Result<StuckRuns, Error> {
        // A directory refuses such a run at the start.
        Ok(StuckRuns::default())
    }
}
