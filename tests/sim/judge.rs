//! The lease checker: asserts the invariants that must hold in every history, whatever fails.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dagmar_common::graph::amount_of;
use dagmar_common::ids::{Fence, RunId, RunNo};
use dagmar_common::lease::{Ending, ExitReason, Outcome, Start, ToWorker};
use dagmar_common::limits::CRASH_LIMIT;
use dagmar_common::record::NodeStatus;
use dagmar_coordinator_core::ask::WorkerView;
use dagmar_coordinator_core::command::{Batch, Command};
use dagmar_coordinator_core::effect::{Effect, RunEvent};
use dagmar_coordinator_core::leader::CloseReason;
use dagmar_worker_core::Leaving;

use crate::executor::Attempt;

/// Far more grants than the failures of one simulation can cause for one attempt.
const GRANTS_MAX: u32 = 200;

/// One entry, as the checkers see it.
pub struct Entry<'a> {
    pub batch: &'a Batch,
    pub effects: &'a [Effect],
}

#[derive(Debug, Default)]
pub struct Judge {
    attempts: BTreeMap<Fence, Attempt>,
    recorded: BTreeMap<Attempt, Outcome>,
    succeeded: BTreeSet<(RunNo, Arc<str>)>,
    answered: BTreeSet<Fence>,
    ran_once: BTreeMap<Attempt, Fence>,
    /// The latest fence of each attempt that only an outcome can end.
    latest: BTreeMap<Attempt, Fence>,
    /// The number of grants of each attempt; too many end it.
    grants: BTreeMap<Attempt, u32>,
    run_ids: BTreeMap<RunNo, RunId>,
    /// Runs that are cancelled or gone: their trials may end without an outcome.
    stopped: BTreeSet<RunId>,
    /// Runs whose time limit is over: some of their trials may end without an outcome.
    cancelled: BTreeSet<RunNo>,
    pub outcomes: u64,
}

impl Judge {
    /// Records a start message to a worker, which associates the fence with a trial.
    pub fn sent(&mut self, start: &Start) {
        let name = &start.name;
        let step = (name.run, name.path.clone());
        assert!(!self.succeeded.contains(&step), "{step:?} succeeded and is started again");
        let attempt = (name.run, name.path.clone(), name.attempt);
        let before = self.attempts.insert(start.fence, attempt.clone());
        assert!(before.is_none_or(|before| before == attempt), "fence {} twice", start.fence);
    }

    /// Records a grant. From now on, every outcome under an older fence is stale.
    pub fn granted(&mut self, start: &Start) {
        let name = &start.name;
        let attempt = (name.run, name.path.clone(), name.attempt);
        let grants = self.grants.entry(attempt.clone()).or_default();
        *grants += 1;
        assert!(*grants < GRANTS_MAX, "{attempt:?} is granted again and again");
        let may_end_otherwise = start.task.care.once || *grants >= u32::from(CRASH_LIMIT);
        match may_end_otherwise || self.stopped.contains(&name.run_id) {
            true => self.latest.remove(&attempt),
            false => self.latest.insert(attempt, start.fence),
        };
        self.run_ids.insert(name.run, name.run_id.clone());
    }

    /// Asserts that a worker has the capacity for all of its leases. `leases` are their start
    /// messages, each with whether it must run alone.
    pub fn placed(&self, worker: &WorkerView<'_>, leases: &[(Start, bool)]) {
        let is_one_alone = leases.iter().any(|(_, is_alone)| *is_alone);
        assert!(!is_one_alone || leases.len() == 1, "{} runs more than one alone", worker.name);
        let mut taken: BTreeMap<&str, u64> = BTreeMap::new();
        for (start, _) in leases {
            assert!(start.task.placement.allows(worker.labels), "{} lacks a label", worker.name);
            for (name, amount) in &start.task.placement.amounts {
                *taken.entry(name).or_default() += amount;
            }
        }
        for (name, amount) in taken {
            let all = amount_of(worker.resources, name);
            assert!(amount <= all, "{} has {all} {name} and runs {amount}", worker.name);
        }
    }

    /// Asserts that rejecting an outcome was correct. The latest fence of an attempt without an
    /// outcome always counts, leased or not.
    fn refused(&self, fence: Fence) {
        let latest = self.latest.iter().find(|(_, latest)| **latest == fence);
        let Some((attempt, _)) = latest else { return };
        let is_stopped = self.run_ids.get(&attempt.0).is_none_or(|run| self.stopped.contains(run));
        let is_stopped = is_stopped || self.cancelled.contains(&attempt.0);
        let is_recorded = self.recorded.contains_key(attempt);
        assert!(is_stopped || is_recorded, "the outcome of {attempt:?} under {fence} is refused");
    }

    /// Asserts that no exclusive trial has two processes at one moment, on any hosts.
    pub fn exclusive<'a>(&self, alive: impl Iterator<Item = (RunNo, &'a Arc<str>)>) {
        let mut seen = BTreeSet::new();
        for one in alive {
            assert!(seen.insert(one), "{one:?} is exclusive and has two processes");
        }
    }

    /// Records a process of an at-most-once trial.
    pub fn ran_once(&mut self, attempt: Attempt, fence: Fence) {
        let before = self.ran_once.insert(attempt.clone(), fence);
        assert_eq!(before, None, "{attempt:?} is started twice, the second time as {fence}");
    }

    pub fn applied(&mut self, entry: &Entry<'_>) {
        let mut answers: BTreeMap<Fence, bool> = BTreeMap::new();
        for effect in entry.effects {
            match effect {
                Effect::Recorded { fence, .. } => {
                    answers.insert(*fence, true);
                    self.answered.insert(*fence);
                }
                Effect::Refused { fence, .. } => {
                    answers.insert(*fence, false);
                    self.answered.insert(*fence);
                }
                Effect::Event(RunEvent::Node { run, status: NodeStatus::Cancelled, .. }) => {
                    self.cancelled.insert(*run);
                }
                _ => {}
            }
        }
        for command in &entry.batch.commands {
            let outcomes = match command {
                Command::Outcomes { outcomes, .. } => outcomes,
                Command::Cancel { run, .. } | Command::Archived { run } => {
                    self.stopped.insert(run.clone());
                    continue;
                }
                _ => continue,
            };
            for outcome in outcomes {
                match answers.get(&outcome.fence) {
                    Some(true) => self.recorded(outcome),
                    Some(false) => self.refused(outcome.fence),
                    None => {}
                }
            }
        }
    }

    fn recorded(&mut self, outcome: &Outcome) {
        let fence = outcome.fence;
        let ours = [15, 9].map(|signal| Ending::Failed(ExitReason::Signal(signal)));
        assert!(!ours.contains(&outcome.ending), "our own kill is recorded for fence {fence}");
        let Some(attempt) = self.attempts.get(&fence) else {
            panic!("fence {fence} has an outcome and was never sent");
        };
        if let Some(before) = self.recorded.get(attempt) {
            assert_eq!(before, outcome, "{attempt:?} has two outcomes");
            return;
        }
        self.outcomes += 1;
        if outcome.ending == Ending::Succeeded {
            self.succeeded.insert((attempt.0, attempt.1.clone()));
        }
        self.recorded.insert(attempt.clone(), outcome.clone());
    }

    /// Path, attempt and outcome of every recorded trial of a run.
    pub fn outcomes_of(&self, run: RunNo) -> impl Iterator<Item = (&Arc<str>, u32, &Outcome)> {
        let from = (run, Arc::from(""), 0);
        let recorded = self.recorded.range(from..).take_while(move |(at, _)| at.0 == run);
        recorded.map(|((_, path, attempt), outcome)| (path, *attempt, outcome))
    }

    /// Asserts that every answer to a worker is in the log. Returns of an older incarnation need no
    /// entry.
    pub fn delivered(&self, message: &ToWorker) {
        if let ToWorker::Recorded(fences) = message {
            for fence in fences {
                assert!(self.answered.contains(fence), "fence {fence} is answered out of thin air");
            }
        }
    }

    /// Asserts that no stream was closed for lost messages, since simulated streams lose none.
    pub fn leader_closed(&self, why: CloseReason) {
        assert!(
            !matches!(why, CloseReason::OutOfOrder | CloseReason::ChecksumMismatch),
            "closed: {why:?}"
        );
    }

    pub fn worker_left(&self, why: Leaving) {
        assert_ne!(why, Leaving::OutOfOrder);
    }
}

#[cfg(test)]
mod tests {
    use dagmar_common::graph::ExecutionGuarantees;

    use super::*;
    use crate::scenario::agents::start;

    #[test]
    #[should_panic(expected = "is exclusive and has two processes")]
    fn two_processes_of_an_exclusive_trial() {
        let path = Arc::from("a");
        Judge::default().exclusive([(RunNo(1), &path), (RunNo(1), &path)].into_iter());
    }

    #[test]
    #[should_panic(expected = "is started twice")]
    fn an_at_most_once_trial_that_runs_twice() {
        let (mut judge, attempt) = (Judge::default(), (RunNo(1), Arc::from("a"), 1));
        judge.ran_once(attempt.clone(), Fence(1));
        judge.ran_once(attempt, Fence(2));
    }

    #[test]
    #[should_panic(expected = "is granted again and again")]
    fn a_lease_that_is_granted_again_for_ever() {
        let (mut judge, start) = (Judge::default(), start(ExecutionGuarantees::default()));
        (0..GRANTS_MAX).for_each(|_| judge.granted(&start));
    }

    #[test]
    #[should_panic(expected = "closed: OutOfOrder")]
    fn a_stream_that_reorders() {
        Judge::default().leader_closed(CloseReason::OutOfOrder);
    }
}
