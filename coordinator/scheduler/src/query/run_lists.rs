//! Lists and counts of the runs of one namespace.
//!
//! All lists are lazy and come from sorted indexes, so a caller pays only for the runs that it takes.

use std::ops::Bound;
use std::sync::Arc;

use dagmar_run_log::RunState;
use dagmar_run_log::run_filter::ListRunsQuery;
use dagmar_types::context::names_pipeline;
use dagmar_types::ids::{RunId, RunNo};
use dagmar_types::time::WallTime;

use super::{NamespaceRunsView, RunView};
use crate::run_table::RunLocation;
use crate::run_table::lists::{NamespaceRuns, RunsByState, SortKey};

impl<'a> NamespaceRunsView<'a> {
    /// The runs in the state, oldest first.
    pub fn runs(self) -> impl DoubleEndedIterator<Item = RunView<'a>> {
        let run_indexes = self.run_lists().by_number.values();
        run_indexes.map(move |run_index| self.run_in(*run_index))
    }

    /// The runs that entered the state after the run with this number, oldest first.
    pub fn runs_after(self, run: RunNo) -> impl Iterator<Item = RunView<'a>> {
        let later = (Bound::Excluded(run), Bound::Unbounded);
        let runs = self.run_lists().by_number.range(later);
        runs.map(move |(_, run_index)| self.run_in(*run_index))
    }

    /// The number of runs in the state, including the ended ones that are not archived yet.
    pub fn run_count(self) -> usize {
        self.run_lists().by_number.len()
    }

    pub fn run_count_in(self, state: RunState) -> usize {
        match self.run_lists().by_state.get(&state) {
            Some(runs) => runs.len(),
            None => 0,
        }
    }

    /// The runs that are older than `before`, newest first. Of the query, this applies only the
    /// statuses, the states and the pipeline. The caller must test the other filters.
    pub fn newest_runs(
        self,
        query: &ListRunsQuery,
        before: Option<&SortKey>,
    ) -> impl Iterator<Item = RunView<'a>> + use<'a> {
        let end = before.map_or(Bound::Unbounded, Bound::Excluded);
        let mut lists = Vec::new();
        for (state, runs) in self.lists_of_pipeline(query).into_iter().flatten() {
            let is_wanted = query.states.is_empty() || query.states.contains(state);
            if is_wanted && query.admits(state.status()) {
                let older = runs.range::<SortKey, _>((Bound::Unbounded, end));
                lists.push(older.rev().peekable());
            }
        }

        // Each list is sorted, so the next run is the newest among their first ones.
        std::iter::from_fn(move || {
            let (_, newest) = lists
                .iter_mut()
                .filter_map(|list| Some((list.peek()?.0, list)))
                .max_by_key(|(key, _)| *key)?;
            let (_, run_index) = newest.next()?;
            Some(self.run_in(*run_index))
        })
    }

    /// The runs whose id starts with `prefix`, in the order of their ids.
    pub fn runs_with_prefix(self, prefix: &'a RunId) -> impl Iterator<Item = RunView<'a>> {
        self.state.runs.by_id[self.namespace]
            .range::<RunId, _>(prefix..)
            .take_while(|(id, _)| id.as_str().starts_with(prefix.as_str()))
            .filter_map(move |(_, location)| match location {
                RunLocation::Live(run_index) => Some(self.run_in(*run_index)),
                RunLocation::Archived(_) => None,
            })
    }

    /// The runs that have passed their deadline, the latest deadline first.
    pub fn late_runs(self, now: WallTime) -> impl Iterator<Item = RunView<'a>> {
        let by_deadline = &self.run_lists().by_deadline;
        let late = by_deadline.range(..=(now, self.state.last_run));
        late.rev()
            .map(move |(_, run_index)| self.run_in(*run_index))
    }

    /// The names of the pipelines that have a run in the state, in alphabetical order.
    pub fn pipelines_with_runs(self) -> impl Iterator<Item = &'a Arc<str>> {
        self.run_lists().by_pipeline.keys()
    }

    fn lists_of_pipeline(self, query: &ListRunsQuery) -> Vec<&'a RunsByState> {
        let runs = self.run_lists();
        if query.pipeline.is_empty() {
            return vec![&runs.by_state];
        }
        if !query.match_file_names {
            return Vec::from_iter(runs.by_pipeline.get(query.pipeline.as_str()));
        }
        runs.by_pipeline
            .iter()
            .filter(|(name, _)| names_pipeline(&query.pipeline, name))
            .map(|(_, lists)| lists)
            .collect()
    }

    fn run_lists(self) -> &'a NamespaceRuns {
        self.state.runs.lists.of(self.namespace)
    }

    fn run_in(self, run_index: u32) -> RunView<'a> {
        self.state.view_of(self.state.runs.get(run_index))
    }
}
