//! The linearizability checker: a single order of all requests must explain all responses.
//!
//! Runs are checked separately, since no request involves two. The search follows Wing, Gong and
//! Lowe: each request takes effect at one instant between invocation and response. A request
//! without a response takes effect at any later time, or never. A run can end at any time without a
//! request.

use std::collections::HashSet;

use dagmar_run_log::RunStatus;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::RunId;

/// What a response reveals about one run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObservedResult {
    /// The submission created the run.
    Created,
    /// The submission created nothing, since the name was taken.
    AlreadyExists,
    /// The cancel was accepted.
    Cancelled,
    /// The run does not exist, according to a query or a rejected cancel.
    NotFound,
    Running,
    Ended(RunStatus),
}

/// A request with the times of its invocation and its response, if it has one.
#[derive(Clone, Copy, Debug)]
struct Operation {
    invoked_at: u64,
    returned_at: u64,
    result: ObservedResult,
}

/// A request that is waiting for its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Invocation(u64);

/// All requests of all clients, in invocation order.
#[derive(Debug, Default)]
pub struct History {
    now: u64,
    runs: SortedMap<RunId, Vec<Operation>>,
    /// Submissions without an answer; each may have created its run.
    pending_submissions: SortedMap<Invocation, RunId>,
}

impl History {
    /// Records a submission of `run`.
    pub fn invoke_submit(&mut self, run: &RunId) -> Invocation {
        let invocation = self.invoke();
        self.pending_submissions.insert(invocation, run.clone());
        invocation
    }

    /// Records any other request. Without a response it has no effect that a client could miss.
    pub fn invoke(&mut self) -> Invocation {
        self.now += 1;
        Invocation(self.now)
    }

    pub fn complete(&mut self, invocation: Invocation, run: &RunId, result: ObservedResult) {
        self.now += 1;
        self.pending_submissions.remove(&invocation);
        let operation = Operation {
            invoked_at: invocation.0,
            returned_at: self.now,
            result,
        };
        self.runs.entry(run.clone()).or_default().push(operation);
    }

    /// The number of answered requests.
    pub fn len(&self) -> usize {
        self.runs.values().map(Vec::len).sum()
    }

    /// Panics if the history of any run is not linearizable.
    pub fn assert_linearizable(&self) {
        for (run, completed) in &self.runs {
            let pending = self
                .pending_submissions
                .iter()
                .filter(|(_, requested)| may_create(requested, run));
            let pending = pending.map(|(invocation, _)| Operation {
                invoked_at: invocation.0,
                returned_at: u64::MAX,
                result: ObservedResult::Created,
            });
            let mut operations = completed.clone();
            operations.extend(pending);
            assert!(
                is_linearizable(&mut operations),
                "history of run {run} is not linearizable: {operations:?}"
            );
        }
    }
}

/// True if the submission could have created this run: a generated name that is taken gets a
/// suffix.
fn may_create(requested: &RunId, run: &RunId) -> bool {
    let requested = requested.as_str();
    let run = run.as_str();
    run == requested
        || run
            .strip_prefix(requested)
            .is_some_and(|rest| rest.starts_with('-'))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum RunModel {
    Absent,
    Running,
    Ended(RunStatus),
}

impl RunModel {
    /// The state of the run after a request with this answer, or None if the answer is impossible.
    fn step(self, result: ObservedResult) -> Option<RunModel> {
        match (self, result) {
            (RunModel::Absent, ObservedResult::Created) => Some(RunModel::Running),
            (RunModel::Absent, ObservedResult::NotFound) => Some(self),
            (
                RunModel::Running,
                ObservedResult::Running | ObservedResult::Cancelled | ObservedResult::AlreadyExists,
            ) => Some(self),
            (RunModel::Running, ObservedResult::Ended(status)) => Some(RunModel::Ended(status)),
            (RunModel::Ended(_), ObservedResult::AlreadyExists) => Some(self),
            (RunModel::Ended(previous), ObservedResult::Ended(status)) if previous == status => {
                Some(self)
            }
            _ => None,
        }
    }
}

/// Searches depth first. Each step tries every request that was invoked before the first pending
/// response. A set of requests that failed once is never tried again.
fn is_linearizable(operations: &mut [Operation]) -> bool {
    operations.sort_by_key(|operation| operation.invoked_at);
    let mut visited: HashSet<(Linearized, RunModel)> = HashSet::new();
    let mut stack = vec![(Linearized::default(), RunModel::Absent)];
    while let Some((linearized, run)) = stack.pop() {
        let remaining = || linearized.remaining(operations);
        let Some(first) = remaining().map(|index| operations[index].returned_at).min() else {
            return true;
        };
        if first == u64::MAX {
            // All remaining requests have no answer, and need not have happened.
            return true;
        }

        for index in remaining().take_while(|index| operations[*index].invoked_at < first) {
            let Some(after) = run.step(operations[index].result) else {
                continue;
            };
            let candidate = (linearized.with(index), after);
            if visited.insert(candidate.clone()) {
                stack.push(candidate);
            }
        }
    }
    false
}

/// The requests that took effect: all before an index, and some after it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Linearized {
    prefix_len: usize,
    beyond_prefix: SortedSet<usize>,
}

impl Linearized {
    fn with(&self, index: usize) -> Linearized {
        let mut linearized = self.clone();
        linearized.beyond_prefix.insert(index);
        while linearized.beyond_prefix.remove(&linearized.prefix_len) {
            linearized.prefix_len += 1;
        }
        linearized
    }

    fn remaining<'a>(&'a self, operations: &'a [Operation]) -> impl Iterator<Item = usize> + 'a {
        (self.prefix_len..operations.len()).filter(|index| !self.beyond_prefix.contains(index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;

    const ENDED: ObservedResult = ObservedResult::Ended(RunStatus::Succeeded);

    fn check(operations: &[(u64, u64, ObservedResult)], expected: bool) {
        let operation = |&(invoked_at, returned_at, result)| Operation {
            invoked_at,
            returned_at,
            result,
        };
        let mut operations: Vec<Operation> = operations.iter().map(operation).collect();
        assert_eq!(is_linearizable(&mut operations), expected, "{operations:?}");
    }

    #[test]
    fn sequential_operations_are_linearizable() {
        check(
            &[
                (1, 2, ObservedResult::NotFound),
                (3, 4, ObservedResult::Created),
                (5, 6, ObservedResult::Running),
            ],
            true,
        );
        check(
            &[
                (1, 2, ObservedResult::Created),
                (3, 4, ENDED),
                (5, 6, ENDED),
                (7, 8, ObservedResult::AlreadyExists),
            ],
            true,
        );
        check(
            &[
                (1, 2, ObservedResult::Created),
                (3, 4, ObservedResult::Cancelled),
                (5, 6, ObservedResult::Running),
            ],
            true,
        );
    }

    #[test]
    fn concurrent_operations_may_take_effect_in_either_order() {
        check(
            &[
                (1, 4, ObservedResult::Created),
                (2, 3, ObservedResult::NotFound),
            ],
            true,
        );
        check(
            &[
                (1, 4, ObservedResult::Created),
                (2, 3, ObservedResult::Running),
            ],
            true,
        );
        check(
            &[
                (1, 6, ObservedResult::Created),
                (2, 3, ObservedResult::Running),
                (4, 5, ObservedResult::NotFound),
            ],
            false,
        );
    }

    #[test]
    fn detects_a_stale_read() {
        check(
            &[
                (1, 2, ObservedResult::Created),
                (3, 4, ObservedResult::NotFound),
            ],
            false,
        );
        check(
            &[
                (1, 2, ObservedResult::Created),
                (3, 4, ENDED),
                (5, 6, ObservedResult::Running),
            ],
            false,
        );
        check(
            &[
                (1, 2, ObservedResult::Created),
                (3, 4, ENDED),
                (5, 6, ObservedResult::Cancelled),
            ],
            false,
        );
    }

    #[test]
    fn detects_phantom_and_duplicate_runs() {
        check(&[(1, 2, ObservedResult::Running)], false);
        check(&[(1, 2, ObservedResult::AlreadyExists)], false);
        check(
            &[
                (1, 2, ObservedResult::Created),
                (3, 4, ObservedResult::Created),
            ],
            false,
        );
        let failed = ObservedResult::Ended(RunStatus::Failed);
        check(
            &[
                (1, 2, ObservedResult::Created),
                (3, 4, ENDED),
                (5, 6, failed),
            ],
            false,
        );
    }

    #[test]
    fn a_pending_operation_may_take_effect_late_or_never() {
        let never = u64::MAX;
        check(
            &[
                (1, never, ObservedResult::Created),
                (2, 3, ObservedResult::NotFound),
            ],
            true,
        );
        check(
            &[
                (1, never, ObservedResult::Created),
                (2, 3, ObservedResult::NotFound),
                (4, 5, ObservedResult::Running),
            ],
            true,
        );
        check(
            &[
                (4, never, ObservedResult::Created),
                (2, 3, ObservedResult::Running),
            ],
            false,
        );
    }

    #[test]
    fn a_history_is_checked_run_by_run() {
        let named = RunId::new;
        let mut history = History::default();
        let lost = history.invoke_submit(&named("brave-otter"));
        let query = history.invoke();
        history.complete(query, &named("brave-otter-2"), ObservedResult::Running);
        history.assert_linearizable();
        assert_eq!(history.len(), 1);
        history.complete(lost, &named("brave-otter"), ObservedResult::Created);
        let result = std::panic::catch_unwind(|| history.assert_linearizable());
        assert!(result.is_err(), "no submission created brave-otter-2");
    }

    /// The search agrees with a brute-force check of all orders.
    #[test]
    fn the_search_agrees_with_brute_force() {
        let mut random = Random::new(7);
        let mut linearizable = 0;
        for _ in 0..4_000 {
            let operations = draw_history(&mut random);
            let expected = brute_force(&operations, RunModel::Absent);
            assert_eq!(
                is_linearizable(&mut operations.clone()),
                expected,
                "{operations:?}"
            );
            linearizable += u32::from(expected);
        }

        assert!(
            (400..3_600).contains(&linearizable),
            "{linearizable} of 4,000 are linearizable"
        );
    }

    fn draw_history(random: &mut Random) -> Vec<Operation> {
        let mut moments: Vec<u64> = (1..=12).collect();
        let mut moment = |random: &mut Random| moments.remove(random.below(moments.len()));
        let results = [
            ObservedResult::Created,
            ObservedResult::Created,
            ObservedResult::Running,
            ObservedResult::NotFound,
            ENDED,
            ObservedResult::AlreadyExists,
        ];
        let operation = |_| {
            let first = moment(random);
            let second = moment(random);
            let invoked_at = first.min(second);
            let returned_at = first.max(second);
            let result = random.pick(&results);
            let is_lost = result == ObservedResult::Created && random.chance(1, 3);
            Operation {
                invoked_at,
                returned_at: if is_lost { u64::MAX } else { returned_at },
                result,
            }
        };
        (0..5).map(operation).collect()
    }

    fn brute_force(remaining: &[Operation], run: RunModel) -> bool {
        let Some(first) = remaining
            .iter()
            .map(|operation| operation.returned_at)
            .min()
        else {
            return true;
        };
        first == u64::MAX
            || remaining.iter().enumerate().any(|(index, operation)| {
                let mut rest = remaining.to_vec();
                rest.remove(index);
                operation.invoked_at < first
                    && run
                        .step(operation.result)
                        .is_some_and(|run| brute_force(&rest, run))
            })
    }
}
