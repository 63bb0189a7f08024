//! Merges the live runs and the index of ended runs into pages, newest first.
//!
//! Runs keep ending while they are listed, so a page is built in two phases: see [`PendingPage`].

use std::cmp::Reverse;
use std::collections::HashMap;

use dagmar_history::store::index::{RunIndex, SortKey};
use dagmar_run_log::RunSummary;
use dagmar_run_log::run_filter::{ListRunsQuery, RunPage};
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::ids::RunId;
use dagmar_types::time::WallTime;

use crate::live_list::LiveList;

/// How many live runs are read at a time once the filter by parameters has dropped some. Each batch
/// needs several reads of the cluster's state, so a short page must not make the batches small.
const SEARCH_BATCH_RUNS: usize = 256;

/// Keeps the runs whose initial parameters match those of the query.
pub type FilterByParameters<'a> = &'a dyn Fn(Vec<RunSummary>) -> Result<Vec<RunSummary>, Error>;

/// A page for which the live runs have been read, and the ended ones not yet. In this order, a run
/// that ends in between is found twice instead of missed.
///
/// The page token is a `SortKey`, which does not change when a run ends, so a run that ends between
/// two requests is not missed either.
pub struct PendingPage<'a> {
    live: &'a dyn LiveList,
    query: &'a ListRunsQuery,
    filter_by_parameters: FilterByParameters<'a>,
    before: Option<SortKey>,
    limit: usize,
    /// The newest live runs that match: all of them, or more than fit on the page.
    matching_live: Vec<RunSummary>,
}

impl<'a> PendingPage<'a> {
    pub fn read_live(
        live: &'a dyn LiveList,
        query: &'a ListRunsQuery,
        filter_by_parameters: FilterByParameters<'a>,
    ) -> Result<Self, Error> {
        let before = parse_token(&query.page_token)?;
        let limit = query.limit.max(1);
        // One more than fits, to know whether another page follows.
        let wanted = limit.saturating_add(1);

        let mut matching_live = Vec::new();
        let mut position = before.clone();
        let mut batch_size = wanted;
        while matching_live.len() < wanted {
            let runs = live.newest(query, position.as_ref(), batch_size)?;
            let is_exhausted = runs.len() < batch_size;
            position = runs.last().map(SortKey::of);
            matching_live.extend(filter_by_parameters(runs)?);
            if is_exhausted {
                break;
            }
            batch_size = wanted.max(SEARCH_BATCH_RUNS);
        }
        Ok(PendingPage {
            live,
            query,
            filter_by_parameters,
            before,
            limit,
            matching_live,
        })
    }

    /// Adds the ended runs. Those in `corrected` take the place of their rows in the index.
    pub fn finish(&self, index: &RunIndex, corrected: Vec<RunSummary>) -> Result<RunPage, Error> {
        let wanted = self.limit.saturating_add(1);
        let ended = index.scan(self.query, self.before.as_ref(), wanted)?;
        let mut runs = by_id(ended.runs);
        self.replace(&mut runs, corrected)?;

        // A run is both live and in the index while it is retried, and for a moment after it is
        // archived. Its live summary counts, even if that belongs on another page or on none.
        let also_live = self.live.find(runs.keys().cloned().collect())?;
        self.replace(&mut runs, also_live)?;
        runs.extend(by_id(self.matching_live.clone()));

        let mut runs: Vec<RunSummary> = runs.into_values().collect();
        // Keep the runs in the range that the scan has covered. An older one must wait for a later
        // page, or the token would skip the ended runs in between.
        if let Some(last) = &ended.stopped_at {
            runs.retain(|run| SortKey::of(run) >= *last);
        }
        runs.sort_by_cached_key(|run| Reverse(SortKey::of(run)));

        let continue_after = if runs.len() > self.limit {
            runs.truncate(self.limit);
            runs.last().map(SortKey::of)
        } else {
            // The scan may have stopped early, with matching runs still to come.
            ended.stopped_at
        };
        let token = continue_after.map(|key| format!("{}:{}", key.submitted_at.0, key.run_id));
        Ok(RunPage {
            runs,
            next_page_token: token.unwrap_or_default(),
            ..RunPage::default()
        })
    }

    /// Replaces runs by newer summaries of them, and drops those that then no longer match.
    fn replace(
        &self,
        runs: &mut HashMap<RunId, RunSummary>,
        mut newer: Vec<RunSummary>,
    ) -> Result<(), Error> {
        for run in &newer {
            runs.remove(&run.run_id);
        }
        newer.retain(|run| self.query.matches(run));
        if let Some(before) = &self.before {
            newer.retain(|run| SortKey::of(run) < *before);
        }
        runs.extend(by_id((self.filter_by_parameters)(newer)?));
        Ok(())
    }
}

fn by_id(runs: Vec<RunSummary>) -> HashMap<RunId, RunSummary> {
    runs.into_iter()
        .map(|run| (run.run_id.clone(), run))
        .collect()
}

fn parse_token(text: &str) -> Result<Option<SortKey>, Error> {
    if text.is_empty() {
        return Ok(None);
    }
    if let Some((time, run)) = text.split_once(':')
        && let Ok(micros) = time.parse()
    {
        return Ok(Some(SortKey {
            submitted_at: WallTime(micros),
            run_id: RunId::new(run),
        }));
    }
    let message = format!("invalid page token \"{}\"", sanitize(text));
    Err(Error::new(Code::Usage, message))
}

#[cfg(test)]
mod tests {
    use dagmar_run_log::RunStatus;

    use dagmar_fixtures::summary;
    use dagmar_history::store::index::IndexedRun;

    use super::*;

    fn index_of(runs: &[RunSummary]) -> RunIndex {
        let indexed = |run: &RunSummary| IndexedRun {
            summary: run.clone(),
            parameters: Default::default(),
            sources: None,
        };
        let index = RunIndex::in_memory().unwrap();
        index
            .put(&Vec::from_iter(runs.iter().map(indexed)))
            .unwrap();
        index
    }

    fn run(number: usize, status: RunStatus) -> RunSummary {
        let submitted = WallTime(number as i64);
        RunSummary {
            submitted_at: submitted,
            ..summary(&format!("r{number:05}"), status)
        }
    }

    fn page(
        live: &[RunSummary],
        index: &RunIndex,
        query: &ListRunsQuery,
    ) -> Result<RunPage, Error> {
        PendingPage::read_live(&live.to_vec(), query, &Ok)?.finish(index, Vec::new())
    }

    fn pages(live: &[RunSummary], index: &RunIndex, query: &ListRunsQuery) -> Vec<Vec<i64>> {
        let mut query = query.clone();
        let mut pages = Vec::new();
        loop {
            let page = page(live, index, &query).unwrap();
            pages.push(page.runs.iter().map(|run| run.submitted_at.0).collect());
            if page.next_page_token.is_empty() {
                return pages;
            }
            query.page_token = page.next_page_token;
        }
    }

    #[test]
    fn pages_have_every_run_once_and_the_newest_first() {
        let ended = (0..60).filter(|number| number % 7 != 0);
        let index = index_of(&Vec::from_iter(
            ended.map(|number| run(number, RunStatus::Succeeded)),
        ));

        // The last two are also in the index: one has just ended, and one is being retried.
        let live = (0..60)
            .step_by(7)
            .chain([58, 59])
            .map(|number| run(number, RunStatus::Running));
        let live = Vec::from_iter(live);
        for limit in [1, 7, 60, 1_000] {
            let pages = pages(
                &live,
                &index,
                &ListRunsQuery {
                    limit,
                    ..ListRunsQuery::default()
                },
            );
            assert_eq!(
                pages.concat(),
                Vec::from_iter((0..60).rev()),
                "{limit} a page"
            );
            assert!(pages.last().is_some_and(|last| !last.is_empty()));
        }
    }

    #[test]
    fn a_page_examines_a_bounded_number_of_runs() {
        let index = index_of(&Vec::from_iter(
            (0..10_010).map(|number| run(number, RunStatus::Failed)),
        ));
        let query = ListRunsQuery {
            limit: 9,
            search: "r00007".into(),
            ..ListRunsQuery::default()
        };
        assert_eq!(pages(&[], &index, &query), [vec![], vec![7]]);
    }

    #[test]
    fn a_run_that_ends_between_two_pages_is_not_missed() {
        let running = |number| run(number, RunStatus::Running);
        let query = ListRunsQuery {
            limit: 1,
            ..ListRunsQuery::default()
        };
        let first = page(&[running(2), running(1)], &index_of(&[]), &query).unwrap();
        let query = ListRunsQuery {
            page_token: first.next_page_token,
            ..query
        };
        assert_eq!(
            pages(
                &[running(2)],
                &index_of(&[run(1, RunStatus::Failed)]),
                &query
            ),
            [[1]]
        );
    }

    #[test]
    fn a_retry_hides_its_archive_on_every_page() {
        let index = index_of(&[1, 2, 3].map(|number| run(number, RunStatus::Failed)));
        let live = [RunSummary {
            submitted_at: WallTime(9),
            ..run(1, RunStatus::Running)
        }];
        let mut query = ListRunsQuery {
            limit: 1,
            ..ListRunsQuery::default()
        };
        assert_eq!(pages(&live, &index, &query).concat(), [9, 3, 2]);

        query.statuses = vec![RunStatus::Failed];
        assert_eq!(pages(&live, &index, &query).concat(), [3, 2]);
    }

    #[test]
    fn a_short_page_searches_for_a_rare_parameter_in_large_batches() {
        let live = Vec::from_iter((0..500).map(|number| run(number, RunStatus::Running)));
        let query = ListRunsQuery {
            limit: 1,
            ..ListRunsQuery::default()
        };
        let batches = std::cell::Cell::new(0);
        let keep_oldest = |mut runs: Vec<RunSummary>| {
            batches.set(batches.get() + 1);
            runs.retain(|run| run.submitted_at == WallTime(0));
            Ok(runs)
        };
        let pending = PendingPage::read_live(&live, &query, &keep_oldest).unwrap();
        assert_eq!(pending.matching_live.len(), 1);
        assert_eq!(batches.get(), 3);
    }

    #[test]
    fn invalid_tokens_are_refused() {
        for token in ["x", "ended:7", ":r"] {
            let query = ListRunsQuery {
                page_token: token.into(),
                ..ListRunsQuery::default()
            };
            assert!(page(&[], &index_of(&[]), &query).is_err(), "{token}");
        }
    }
}
