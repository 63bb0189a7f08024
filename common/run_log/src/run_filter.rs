//! Paginated queries for lists of runs.

use std::sync::Arc;

use dagmar_types::collections::SortedMap;
use dagmar_types::ids::RunId;
use dagmar_types::time::WallTime;
use dagmar_types::value::Value;

use super::{RunState, RunStatus, RunSummary};

/// A filter for runs, which are listed newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListRunsQuery {
    /// Empty for runs of every status.
    pub statuses: Vec<RunStatus>,
    /// Empty for runs in every state.
    pub states: Vec<RunState>,
    /// Empty for runs of every pipeline.
    pub pipeline: String,
    /// Lets `pipeline` also match a file name, with or without the extension.
    pub match_file_names: bool,
    /// Empty for runs with every tag.
    pub tag: String,
    /// Runs that started at this time or later.
    pub since: Option<WallTime>,
    /// Runs that started before this time.
    pub until: Option<WallTime>,
    /// Text in the id, the pipeline, the tag or the partition, ignoring case.
    pub search: String,
    /// Initial parameters, with their values as in `-p name=value`.
    pub parameters: SortedMap<String, String>,
    pub include_parameters: bool,
    pub limit: usize,
    /// The cursor from the previous page; empty for the first page.
    pub page_token: String,
}

/// One page of a list. It may be shorter than requested and still not be the last.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunPage {
    pub runs: Vec<RunSummary>,
    /// Empty on the last page.
    pub next_page_token: String,
    /// With `include_parameters`: the initial parameters of `runs`, shortened for display.
    pub parameters: SortedMap<RunId, Vec<(Arc<str>, Value)>>,
}

impl ListRunsQuery {
    /// Applies every filter except `parameters`, which a summary does not have.
    pub fn matches(&self, run: &RunSummary) -> bool {
        (self.statuses.is_empty() || self.statuses.contains(&run.status))
            && (self.states.is_empty() || self.states.contains(&run.state()))
            && (self.pipeline.is_empty() || self.matches_pipeline(run))
            && (self.tag.is_empty() || self.tag == run.tag)
            && self.matches_time(run)
            && (self.search.is_empty() || self.matches_search(run))
    }

    fn matches_pipeline(&self, run: &RunSummary) -> bool {
        if self.match_file_names {
            run.is_of_pipeline(&self.pipeline)
        } else {
            self.pipeline == run.pipeline
        }
    }

    /// A retried run matches by its first or its latest submission.
    fn matches_time(&self, run: &RunSummary) -> bool {
        let mut submit_times = run.first_submitted_at.into_iter().chain([run.submitted_at]);
        submit_times.any(|at| {
            self.since.is_none_or(|since| at >= since) && self.until.is_none_or(|until| at < until)
        })
    }

    fn matches_search(&self, run: &RunSummary) -> bool {
        let search = self.search.to_lowercase();
        let texts = [run.run_id.as_str(), &run.pipeline, &run.tag, &run.partition];
        texts
            .iter()
            .any(|text| text.to_lowercase().contains(&search))
    }

    /// Whether a run with this status can match.
    pub fn admits(&self, status: RunStatus) -> bool {
        (self.statuses.is_empty() || self.statuses.contains(&status))
            && (self.states.is_empty() || self.states.iter().any(|state| state.status() == status))
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture;
    use super::*;

    #[test]
    fn a_retried_run_matches_its_first_submit_time() {
        let run = RunSummary::of(&fixture::record(), "p");
        let run = RunSummary {
            first_submitted_at: Some(WallTime(2)),
            submitted_at: WallTime(5),
            ..run
        };
        let is_found = |at| {
            let since = Some(WallTime(at));
            let until = Some(WallTime(at + 1));
            ListRunsQuery {
                since,
                until,
                ..ListRunsQuery::default()
            }
            .matches(&run)
        };
        assert_eq!([2, 3, 5].map(is_found), [true, false, true]);
    }
}
