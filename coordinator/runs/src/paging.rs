//! Pagination of runs: live ones from the state, then ended ones from the end of the index.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use dagmar_common::error::{Code, Error, sanitize};
use dagmar_common::ids::RunId;
use dagmar_common::record::run_filter::{ListRunsQuery, RunPage};
use dagmar_common::record::{RunStatus, RunSummary};
use dagmar_common::time::WallTime;

use crate::{RunHistory, index};

/// The index lines that are scanned for one page. A page may therefore be short, or empty.
const LINES_MAX: usize = 20_000;

/// The runs whose parameters are read for one page.
const PARAMETER_READS_MAX: usize = 1_000;

/// The lines at the end of the index that are searched for ended runs which are still in the state.
const HELD_SCAN_LINES_MAX: usize = 1_000;

/// A page token. `length` is that of the index when the listing started. Runs that ended since then
/// still count as live; otherwise a run that ends between two pages could be on neither.
#[derive(Clone, Debug, PartialEq, Eq)]
enum PageToken {
    Live { length: u64, before: Option<SortKey> },
    Ended { before: u64 },
}

type SortKey = (WallTime, RunId);

fn sort_key(run: &RunSummary) -> SortKey {
    (run.submitted_at, run.run_id.clone())
}

/// Whether a run has the `parameters` of the query. Each call reads the record of the run.
pub type ParameterFilter<'a> = &'a dyn Fn(&RunSummary) -> bool;

/// Collects the runs of one page from those that match the rest of the query.
struct Selection<'a> {
    query: &'a ListRunsQuery,
    filter: ParameterFilter<'a>,
    runs: Vec<RunSummary>,
    parameter_reads: usize,
}

impl<'a> Selection<'a> {
    fn new(query: &'a ListRunsQuery, filter: ParameterFilter<'a>) -> Self {
        Selection { query, filter, runs: Vec::new(), parameter_reads: 0 }
    }

    fn is_full(&self) -> bool {
        self.runs.len() >= self.query.limit.max(1) || self.parameter_reads >= PARAMETER_READS_MAX
    }

    fn offer(&mut self, run: RunSummary) {
        let needs_read = !self.query.parameters.is_empty();
        self.parameter_reads += usize::from(needs_read);
        if !needs_read || (self.filter)(&run) {
            self.runs.push(run);
        }
    }

    /// Offers runs newest first. Returns the key of the last one if more follow.
    fn offer_all(
        &mut self,
        mut runs: Vec<RunSummary>,
        before: Option<&SortKey>,
    ) -> Option<SortKey> {
        runs.retain(|run| self.query.matches(run) && before.is_none_or(|it| sort_key(run) < *it));
        runs.sort_by_key(|run| Reverse(sort_key(run)));
        let mut last = None;
        for run in runs {
            if self.is_full() {
                return last;
            }
            last = Some(sort_key(&run));
            self.offer(run);
        }
        None
    }

    fn into_page(self, next: Option<PageToken>) -> RunPage {
        let next_page_token = next.map(|token| token.to_string()).unwrap_or_default();
        RunPage { runs: self.runs, next_page_token, ..RunPage::default() }
    }
}

/// A page of runs that are all in memory.
pub fn page_in_memory(
    runs: Vec<RunSummary>,
    query: &ListRunsQuery,
    filter: ParameterFilter<'_>,
) -> Result<RunPage, Error> {
    let before = match &*query.page_token {
        "" => None,
        text => match PageToken::parse(text) {
            Some(PageToken::Live { before, .. }) => before,
            _ => return Err(invalid_token(text)),
        },
    };
    let mut selection = Selection::new(query, filter);
    let last = selection.offer_all(runs, before.as_ref());
    Ok(selection.into_page(last.map(|last| PageToken::Live { length: 0, before: Some(last) })))
}

fn invalid_token(text: &str) -> Error {
    Error::new(Code::Usage, format!("invalid page token \"{}\"", sanitize(text)))
}

/// A page of all runs, newest first; `live` are those in the state.
pub fn page(
    mut live: Vec<RunSummary>,
    history: &RunHistory,
    query: &ListRunsQuery,
    filter: ParameterFilter<'_>,
) -> Result<RunPage, Error> {
    let token = match &*query.page_token {
        "" => PageToken::Live { length: index::length(history)?, before: None },
        text => PageToken::parse(text).ok_or_else(|| invalid_token(text))?,
    };
    let mut selection = Selection::new(query, filter);
    let mut offset = match token {
        PageToken::Ended { before } => before,
        PageToken::Live { length, before } => {
            drop_indexed(&mut live, history, length)?;
            let mut recent: BTreeMap<RunId, RunSummary> = BTreeMap::new();
            let ended = index::read_from(history, length)?;
            for run in ended.into_iter().chain(live) {
                recent.insert(run.run_id.clone(), run);
            }
            let before = selection.offer_all(recent.into_values().collect(), before.as_ref());
            if before.is_some() {
                return Ok(selection.into_page(Some(PageToken::Live { length, before })));
            }
            if query.admits_ended_runs() { length } else { 0 }
        }
    };
    let mut lines = 0;
    if !selection.is_full() {
        offset = index::scan_backwards(history, offset, &mut |run| {
            lines += 1;
            let is_listed = selection.runs.iter().any(|listed| listed.run_id == run.run_id);
            if query.matches(&run) && !is_listed && !is_superseded(history, &run) {
                selection.offer(run);
            }
            !selection.is_full() && lines < LINES_MAX
        })?;
    }
    Ok(selection.into_page((offset > 0).then_some(PageToken::Ended { before: offset })))
}

/// Drops ended runs that are already indexed. Readers can hold them in the state for a while.
fn drop_indexed(
    live: &mut Vec<RunSummary>,
    history: &RunHistory,
    length: u64,
) -> Result<(), Error> {
    if live.iter().all(|run| run.status == RunStatus::Running) {
        return Ok(());
    }
    let mut lines = 0;
    index::scan_backwards(history, length, &mut |listed| {
        lines += 1;
        let is_listed =
            |run: &RunSummary| run.run_id == listed.run_id && run.generation <= listed.generation;
        live.retain(|run| run.status == RunStatus::Running || !is_listed(run));
        lines < HELD_SCAN_LINES_MAX
    })?;
    Ok(())
}

/// Whether a later generation has ended, which then has a later line in the index.
fn is_superseded(history: &RunHistory, run: &RunSummary) -> bool {
    let next = history.runs_dir().join(run.run_id.as_str()).join((run.generation + 1).to_string());
    next.exists()
}

impl std::fmt::Display for PageToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            PageToken::Live { length, before: None } => write!(f, "live:{length}"),
            PageToken::Live { length, before: Some((at, run)) } => {
                write!(f, "live:{length}:{}:{run}", at.0)
            }
            PageToken::Ended { before } => write!(f, "ended:{before}"),
        }
    }
}

impl PageToken {
    fn parse(text: &str) -> Option<PageToken> {
        let parts: Vec<&str> = text.splitn(4, ':').collect();
        match parts[..] {
            ["ended", before] => Some(PageToken::Ended { before: before.parse().ok()? }),
            ["live", length] => {
                Some(PageToken::Live { length: length.parse().ok()?, before: None })
            }
            ["live", length, at, run] => {
                let before = Some((WallTime(at.parse().ok()?), RunId::new(run)));
                Some(PageToken::Live { length: length.parse().ok()?, before })
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{history_dir, summary};

    fn run(number: usize, status: RunStatus) -> RunSummary {
        let submitted = WallTime(number as i64);
        RunSummary { submitted_at: submitted, ..summary(&format!("r{number:04}"), status) }
    }

    fn pages(live: &[RunSummary], history: &RunHistory, query: &ListRunsQuery) -> Vec<Vec<String>> {
        let (mut query, mut pages) = (query.clone(), Vec::new());
        loop {
            let page = page(live.to_vec(), history, &query, &|_| true).unwrap();
            pages.push(page.runs.iter().map(|run| run.run_id.to_string()).collect());
            if page.next_page_token.is_empty() {
                return pages;
            }
            query.page_token = page.next_page_token;
        }
    }

    #[test]
    fn pages_have_every_run_once_and_the_newest_first() {
        let dir = history_dir();
        let history = RunHistory::at(dir.path());
        let ended = |number| run(number, RunStatus::Succeeded);
        (0..600).for_each(|number| index::append(&history, &ended(number)).unwrap());
        let live = [run(601, RunStatus::Running), run(600, RunStatus::Running)];
        for limit in [1, 7, 600, 1_000] {
            let query = ListRunsQuery { limit, ..ListRunsQuery::default() };
            let listed = pages(&live, &history, &query).concat();
            let expected: Vec<String> =
                (0..602).rev().map(|number| format!("r{number:04}")).collect();
            assert_eq!(listed, expected, "{limit} a page");
        }
    }

    #[test]
    fn runs_in_memory_are_paginated() {
        let all: Vec<RunSummary> = (0..7).map(|number| run(number, RunStatus::Failed)).collect();
        let mut query = ListRunsQuery { limit: 3, ..ListRunsQuery::default() };
        let mut lengths = Vec::new();
        loop {
            let page = page_in_memory(all.clone(), &query, &|_| true).unwrap();
            lengths.push((page.runs.len(), page.runs[0].run_id.to_string()));
            query.page_token = page.next_page_token;
            if query.page_token.is_empty() {
                break;
            }
        }
        assert_eq!(lengths, [(3, "r0006".into()), (3, "r0003".into()), (1, "r0000".into())]);
        query.page_token = "ended:7".into();
        assert!(page_in_memory(all, &query, &|_| true).is_err());
    }

    #[test]
    fn a_page_reads_the_parameters_of_a_bounded_number_of_runs() {
        let all = Vec::from_iter((0..1_500).map(|number| run(number, RunStatus::Failed)));
        let parameters = [("n".to_owned(), "7".to_owned())].into();
        let mut query = ListRunsQuery { limit: 10, parameters, ..ListRunsQuery::default() };
        let filter = |run: &RunSummary| run.submitted_at == WallTime(7);
        let first = page_in_memory(all.clone(), &query, &filter).unwrap();
        assert!(first.runs.is_empty());
        query.page_token = first.next_page_token;
        let second = page_in_memory(all, &query, &filter).unwrap();
        assert_eq!((second.runs.len(), &*second.next_page_token), (1, ""));
    }

    #[test]
    fn a_run_that_ends_between_two_pages_is_not_missed() {
        let dir = history_dir();
        let history = RunHistory::at(dir.path());
        let running = |number| run(number, RunStatus::Running);
        let query = ListRunsQuery { limit: 1, ..ListRunsQuery::default() };
        let first = page(vec![running(2), running(1)], &history, &query, &|_| true).unwrap();
        assert_eq!(first.runs[0].run_id.as_str(), "r0002");
        index::append(&history, &run(1, RunStatus::Failed)).unwrap();
        let query = ListRunsQuery { page_token: first.next_page_token, ..query };
        let second = page(vec![running(2)], &history, &query, &|_| true).unwrap();
        assert_eq!(second.runs[0].run_id.as_str(), "r0001");
    }

    #[test]
    fn a_run_that_a_reader_holds_in_the_state_is_listed_once() {
        let dir = history_dir();
        let history = RunHistory::at(dir.path());
        let held = run(1, RunStatus::Failed);
        index::append(&history, &held).unwrap();
        let query = ListRunsQuery { limit: 1, ..ListRunsQuery::default() };
        let live = [run(2, RunStatus::Running), held];
        assert_eq!(pages(&live, &history, &query).concat(), ["r0002", "r0001"]);
    }

    #[test]
    fn filters_select_runs_and_invalid_tokens_are_refused() {
        let dir = history_dir();
        let history = RunHistory::at(dir.path());
        for number in 0..9 {
            let status = if number % 3 == 0 { RunStatus::Failed } else { RunStatus::Succeeded };
            index::append(&history, &run(number, status)).unwrap();
        }
        let query = ListRunsQuery {
            limit: 2,
            statuses: vec![RunStatus::Failed],
            ..ListRunsQuery::default()
        };
        assert_eq!(pages(&[], &history, &query).concat(), ["r0006", "r0003", "r0000"]);
        let (since, until) = (Some(WallTime(3)), Some(WallTime(6)));
        let in_range = ListRunsQuery { since, until, ..query.clone() };
        assert_eq!(pages(&[], &history, &in_range).concat(), ["r0003"]);
        let no_match = ListRunsQuery { tag: "no such".into(), ..query.clone() };
        assert_eq!(pages(&[], &history, &no_match).concat(), [""; 0]);
        for after in ["x", "ended:", "live:1:2", "ended:-1"] {
            let query = ListRunsQuery { page_token: after.into(), ..query.clone() };
            assert!(page(Vec::new(), &history, &query, &|_| true).is_err(), "{after}");
        }
    }

    #[test]
    fn a_retry_is_listed_between_its_archive_and_its_line_in_the_index() {
        let dir = history_dir();
        let history = RunHistory::at(dir.path());
        index::append(&history, &run(1, RunStatus::Failed)).unwrap();
        std::fs::create_dir_all(history.runs_dir().join("r0001/1")).unwrap();
        let live = [RunSummary { generation: 1, ..run(1, RunStatus::Succeeded) }];
        assert_eq!(pages(&live, &history, &ListRunsQuery::default()).concat(), ["r0001"]);
    }
}
