//! Pagination of runs: live ones from the state, then ended ones from the end of the index.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use dagmar_common::error::{Code, Error, shown};
use dagmar_common::ids::RunId;
use dagmar_common::record::list::{ListRunsQuery, Page};
use dagmar_common::record::{RunStatus, RunSummary};
use dagmar_common::time::WallTime;

use crate::{History, index};

/// The index lines that are scanned for one page. A page may therefore be short, or empty.
const LINES_MAX: usize = 20_000;

/// The lines at the end of the index that are searched for ended runs which are still in the state.
const HELD_MAX: usize = 1_000;

/// A page token. `length` is that of the index when the listing started. Runs that ended since then
/// still count as live; otherwise a run that ends between two pages could be on neither.
#[derive(Clone, Debug, PartialEq, Eq)]
enum PageToken {
    Live { length: u64, before: Option<SortKey> },
    Ended { before: u64 },
}

type SortKey = (WallTime, RunId);

fn sort_key(run: &RunSummary) -> SortKey {
    (run.submitted, run.run_id.clone())
}

/// A page of runs that are all in memory.
pub fn page_of(mut runs: Vec<RunSummary>, query: &ListRunsQuery) -> Result<Page, Error> {
    let before = match &*query.after {
        "" => None,
        text => match PageToken::parse(text) {
            Some(PageToken::Live { before, .. }) => before,
            _ => return Err(invalid_token(text)),
        },
    };
    let next = retain_page(&mut runs, query, before.as_ref());
    let next = next.map(|before| PageToken::Live { length: 0, before: Some(before) }.to_string());
    Ok(Page { runs, next: next.unwrap_or_default() })
}

/// Keeps the runs of the next page, newest first. Returns the key of the last one if more follow.
fn retain_page(
    runs: &mut Vec<RunSummary>,
    query: &ListRunsQuery,
    before: Option<&SortKey>,
) -> Option<SortKey> {
    runs.retain(|run| query.wants(run) && before.is_none_or(|before| sort_key(run) < *before));
    runs.sort_by_key(|run| Reverse(sort_key(run)));
    let most = query.most.max(1);
    let has_more = runs.len() > most;
    runs.truncate(most);
    runs.last().filter(|_| has_more).map(sort_key)
}

fn invalid_token(text: &str) -> Error {
    Error::new(Code::Usage, format!("\"{}\" is not a page token", shown(text)))
}

/// A page of all runs, newest first; `live` are those in the state.
pub fn page(
    mut live: Vec<RunSummary>,
    history: &History,
    query: &ListRunsQuery,
) -> Result<Page, Error> {
    let token = match &*query.after {
        "" => PageToken::Live { length: index::length(history)?, before: None },
        text => PageToken::parse(text).ok_or_else(|| invalid_token(text))?,
    };
    let most = query.most.max(1);
    let (mut runs, mut offset) = match token {
        PageToken::Ended { before } => (Vec::new(), before),
        PageToken::Live { length, before } => {
            drop_listed(&mut live, history, length)?;
            let mut recent: BTreeMap<RunId, RunSummary> = BTreeMap::new();
            let ended = index::read_from(history, length)?;
            for run in ended.into_iter().chain(live) {
                recent.insert(run.run_id.clone(), run);
            }
            let mut recent: Vec<RunSummary> = recent.into_values().collect();
            if let Some(before) = retain_page(&mut recent, query, before.as_ref()) {
                let next = PageToken::Live { length, before: Some(before) }.to_string();
                return Ok(Page { runs: recent, next });
            }
            (recent, length)
        }
    };
    let mut lines = 0;
    if runs.len() < most {
        offset = index::scan_backwards(history, offset, &mut |run| {
            lines += 1;
            let is_listed = runs.iter().any(|listed| listed.run_id == run.run_id);
            if query.wants(&run) && !is_listed && !is_outdated(history, &run) {
                runs.push(run);
            }
            runs.len() < most && lines < LINES_MAX
        })?;
    }
    let next = match offset {
        0 => String::new(),
        before => PageToken::Ended { before }.to_string(),
    };
    Ok(Page { runs, next })
}

/// Drops ended runs that are already indexed. Readers can hold them in the state for a while.
fn drop_listed(live: &mut Vec<RunSummary>, history: &History, length: u64) -> Result<(), Error> {
    if live.iter().all(|run| run.status == RunStatus::Running) {
        return Ok(());
    }
    let mut lines = 0;
    index::scan_backwards(history, length, &mut |listed| {
        lines += 1;
        let is_listed =
            |run: &RunSummary| run.run_id == listed.run_id && run.generation <= listed.generation;
        live.retain(|run| run.status == RunStatus::Running || !is_listed(run));
        lines < HELD_MAX
    })?;
    Ok(())
}

/// Whether a later generation has ended, which then has a later line in the index.
fn is_outdated(history: &History, run: &RunSummary) -> bool {
    let next = history.runs().join(run.run_id.as_str()).join((run.generation + 1).to_string());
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
        RunSummary { submitted, ..summary(&format!("r{number:04}"), status) }
    }

    fn pages(live: &[RunSummary], history: &History, query: &ListRunsQuery) -> Vec<Vec<String>> {
        let (mut query, mut pages) = (query.clone(), Vec::new());
        loop {
            let page = page(live.to_vec(), history, &query).unwrap();
            pages.push(page.runs.iter().map(|run| run.run_id.to_string()).collect());
            if page.next.is_empty() {
                return pages;
            }
            query.after = page.next;
        }
    }

    #[test]
    fn pages_have_every_run_once_and_the_newest_first() {
        let scratch = history_dir();
        let history = History::at(scratch.path());
        let ended = |number| run(number, RunStatus::Succeeded);
        (0..600).for_each(|number| index::append(&history, &ended(number)).unwrap());
        let live = [run(601, RunStatus::Running), run(600, RunStatus::Running)];
        for most in [1, 7, 600, 1_000] {
            let query = ListRunsQuery { most, ..ListRunsQuery::default() };
            let listed = pages(&live, &history, &query).concat();
            let expected: Vec<String> = (0..602).rev().map(|it| format!("r{it:04}")).collect();
            assert_eq!(listed, expected, "{most} a page");
        }
    }

    #[test]
    fn runs_in_memory_are_paginated() {
        let all: Vec<RunSummary> = (0..7).map(|number| run(number, RunStatus::Failed)).collect();
        let mut query = ListRunsQuery { most: 3, ..ListRunsQuery::default() };
        let mut lengths = Vec::new();
        loop {
            let page = page_of(all.clone(), &query).unwrap();
            lengths.push((page.runs.len(), page.runs[0].run_id.to_string()));
            query.after = page.next;
            if query.after.is_empty() {
                break;
            }
        }
        assert_eq!(lengths, [(3, "r0006".into()), (3, "r0003".into()), (1, "r0000".into())]);
        query.after = "ended:7".into();
        assert!(page_of(all, &query).is_err());
    }

    #[test]
    fn a_run_that_ends_between_two_pages_is_on_one_of_them() {
        let scratch = history_dir();
        let history = History::at(scratch.path());
        let running = |number| run(number, RunStatus::Running);
        let query = ListRunsQuery { most: 1, ..ListRunsQuery::default() };
        let first = page(vec![running(2), running(1)], &history, &query).unwrap();
        assert_eq!(first.runs[0].run_id.as_str(), "r0002");
        index::append(&history, &run(1, RunStatus::Failed)).unwrap();
        let query = ListRunsQuery { after: first.next, ..query };
        let second = page(vec![running(2)], &history, &query).unwrap();
        assert_eq!(second.runs[0].run_id.as_str(), "r0001");
    }

    #[test]
    fn a_run_that_a_reader_holds_in_the_state_is_listed_once() {
        let scratch = history_dir();
        let history = History::at(scratch.path());
        let held = run(1, RunStatus::Failed);
        index::append(&history, &held).unwrap();
        let query = ListRunsQuery { most: 1, ..ListRunsQuery::default() };
        let live = [run(2, RunStatus::Running), held];
        assert_eq!(pages(&live, &history, &query).concat(), ["r0002", "r0001"]);
    }

    #[test]
    fn filters_select_runs_and_invalid_tokens_are_refused() {
        let scratch = history_dir();
        let history = History::at(scratch.path());
        for number in 0..9 {
            let status = if number % 3 == 0 { RunStatus::Failed } else { RunStatus::Succeeded };
            index::append(&history, &run(number, status)).unwrap();
        }
        let query = ListRunsQuery {
            most: 2,
            statuses: vec![RunStatus::Failed],
            ..ListRunsQuery::default()
        };
        assert_eq!(pages(&[], &history, &query).concat(), ["r0006", "r0003", "r0000"]);
        let (since, until) = (Some(WallTime(3)), Some(WallTime(6)));
        let some = ListRunsQuery { since, until, ..query.clone() };
        assert_eq!(pages(&[], &history, &some).concat(), ["r0003"]);
        let none = ListRunsQuery { tag: "no such".into(), ..query.clone() };
        assert_eq!(pages(&[], &history, &none).concat(), [""; 0]);
        for after in ["x", "ended:", "live:1:2", "ended:-1"] {
            let query = ListRunsQuery { after: after.into(), ..query.clone() };
            assert!(page(Vec::new(), &history, &query).is_err(), "{after}");
        }
    }

    #[test]
    fn a_retry_is_listed_between_its_archive_and_its_line_in_the_index() {
        let scratch = history_dir();
        let history = History::at(scratch.path());
        index::append(&history, &run(1, RunStatus::Failed)).unwrap();
        std::fs::create_dir_all(history.runs().join("r0001/1")).unwrap();
        let live = [RunSummary { generation: 1, ..run(1, RunStatus::Succeeded) }];
        assert_eq!(pages(&live, &history, &ListRunsQuery::default()).concat(), ["r0001"]);
    }
}
