//! The lease checker: asserts the invariants that must hold in every history, whatever fails.

use std::sync::Arc;

use dagmar_leases::DisconnectReason;
use dagmar_run_log::NodeStatus;
use dagmar_scheduler::query::WorkerView;
use dagmar_state_machine::command::{Command, CommandBatch};
use dagmar_state_machine::leader::CloseReason;
use dagmar_state_types::effect::{Effect, RunEvent};
use dagmar_state_types::reply::Reply;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::{GPU_SHARE, GPUS, WHOLE_GPU, amount_of};
use dagmar_types::ids::{Fence, RequestId, RunId, RunNo, WorkerId};
use dagmar_types::lease::{ExitReason, Outcome, StartTrial, ToWorker, TrialStatus};
use dagmar_types::limits::CRASH_LIMIT;

use crate::evictions::Evictions;
use crate::executor::Attempt;

/// Far more grants than the failures of one simulation can cause for one attempt.
const GRANTS_MAX: u32 = 200;

/// One entry, as the checkers see it.
pub struct Entry<'a> {
    pub batch: &'a CommandBatch,
    pub effects: &'a [Effect],
}

#[derive(Debug, Default)]
pub struct LeaseChecker {
    attempts: SortedMap<Fence, Attempt>,
    recorded: SortedMap<Attempt, Outcome>,
    succeeded: SortedSet<(RunNo, Arc<str>)>,
    acknowledged: SortedSet<Fence>,
    /// Expired leases that their worker could not get back, for example because of a quota.
    killed: SortedSet<Fence>,
    at_most_once_starts: SortedMap<Attempt, Fence>,
    /// The latest fence of each attempt that only an outcome can end.
    latest_fences: SortedMap<Attempt, Fence>,
    /// The number of grants of each attempt; too many end it.
    grants: SortedMap<Attempt, u32>,
    run_ids: SortedMap<RunNo, RunId>,
    /// Runs that are cancelled or gone: their trials may end without an outcome.
    stopped: SortedSet<RunId>,
    /// Runs whose time limit is over: some of their trials may end without an outcome.
    cancelled: SortedSet<RunNo>,
    retries: SortedSet<RequestId>,
    /// Workers whose outcomes no longer count.
    removed: SortedSet<WorkerId>,
    evictions: Evictions,
    pub outcomes: u64,
}

impl LeaseChecker {
    /// Records a start message to a worker, which associates the fence with a trial.
    pub fn on_start_sent(&mut self, start: &StartTrial) {
        let name = &start.name;
        let step = (name.run, name.path.clone());
        assert!(
            !self.succeeded.contains(&step),
            "{step:?} succeeded and is started again"
        );

        let attempt = (name.run, name.path.clone(), name.attempt);
        let previous = self.attempts.insert(start.fence, attempt.clone());
        assert!(
            previous.is_none_or(|previous| previous == attempt),
            "fence {} twice",
            start.fence
        );
    }

    /// Records a grant. From now on, every outcome under an older fence is stale.
    pub fn on_grant(&mut self, start: &StartTrial) {
        let name = &start.name;
        let attempt = (name.run, name.path.clone(), name.attempt);
        let grants = self.grants.entry(attempt.clone()).or_default();
        *grants += 1;
        assert!(*grants < GRANTS_MAX, "{attempt:?} is granted endlessly");

        let may_end_otherwise =
            start.task.guarantees.at_most_once || *grants >= u32::from(CRASH_LIMIT);
        if may_end_otherwise || self.stopped.contains(&name.run_id) {
            self.latest_fences.remove(&attempt)
        } else {
            self.latest_fences.insert(attempt, start.fence)
        };
        self.run_ids.insert(name.run, name.run_id.clone());
        self.evictions.on_grant(start);
    }

    /// Asserts that a worker has the capacity for all of its leases. `leases` are their start
    /// messages, each with whether it must run alone.
    pub fn check_placement(&self, worker: &WorkerView<'_>, leases: &[(StartTrial, bool)]) {
        let has_isolated = leases.iter().any(|(_, is_alone)| *is_alone);
        assert!(
            !has_isolated || leases.len() == 1,
            "{} shares an isolated trial",
            worker.name
        );

        let mut used: SortedMap<&str, u64> = SortedMap::new();
        let mut shared_gpus = SortedMap::new();
        let mut processes: SortedMap<Fence, Vec<&StartTrial>> = SortedMap::new();
        for (start, _) in leases {
            let process = start.process.unwrap_or(start.fence);
            processes.entry(process).or_default().push(start);
        }
        for trials in processes.values() {
            // A process occupies resources once, also if it has prefetched a lease.
            let start = trials[0];
            let is_alike = |other: &&StartTrial| {
                other.task.placement == start.task.placement && other.shared_gpu == start.shared_gpu
            };
            let leases_max = start.task.concurrency().unwrap_or(2) as usize;
            assert!(
                trials.len() <= leases_max && trials.iter().all(is_alike),
                "{} overfills a process",
                worker.name
            );
            assert!(
                start.task.placement.allows(worker.labels),
                "{} lacks a label",
                worker.name
            );
            for (name, amount) in &start.task.placement.amounts {
                if name == GPU_SHARE {
                    let device = (start.shared_gpu, &start.name.namespace);
                    *shared_gpus.entry(device).or_insert(0) += amount;
                } else {
                    *used.entry(name).or_default() += amount;
                }
            }
        }

        for millis in shared_gpus.into_values() {
            assert!(millis <= WHOLE_GPU, "{} overfills a GPU", worker.name);
            *used.entry(GPUS).or_default() += 1;
        }

        for (name, amount) in used {
            let capacity = amount_of(worker.resources, name);
            assert!(
                amount <= capacity,
                "{} has {capacity} {name} and runs {amount}",
                worker.name
            );
        }
    }

    /// Asserts that rejecting an outcome was correct. The latest fence of an attempt without an
    /// outcome always counts, leased or not.
    fn check_rejection(&self, fence: Fence) {
        let latest = self
            .latest_fences
            .iter()
            .find(|(_, latest)| **latest == fence);
        let Some((attempt, _)) = latest else { return };
        let is_stopped = self
            .run_ids
            .get(&attempt.0)
            .is_none_or(|run| self.stopped.contains(run));
        let is_stopped = is_stopped || self.cancelled.contains(&attempt.0);
        let is_recorded = self.recorded.contains_key(attempt);
        assert!(
            is_stopped || is_recorded,
            "the outcome of {attempt:?} under {fence} is refused"
        );
    }

    /// Asserts that no exclusive trial has two processes at one moment, on any hosts.
    pub fn check_exclusive<'a>(&self, alive: impl Iterator<Item = (RunNo, &'a Arc<str>)>) {
        let mut seen = SortedSet::new();
        for trial in alive {
            assert!(
                seen.insert(trial),
                "{trial:?} is exclusive and has two processes"
            );
        }
    }

    /// Records a process of an at-most-once trial.
    pub fn on_at_most_once_start(&mut self, attempt: Attempt, fence: Fence) {
        let previous = self.at_most_once_starts.insert(attempt.clone(), fence);
        assert_eq!(
            previous, None,
            "{attempt:?} is started twice, the second time as {fence}"
        );
    }

    /// Clients name failed steps, but another client's retry may fix one before the request arrives.
    /// If its item has failed all the same, the named step and its dependents run again.
    pub fn on_replies(&mut self, batch: &CommandBatch, replies: &[Reply]) {
        for (command, reply) in batch.commands.iter().zip(replies) {
            self.evictions.on_command(command, reply);
            if let (Command::RemoveWorker { worker }, Reply::Done) = (command, reply) {
                self.removed.insert(*worker);
            }
            let (Command::RetryStep(retry), Reply::Done) = (command, reply) else {
                continue;
            };

            let run = self
                .run_ids
                .iter()
                .rfind(|(_, id)| **id == retry.run)
                .map(|(run, _)| *run);
            let Some(run) = run else {
                continue;
            };
            if !self.retries.insert(retry.request) {
                continue;
            }

            if self.succeeded.contains(&(run, retry.path.as_str().into())) {
                let outermost = retry.path.split('.').next();
                self.succeeded
                    .retain(|(other, path)| *other != run || path.split('.').next() != outermost);
            }
        }
    }

    pub fn is_killed(&self, fence: Fence) -> bool {
        self.killed.contains(&fence)
    }

    pub fn on_applied(&mut self, entry: &Entry<'_>) {
        let mut verdicts: SortedMap<Fence, bool> = SortedMap::new();
        for effect in entry.effects {
            match effect {
                Effect::Recorded { fence, .. } => {
                    verdicts.insert(*fence, true);
                    self.acknowledged.insert(*fence);
                }
                Effect::Refused { fence, .. } => {
                    verdicts.insert(*fence, false);
                    self.acknowledged.insert(*fence);
                }
                Effect::Cancel { fence, .. } => self.evictions.on_cancel(*fence),
                Effect::Kill { fence, .. } => {
                    self.killed.insert(*fence);
                }
                Effect::Event(RunEvent::Node {
                    run,
                    status: NodeStatus::Cancelled,
                    ..
                }) => {
                    self.cancelled.insert(*run);
                }
                _ => {}
            }
        }

        for command in &entry.batch.commands {
            let (worker, outcomes) = match command {
                Command::Outcomes { worker, outcomes } => (worker, outcomes),
                Command::Cancel { run, .. } => {
                    self.stopped.insert(run.clone());
                    continue;
                }
                Command::Archived { runs, .. } => {
                    let ids = runs.iter().filter_map(|run| self.run_ids.get(run));
                    self.stopped.extend(ids.cloned());
                    continue;
                }
                _ => continue,
            };
            for outcome in outcomes {
                match verdicts.get(&outcome.fence) {
                    Some(true) if self.confirms_eviction(outcome) => {
                        self.latest_fences
                            .retain(|_, latest| *latest != outcome.fence);
                    }
                    Some(true) => self.on_recorded(outcome),
                    Some(false) if self.removed.contains(worker) => {}
                    Some(false) => self.check_rejection(outcome.fence),
                    None => {}
                }
            }
        }
    }

    fn confirms_eviction(&self, outcome: &Outcome) -> bool {
        outcome.status == TrialStatus::Cancelled && self.evictions.contains(outcome.fence)
    }

    fn on_recorded(&mut self, outcome: &Outcome) {
        let fence = outcome.fence;
        let own_kills = [15, 9].map(|signal| TrialStatus::Failed(ExitReason::Signal(signal)));
        assert!(
            !own_kills.contains(&outcome.status),
            "a kill by the worker is recorded for fence {fence}"
        );

        let Some(attempt) = self.attempts.get(&fence) else {
            panic!("fence {fence} has an outcome and was never sent");
        };
        if let Some(previous) = self.recorded.get(attempt) {
            assert_eq!(previous, outcome, "{attempt:?} has two outcomes");
            return;
        }

        self.outcomes += 1;
        if outcome.status == TrialStatus::Succeeded {
            self.succeeded.insert((attempt.0, attempt.1.clone()));
        }
        self.recorded.insert(attempt.clone(), outcome.clone());
    }

    /// Path, attempt and outcome of every recorded trial of a run.
    pub fn outcomes_of(&self, run: RunNo) -> impl Iterator<Item = (&Arc<str>, u32, &Outcome)> {
        let from = (run, Arc::from(""), 0);
        let recorded = self
            .recorded
            .range(from..)
            .take_while(move |(at, _)| at.0 == run);
        recorded.map(|((_, path, attempt), outcome)| (path, *attempt, outcome))
    }

    /// Asserts that every answer to a worker is in the log. Returns of an older incarnation need no
    /// entry.
    pub fn check_delivery(&self, message: &ToWorker) {
        if let ToWorker::Recorded(fences) = message {
            for fence in fences {
                assert!(
                    self.acknowledged.contains(fence),
                    "fence {fence} is acknowledged without an entry"
                );
            }
        }
    }

    /// Asserts that no stream was closed for lost messages, since simulated streams lose none.
    pub fn check_leader_close(&self, reason: CloseReason) {
        assert!(
            !matches!(
                reason,
                CloseReason::OutOfOrder | CloseReason::ChecksumMismatch
            ),
            "closed: {reason:?}"
        );
    }

    pub fn check_worker_close(&self, reason: DisconnectReason) {
        assert_ne!(reason, DisconnectReason::OutOfOrder);
    }
}

#[cfg(test)]
mod tests {
    use dagmar_types::graph::ExecutionGuarantees;

    use super::*;
    use crate::scenario::agents::start_message;

    #[test]
    #[should_panic(expected = "is exclusive and has two processes")]
    fn detects_two_processes_of_an_exclusive_trial() {
        let path = Arc::from("a");
        LeaseChecker::default().check_exclusive([(RunNo(1), &path), (RunNo(1), &path)].into_iter());
    }

    #[test]
    #[should_panic(expected = "is started twice")]
    fn detects_an_at_most_once_trial_that_runs_twice() {
        let mut lease_checker = LeaseChecker::default();
        let attempt = (RunNo(1), Arc::from("a"), 1);
        lease_checker.on_at_most_once_start(attempt.clone(), Fence(1));
        lease_checker.on_at_most_once_start(attempt, Fence(2));
    }

    #[test]
    #[should_panic(expected = "is granted endlessly")]
    fn detects_endless_grants_of_one_attempt() {
        let mut lease_checker = LeaseChecker::default();
        let start = start_message(ExecutionGuarantees::default());
        for _ in 0..GRANTS_MAX {
            lease_checker.on_grant(&start);
        }
    }

    #[test]
    #[should_panic(expected = "closed: OutOfOrder")]
    fn detects_a_reordered_stream() {
        LeaseChecker::default().check_leader_close(CloseReason::OutOfOrder);
    }
}
