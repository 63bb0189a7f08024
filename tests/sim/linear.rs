//! The linearizability checker: a single order of all requests must explain all responses.
//!
//! Runs are checked separately, since no request involves two. The search follows Wing, Gong and
//! Lowe: each request takes effect at one instant between invocation and response. A request
//! without a response takes effect at any later time, or never. A run can end at any time without a
//! request.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use dagmar_common::ids::RunId;
use dagmar_common::record::RunStatus;

/// What a response reveals about one run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObservedResult {
    /// The submission created the run.
    Made,
    /// The submission created nothing, since the name was taken.
    Taken,
    /// The cancel was accepted.
    Cancelled,
    /// The run does not exist, according to a query or a rejected cancel.
    Nothing,
    Running,
    Ended(RunStatus),
}

/// A request with the times of its invocation and its response, if it has one.
#[derive(Clone, Copy, Debug)]
struct Request {
    asked: u64,
    answered: u64,
    saw: ObservedResult,
}

/// A request that is waiting for its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Open(u64);

/// All requests of all clients, in invocation order.
#[derive(Debug, Default)]
pub struct History {
    now: u64,
    runs: BTreeMap<RunId, Vec<Request>>,
    /// Submissions without an answer; each may have created its run.
    open: BTreeMap<Open, RunId>,
}

impl History {
    /// Records a submission of `run`.
    pub fn submits(&mut self, run: &RunId) -> Open {
        let open = self.asks();
        self.open.insert(open, run.clone());
        open
    }

    /// Records any other request. Without a response it has no effect that a client could miss.
    pub fn asks(&mut self) -> Open {
        self.now += 1;
        Open(self.now)
    }

    pub fn answered(&mut self, open: Open, run: &RunId, saw: ObservedResult) {
        self.now += 1;
        self.open.remove(&open);
        let request = Request { asked: open.0, answered: self.now, saw };
        self.runs.entry(run.clone()).or_default().push(request);
    }

    /// The number of answered requests.
    pub fn len(&self) -> usize {
        self.runs.values().map(Vec::len).sum()
    }

    /// Panics if no order of the requests explains the answers.
    pub fn judge(&self) {
        for (run, answered) in &self.runs {
            let unanswered = self.open.iter().filter(|(_, wanted)| may_make(wanted, run));
            let unanswered = unanswered.map(|(open, _)| Request {
                asked: open.0,
                answered: u64::MAX,
                saw: ObservedResult::Made,
            });
            let mut requests = answered.clone();
            requests.extend(unanswered);
            assert!(is_explained(&mut requests), "no order explains run {run}: {requests:?}");
        }
    }
}

/// True if the submission could have created this run: a generated name that is taken gets a
/// suffix.
fn may_make(wanted: &RunId, run: &RunId) -> bool {
    let (wanted, run) = (wanted.as_str(), run.as_str());
    run == wanted || run.strip_prefix(wanted).is_some_and(|rest| rest.starts_with('-'))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Run {
    Absent,
    Running,
    Ended(RunStatus),
}

impl Run {
    /// The state of the run after a request with this answer, or None if the answer is impossible.
    fn after(self, saw: ObservedResult) -> Option<Run> {
        match (self, saw) {
            (Run::Absent, ObservedResult::Made) => Some(Run::Running),
            (Run::Absent, ObservedResult::Nothing) => Some(self),
            (
                Run::Running,
                ObservedResult::Running | ObservedResult::Cancelled | ObservedResult::Taken,
            ) => Some(self),
            (Run::Running, ObservedResult::Ended(status)) => Some(Run::Ended(status)),
            (Run::Ended(_), ObservedResult::Taken) => Some(self),
            (Run::Ended(before), ObservedResult::Ended(status)) if before == status => Some(self),
            _ => None,
        }
    }
}

/// Searches depth first. Each step tries every request that was invoked before the first pending
/// response. A set of requests that failed once is never tried again.
fn is_explained(requests: &mut [Request]) -> bool {
    requests.sort_by_key(|request| request.asked);
    let mut seen: HashSet<(Done, Run)> = HashSet::new();
    let mut ways = vec![(Done::default(), Run::Absent)];
    while let Some((done, run)) = ways.pop() {
        let open = || done.open(requests);
        let Some(first) = open().map(|place| requests[place].answered).min() else {
            return true;
        };
        if first == u64::MAX {
            // All remaining requests have no answer, and need not have happened.
            return true;
        }
        for place in open().take_while(|place| requests[*place].asked < first) {
            let Some(after) = run.after(requests[place].saw) else { continue };
            let way = (done.with(place), after);
            if seen.insert(way.clone()) {
                ways.push(way);
            }
        }
    }
    false
}

/// The requests that took effect: all before an index, and some after it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Done {
    before: usize,
    behind: BTreeSet<usize>,
}

impl Done {
    fn with(&self, place: usize) -> Done {
        let mut done = self.clone();
        done.behind.insert(place);
        while done.behind.remove(&done.before) {
            done.before += 1;
        }
        done
    }

    fn open<'a>(&'a self, requests: &'a [Request]) -> impl Iterator<Item = usize> + 'a {
        (self.before..requests.len()).filter(|place| !self.behind.contains(place))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;

    const ENDED: ObservedResult = ObservedResult::Ended(RunStatus::Succeeded);

    fn check(requests: &[(u64, u64, ObservedResult)], expected: bool) {
        let request = |&(asked, answered, saw)| Request { asked, answered, saw };
        let mut requests: Vec<Request> = requests.iter().map(request).collect();
        assert_eq!(is_explained(&mut requests), expected, "{requests:?}");
    }

    #[test]
    fn sequential_requests_are_explained() {
        check(
            &[
                (1, 2, ObservedResult::Nothing),
                (3, 4, ObservedResult::Made),
                (5, 6, ObservedResult::Running),
            ],
            true,
        );
        check(
            &[
                (1, 2, ObservedResult::Made),
                (3, 4, ENDED),
                (5, 6, ENDED),
                (7, 8, ObservedResult::Taken),
            ],
            true,
        );
        check(
            &[
                (1, 2, ObservedResult::Made),
                (3, 4, ObservedResult::Cancelled),
                (5, 6, ObservedResult::Running),
            ],
            true,
        );
    }

    #[test]
    fn requests_that_overlap_may_have_happened_in_either_order() {
        check(&[(1, 4, ObservedResult::Made), (2, 3, ObservedResult::Nothing)], true);
        check(&[(1, 4, ObservedResult::Made), (2, 3, ObservedResult::Running)], true);
        check(
            &[
                (1, 6, ObservedResult::Made),
                (2, 3, ObservedResult::Running),
                (4, 5, ObservedResult::Nothing),
            ],
            false,
        );
    }

    #[test]
    fn an_answer_from_an_old_state_is_found() {
        check(&[(1, 2, ObservedResult::Made), (3, 4, ObservedResult::Nothing)], false);
        check(
            &[(1, 2, ObservedResult::Made), (3, 4, ENDED), (5, 6, ObservedResult::Running)],
            false,
        );
        check(
            &[(1, 2, ObservedResult::Made), (3, 4, ENDED), (5, 6, ObservedResult::Cancelled)],
            false,
        );
    }

    #[test]
    fn a_run_without_a_submission_and_a_name_given_twice_are_found() {
        check(&[(1, 2, ObservedResult::Running)], false);
        check(&[(1, 2, ObservedResult::Taken)], false);
        check(&[(1, 2, ObservedResult::Made), (3, 4, ObservedResult::Made)], false);
        let failed = ObservedResult::Ended(RunStatus::Failed);
        check(&[(1, 2, ObservedResult::Made), (3, 4, ENDED), (5, 6, failed)], false);
    }

    #[test]
    fn a_request_without_an_answer_may_take_effect_late_or_never() {
        let never = u64::MAX;
        check(&[(1, never, ObservedResult::Made), (2, 3, ObservedResult::Nothing)], true);
        check(
            &[
                (1, never, ObservedResult::Made),
                (2, 3, ObservedResult::Nothing),
                (4, 5, ObservedResult::Running),
            ],
            true,
        );
        check(&[(4, never, ObservedResult::Made), (2, 3, ObservedResult::Running)], false);
    }

    #[test]
    fn a_history_is_checked_run_by_run() {
        let named = RunId::new;
        let mut history = History::default();
        let lost = history.submits(&named("brave-otter"));
        let look = history.asks();
        history.answered(look, &named("brave-otter-2"), ObservedResult::Running);
        history.judge();
        assert_eq!(history.len(), 1);
        history.answered(lost, &named("brave-otter"), ObservedResult::Made);
        let judged = std::panic::catch_unwind(|| history.judge());
        assert!(judged.is_err(), "nobody made brave-otter-2");
    }

    /// The search agrees with a brute-force check of all orders.
    #[test]
    fn the_search_finds_an_order_exactly_if_there_is_one() {
        let mut random = Random::new(7);
        let mut explained = 0;
        for _ in 0..4_000 {
            let requests = drawn(&mut random);
            let expected = some_order(&requests, Run::Absent);
            assert_eq!(is_explained(&mut requests.clone()), expected, "{requests:?}");
            explained += u32::from(expected);
        }
        assert!((400..3_600).contains(&explained), "{explained} of 4,000 are explained");
    }

    fn drawn(random: &mut Random) -> Vec<Request> {
        let mut moments: Vec<u64> = (1..=12).collect();
        let mut moment = |random: &mut Random| moments.remove(random.below(moments.len()));
        let answers = [
            ObservedResult::Made,
            ObservedResult::Made,
            ObservedResult::Running,
            ObservedResult::Nothing,
            ENDED,
            ObservedResult::Taken,
        ];
        let request = |_| {
            let (one, other) = (moment(random), moment(random));
            let (asked, answered) = (one.min(other), one.max(other));
            let saw = random.pick(&answers);
            let is_lost = saw == ObservedResult::Made && random.chance(1, 3);
            Request { asked, answered: if is_lost { u64::MAX } else { answered }, saw }
        };
        (0..5).map(request).collect()
    }

    fn some_order(left: &[Request], run: Run) -> bool {
        let Some(first) = left.iter().map(|request| request.answered).min() else { return true };
        first == u64::MAX
            || left.iter().enumerate().any(|(place, request)| {
                let mut rest = left.to_vec();
                rest.remove(place);
                request.asked < first
                    && run.after(request.saw).is_some_and(|run| some_order(&rest, run))
            })
    }
}
