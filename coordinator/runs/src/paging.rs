//! Pagination of runs: the live ones and those in the index, newest first.

use std::cmp::Reverse;
use std::collections::HashSet;

use dagmar_common::error::{Code, Error, sanitize};
use dagmar_common::ids::RunId;
use dagmar_common::record::RunSummary;
use dagmar_common::record::run_filter::{ListRunsQuery, RunPage};
use dagmar_common::time::WallTime;

use crate::history::index::{RunIndex, SortKey};

/// One page of runs. The page token is a `SortKey`, which does not change when a run ends, so a run
/// that ends between two requests is not missed. `matches_parameters` applies the query's
/// `parameters` to a live run.
pub fn page(
    mut live: Vec<RunSummary>,
    index: &RunIndex,
    query: &ListRunsQuery,
    matches_parameters: impl Fn(&RunSummary) -> bool,
) -> Result<RunPage, Error> {
    let before = parse_token(&query.page_token)?;
    let limit = query.limit.max(1);
    // One more than fits, to know whether another page follows.
    let mut ended = index.scan(query, before.as_ref(), limit.saturating_add(1))?;

    // A run is both live and in the index while it is retried, and for a moment after it is
    // archived.
    let live_ids: HashSet<RunId> = live.iter().map(|run| run.run_id.clone()).collect();
    ended.runs.retain(|run| !live_ids.contains(&run.run_id));
    // Keep the live runs in the range that the scan has covered. An older one must wait for a later
    // page, or the token would skip the ended runs in between.
    live.retain(|run| {
        let key = SortKey::of(run);
        query.matches(run)
            && before.as_ref().is_none_or(|before| key < *before)
            && ended.stopped_at.as_ref().is_none_or(|last| key >= *last)
    });
    let mut candidates = [live, ended.runs].concat();
    candidates.sort_by_cached_key(|run| Reverse(SortKey::of(run)));
    let mut matching = candidates.into_iter().filter(|run| {
        // The index has already filtered the ended runs by their parameters.
        query.parameters.is_empty() || !live_ids.contains(&run.run_id) || matches_parameters(run)
    });
    let runs: Vec<RunSummary> = matching.by_ref().take(limit).collect();
    let has_more = matching.next().is_some();
    let continue_after = if has_more {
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
    use dagmar_common::record::RunStatus;

    use super::*;
    use crate::testing::{index_of, summary};

    fn run(number: usize, status: RunStatus) -> RunSummary {
        let submitted = WallTime(number as i64);
        RunSummary {
            submitted_at: submitted,
            ..summary(&format!("r{number:05}"), status)
        }
    }

    fn pages(live: &[RunSummary], index: &RunIndex, query: &ListRunsQuery) -> Vec<Vec<i64>> {
        let mut query = query.clone();
        let mut pages = Vec::new();
        loop {
            let page = page(live.to_vec(), index, &query, |_| true).unwrap();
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
        let first = page(vec![running(2), running(1)], &index_of(&[]), &query, |_| {
            true
        })
        .unwrap();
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
    fn invalid_tokens_are_refused() {
        for token in ["x", "ended:7", ":r"] {
            let query = ListRunsQuery {
                page_token: token.into(),
                ..ListRunsQuery::default()
            };
            assert!(
                page(Vec::new(), &index_of(&[]), &query, |_| true).is_err(),
                "{token}"
            );
        }
    }
}
