//! Lists of runs page by page: live ones from the state, ended ones from the end of their index.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use dagmar_common::error::{Code, Error, shown};
use dagmar_common::ids::RunId;
use dagmar_common::record::list::{ListQuestion, Page};
use dagmar_common::record::{RunStatus, RunSummary};
use dagmar_common::time::WallTime;

use crate::{History, index};

/// Lines of the index that one page may look at. A page without a match then ends early.
const LINES_MAX: usize = 20_000;

/// Lines from the end of the index among which runs are looked for that the state still has.
const HELD_MAX: usize = 1_000;

/// The place between two pages. The index had a length when the list began: runs that ended since
/// then still count as live, else a run that ends between two pages could be on neither.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Mark {
    Live { length: u64, before: Option<Place> },
    Ended { before: u64 },
}

/// The place of a run in a list that has the newest first.
type Place = (WallTime, RunId);

fn place(run: &RunSummary) -> Place {
    (run.submitted, run.run_id.clone())
}

/// A page of runs that are all at hand.
pub fn page_of(mut runs: Vec<RunSummary>, question: &ListQuestion) -> Result<Page, Error> {
    let before = match &*question.after {
        "" => None,
        text => match Mark::parse(text) {
            Some(Mark::Live { before, .. }) => before,
            _ => return Err(no_mark(text)),
        },
    };
    let next = cut(&mut runs, question, before.as_ref());
    let next = next.map(|before| Mark::Live { length: 0, before: Some(before) }.to_string());
    Ok(Page { runs, next: next.unwrap_or_default() })
}

/// Keeps the runs of the next page, newest first. Returns the place of the last one if more follow.
fn cut(
    runs: &mut Vec<RunSummary>,
    question: &ListQuestion,
    before: Option<&Place>,
) -> Option<Place> {
    runs.retain(|run| question.wants(run) && before.is_none_or(|before| place(run) < *before));
    runs.sort_by_key(|run| Reverse(place(run)));
    let most = question.most.max(1);
    let has_more = runs.len() > most;
    runs.truncate(most);
    runs.last().filter(|_| has_more).map(place)
}

fn no_mark(text: &str) -> Error {
    Error::new(Code::Usage, format!("\"{}\" is the end of no page", shown(text)))
}

/// A page of all runs, newest first; `live` are those in the state.
pub fn page(
    mut live: Vec<RunSummary>,
    history: &History,
    question: &ListQuestion,
) -> Result<Page, Error> {
    let mark = match &*question.after {
        "" => Mark::Live { length: index::length(history)?, before: None },
        text => Mark::parse(text).ok_or_else(|| no_mark(text))?,
    };
    let most = question.most.max(1);
    let (mut runs, mut offset) = match mark {
        Mark::Ended { before } => (Vec::new(), before),
        Mark::Live { length, before } => {
            drop_listed(&mut live, history, length)?;
            let mut recent: BTreeMap<RunId, RunSummary> = BTreeMap::new();
            let ended = index::after(history, length)?;
            for run in ended.into_iter().chain(live) {
                recent.insert(run.run_id.clone(), run);
            }
            let mut recent: Vec<RunSummary> = recent.into_values().collect();
            if let Some(before) = cut(&mut recent, question, before.as_ref()) {
                let next = Mark::Live { length, before: Some(before) }.to_string();
                return Ok(Page { runs: recent, next });
            }
            (recent, length)
        }
    };
    let mut lines = 0;
    if runs.len() < most {
        offset = index::back(history, offset, &mut |run| {
            lines += 1;
            let is_told = runs.iter().any(|told| told.run_id == run.run_id);
            if question.wants(&run) && !is_told && !is_outdated(history, &run) {
                runs.push(run);
            }
            runs.len() < most && lines < LINES_MAX
        })?;
    }
    let next = match offset {
        0 => String::new(),
        before => Mark::Ended { before }.to_string(),
    };
    Ok(Page { runs, next })
}

/// Takes out runs that have ended and stand in the index already: readers can hold them in the
/// state for a while.
fn drop_listed(live: &mut Vec<RunSummary>, history: &History, length: u64) -> Result<(), Error> {
    if live.iter().all(|run| run.status == RunStatus::Running) {
        return Ok(());
    }
    let mut lines = 0;
    index::back(history, length, &mut |listed| {
        lines += 1;
        let is_listed =
            |run: &RunSummary| run.run_id == listed.run_id && run.generation <= listed.generation;
        live.retain(|run| run.status == RunStatus::Running || !is_listed(run));
        lines < HELD_MAX
    })?;
    Ok(())
}

/// Whether the run was retried and ended again; a later line of the index then tells of it.
fn is_outdated(history: &History, run: &RunSummary) -> bool {
    let next = history.runs().join(run.run_id.as_str()).join((run.generation + 1).to_string());
    next.exists()
}

impl std::fmt::Display for Mark {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Mark::Live { length, before: None } => write!(f, "live:{length}"),
            Mark::Live { length, before: Some((at, run)) } => {
                write!(f, "live:{length}:{}:{run}", at.0)
            }
            Mark::Ended { before } => write!(f, "ended:{before}"),
        }
    }
}

impl Mark {
    fn parse(text: &str) -> Option<Mark> {
        let parts: Vec<&str> = text.splitn(4, ':').collect();
        match parts[..] {
            ["ended", before] => Some(Mark::Ended { before: before.parse().ok()? }),
            ["live", length] => Some(Mark::Live { length: length.parse().ok()?, before: None }),
            ["live", length, at, run] => {
                let before = Some((WallTime(at.parse().ok()?), RunId::new(run)));
                Some(Mark::Live { length: length.parse().ok()?, before })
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

    /// All pages of a question, one after the other.
    fn pages(live: &[RunSummary], history: &History, question: &ListQuestion) -> Vec<Vec<String>> {
        let (mut question, mut pages) = (question.clone(), Vec::new());
        loop {
            let page = page(live.to_vec(), history, &question).unwrap();
            pages.push(page.runs.iter().map(|run| run.run_id.to_string()).collect());
            if page.next.is_empty() {
                return pages;
            }
            question.after = page.next;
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
            let question = ListQuestion { most, ..ListQuestion::default() };
            let listed = pages(&live, &history, &question).concat();
            let expected: Vec<String> = (0..602).rev().map(|it| format!("r{it:04}")).collect();
            assert_eq!(listed, expected, "{most} a page");
        }
    }

    #[test]
    fn runs_that_are_all_at_hand_come_in_pages_too() {
        let all: Vec<RunSummary> = (0..7).map(|number| run(number, RunStatus::Failed)).collect();
        let mut question = ListQuestion { most: 3, ..ListQuestion::default() };
        let mut lengths = Vec::new();
        loop {
            let page = page_of(all.clone(), &question).unwrap();
            lengths.push((page.runs.len(), page.runs[0].run_id.to_string()));
            question.after = page.next;
            if question.after.is_empty() {
                break;
            }
        }
        assert_eq!(lengths, [(3, "r0006".into()), (3, "r0003".into()), (1, "r0000".into())]);
        question.after = "ended:7".into();
        assert!(page_of(all, &question).is_err());
    }

    #[test]
    fn a_run_that_ends_between_two_pages_is_on_one_of_them() {
        let scratch = history_dir();
        let history = History::at(scratch.path());
        let running = |number| run(number, RunStatus::Running);
        let question = ListQuestion { most: 1, ..ListQuestion::default() };
        let first = page(vec![running(2), running(1)], &history, &question).unwrap();
        assert_eq!(first.runs[0].run_id.as_str(), "r0002");
        index::append(&history, &run(1, RunStatus::Failed)).unwrap();
        let question = ListQuestion { after: first.next, ..question };
        let second = page(vec![running(2)], &history, &question).unwrap();
        assert_eq!(second.runs[0].run_id.as_str(), "r0001");
    }

    #[test]
    fn a_run_that_a_reader_holds_in_the_state_is_listed_once() {
        let scratch = history_dir();
        let history = History::at(scratch.path());
        let held = run(1, RunStatus::Failed);
        index::append(&history, &held).unwrap();
        let question = ListQuestion { most: 1, ..ListQuestion::default() };
        let live = [run(2, RunStatus::Running), held];
        assert_eq!(pages(&live, &history, &question).concat(), ["r0002", "r0001"]);
    }

    #[test]
    fn filters_choose_runs_and_other_marks_are_refused() {
        let scratch = history_dir();
        let history = History::at(scratch.path());
        for number in 0..9 {
            let status = if number % 3 == 0 { RunStatus::Failed } else { RunStatus::Succeeded };
            index::append(&history, &run(number, status)).unwrap();
        }
        let question =
            ListQuestion { most: 2, statuses: vec![RunStatus::Failed], ..ListQuestion::default() };
        assert_eq!(pages(&[], &history, &question).concat(), ["r0006", "r0003", "r0000"]);
        let (since, until) = (Some(WallTime(3)), Some(WallTime(6)));
        let some = ListQuestion { since, until, ..question.clone() };
        assert_eq!(pages(&[], &history, &some).concat(), ["r0003"]);
        let none = ListQuestion { tag: "no such".into(), ..question.clone() };
        assert_eq!(pages(&[], &history, &none).concat(), [""; 0]);
        for after in ["x", "ended:", "live:1:2", "ended:-1"] {
            let question = ListQuestion { after: after.into(), ..question.clone() };
            assert!(page(Vec::new(), &history, &question).is_err(), "{after}");
        }
    }

    #[test]
    fn a_retry_is_listed_between_its_archive_and_its_line_in_the_index() {
        let scratch = history_dir();
        let history = History::at(scratch.path());
        index::append(&history, &run(1, RunStatus::Failed)).unwrap();
        std::fs::create_dir_all(history.runs().join("r0001/1")).unwrap();
        let live = [RunSummary { generation: 1, ..run(1, RunStatus::Succeeded) }];
        assert_eq!(pages(&live, &history, &ListQuestion::default()).concat(), ["r0001"]);
    }
}
