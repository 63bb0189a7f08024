//! Finds the run to which the log output of an attempt belongs.
//!
//! Workers label output with a namespace and a fence. Finding the run of an ended attempt takes a
//! scan, so [`OutputOwnerSearch`] examines a bounded number of rows per call.

use std::ops::ControlFlow;

use dagmar_interpreter::state::run::RunRow;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::{Fence, RunId, RunNo, ShortWorkerId, WorkerNo};
use dagmar_types::lease::LogRange;
use dagmar_types::namespace::Namespace;

use crate::state::SchedulerState;

/// An attempt, and the worker that claims to have run it. Older attempts sort first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WorkerAttempt {
    pub fence: Fence,
    pub worker: ShortWorkerId,
    pub namespace: Namespace,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutputOwner {
    pub run: RunId,
    pub generation: u32,
}

/// A search that is done in parts, between which the state may change.
///
/// It examines the leases first and the ended attempts afterwards, so an attempt that ends
/// meanwhile is still found. It finds no owner for an attempt whose run has left the state, or that
/// was leased to another worker.
#[derive(Debug)]
pub struct OutputOwnerSearch {
    pub owners: SortedMap<WorkerAttempt, OutputOwner>,
    unexamined: SortedSet<WorkerAttempt>,
    without_lease: SortedSet<WorkerAttempt>,
    /// Where the search among the ended attempts continues.
    next_run: RunNo,
    next_trial: usize,
}

impl OutputOwnerSearch {
    pub fn new(wanted: SortedSet<WorkerAttempt>) -> Self {
        OutputOwnerSearch {
            owners: SortedMap::new(),
            unexamined: wanted,
            without_lease: SortedSet::new(),
            next_run: RunNo(0),
            next_trial: 0,
        }
    }

    /// Examines up to `rows` rows of the state. Breaks when the search is complete.
    pub fn advance(&mut self, state: &SchedulerState, rows: usize) -> ControlFlow<()> {
        let mut remaining = rows;
        while remaining > 0 {
            if let Some(attempt) = self.unexamined.pop_first() {
                self.examine_lease(state, attempt);
                remaining -= 1;
                continue;
            }
            if self.without_lease.is_empty() {
                return ControlFlow::Break(());
            }

            // Ended attempts have no index by fence, because it would add to the memory of each.
            let Some((_, run_index)) = state.runs.by_number.range(self.next_run..).next() else {
                return ControlFlow::Break(());
            };
            let examined = self.examine_trials(state, state.runs.get(*run_index), remaining);
            // A run without trials costs something too.
            remaining -= examined.max(1);
        }
        ControlFlow::Continue(())
    }

    fn examine_lease(&mut self, state: &SchedulerState, attempt: WorkerAttempt) {
        if let Some(lease) = state.leases.get(attempt.fence)
            && let run = state.runs.get(lease.run_index)
            && attempt_of(state, run, lease.worker, attempt.fence) == attempt
        {
            self.owners.insert(attempt, owner(run));
        } else {
            self.without_lease.insert(attempt);
        }
    }

    fn examine_log(
        &mut self,
        state: &SchedulerState,
        run: &RunRow,
        worker: WorkerNo,
        log: Option<LogRange>,
    ) {
        let Some(log) = log else { return };
        // The fence alone rules out nearly all attempts, without a lookup of their worker.
        let oldest = self.without_lease.first();
        if oldest.is_none_or(|oldest| log.fence < oldest.fence) {
            return;
        }
        let attempt = attempt_of(state, run, worker, log.fence);
        if self.without_lease.remove(&attempt) {
            self.owners.insert(attempt, owner(run));
        }
    }

    /// Examines up to `limit` ended attempts of a run, and returns how many there were.
    fn examine_trials(&mut self, state: &SchedulerState, run: &RunRow, limit: usize) -> usize {
        // The run at which the last part stopped may have been archived since.
        let start = if run.number == self.next_run {
            self.next_trial
        } else {
            0
        };
        let end = run.trials.len().min(start + limit);
        for row in start..end {
            for (worker, log) in run.trials.get(row as u32).logs() {
                self.examine_log(state, run, worker, log);
            }
        }

        if end < run.trials.len() {
            self.next_run = run.number;
            self.next_trial = end;
        } else {
            self.next_run = RunNo(run.number.0 + 1);
            self.next_trial = 0;
        }
        end.saturating_sub(start)
    }
}

fn attempt_of(
    state: &SchedulerState,
    run: &RunRow,
    worker: WorkerNo,
    fence: Fence,
) -> WorkerAttempt {
    WorkerAttempt {
        fence,
        worker: state.workers.id(worker).short(),
        namespace: run.namespace.clone(),
    }
}

fn owner(run: &RunRow) -> OutputOwner {
    OutputOwner {
        run: run.id.clone(),
        generation: run.generation,
    }
}
