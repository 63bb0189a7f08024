//! Questions for lists of runs, which are answered page by page.

use super::{RunStatus, RunSummary};
use crate::time::WallTime;

/// The runs that a client wants to see, newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListQuestion {
    /// Empty for runs of every status.
    pub statuses: Vec<RunStatus>,
    /// Empty for runs of every pipeline.
    pub pipeline: String,
    /// Empty for runs with every tag.
    pub tag: String,
    /// Runs that began at this time or later.
    pub since: Option<WallTime>,
    /// Runs that began before this time.
    pub until: Option<WallTime>,
    pub most: usize,
    /// The mark at the end of the page before; empty for the first page.
    pub after: String,
}

/// A part of a list. It may be shorter than was asked, and still not be the last.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    pub runs: Vec<RunSummary>,
    /// Empty on the last page.
    pub next: String,
}

impl ListQuestion {
    pub fn wants(&self, run: &RunSummary) -> bool {
        // A retried run has begun twice.
        let mut begins = run.first.into_iter().chain([run.submitted]);
        (self.statuses.is_empty() || self.statuses.contains(&run.status))
            && (self.pipeline.is_empty() || run.is_of(&self.pipeline))
            && (self.tag.is_empty() || self.tag == run.tag)
            && begins.any(|at| {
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
    fn a_retried_run_is_found_at_its_first_time_too() {
        let run = RunSummary::of(&fixture::record(), "p");
        let run = RunSummary { first: Some(WallTime(2)), submitted: WallTime(5), ..run };
        let is_found = |at| {
            let (since, until) = (Some(WallTime(at)), Some(WallTime(at + 1)));
            ListQuestion { since, until, ..ListQuestion::default() }.wants(&run)
        };
        assert_eq!([2, 3, 5].map(is_found), [true, false, true]);
    }
}
