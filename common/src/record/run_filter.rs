//! Paginated queries for lists of runs.

use super::{RunStatus, RunSummary};
use crate::time::WallTime;

/// A filter for runs, which are listed newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListRunsQuery {
    /// Empty for runs of every status.
    pub statuses: Vec<RunStatus>,
    /// Empty for runs of every pipeline.
    pub pipeline: String,
    /// Empty for runs with every tag.
    pub tag: String,
    /// Runs that started at this time or later.
    pub since: Option<WallTime>,
    /// Runs that started before this time.
    pub until: Option<WallTime>,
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
}

impl ListRunsQuery {
    pub fn matches(&self, run: &RunSummary) -> bool {
        // A retried run has two start times.
        let mut submit_times = run.first_submitted_at.into_iter().chain([run.submitted_at]);
        (self.statuses.is_empty() || self.statuses.contains(&run.status))
            && (self.pipeline.is_empty() || run.is_of_pipeline(&self.pipeline))
            && (self.tag.is_empty() || self.tag == run.tag)
            && submit_times.any(|at| {
                self.since.is_none_or(|since| at >= since)
                    && self.until.is_none_or(|until| at < until)
            })
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture;
    use super::*;

    #[test]
    fn a_retried_run_matches_its_first_submit_time() {
        let run = RunSummary::of(&fixture::record(), "p");
        let run =
            RunSummary { first_submitted_at: Some(WallTime(2)), submitted_at: WallTime(5), ..run };
        let is_found = |at| {
            let (since, until) = (Some(WallTime(at)), Some(WallTime(at + 1)));
            ListRunsQuery { since, until, ..ListRunsQuery::default() }.matches(&run)
        };
        assert_eq!([2, 3, 5].map(is_found), [true, false, true]);
    }
}
