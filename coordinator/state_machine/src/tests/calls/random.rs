//! Nested functions that call, cancel, fail and get lost at random, while the agenda lags behind.
//! The harness checks the invariants of the state, and its snapshots, after every entry.

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::{Digest, Fence};
use dagmar_types::lease::{Call, CallKey, CallOutcome, ExitReason, StepRequest, TrialStatus};
use dagmar_types::limits::FINALIZER_TIMEOUT;

use super::{RUN, call_of, command, define, key, progress, start};
use crate::command::Command;
use crate::tests::builder::task;
use crate::tests::harness::{Harness, WORKER, outcome};
use crate::tests::random::{Rng, seeds};

const DEFINITIONS: [&str; 4] = ["one", "two", "once", "nested"];

struct Scenario {
    harness: Harness,
    rng: Rng,
    /// The steps that have succeeded, and those that may have run and must not run twice.
    finished: SortedSet<String>,
    /// The successes that the outermost function has been told, by their numbers.
    successes: SortedMap<u64, CallKey>,
    /// The identities of the payments that may have been made, whatever the numbers of their calls.
    payments: SortedSet<Digest>,
}

impl Scenario {
    fn act(&mut self, fence: Fence) {
        let start = &self.harness.running[&fence];
        let path = start.name.path.to_string();
        let is_function = start.added_work.is_some();
        match self.rng.below(if is_function { 24 } else { 5 }) {
            0 if path == "f" => self.harness.settle(),
            0 => self.end(fence, TrialStatus::Succeeded),
            1 => self.end(fence, TrialStatus::Failed(ExitReason::Code(1))),
            // Unless the coordinator has asked for it, this is the loss of the trial.
            2 | 3 => self.end(fence, TrialStatus::Cancelled),
            4..=7 => self.harness.settle(),
            8 => self.raise(fence),
            _ => self.make_call(fence, path),
        }
    }

    fn raise(&mut self, fence: Fence) {
        let first = progress(&self.harness, fence).accepted;
        let raised = StepRequest::Raised {
            unwinding_call: None,
        };
        self.harness
            .apply(vec![command(WORKER, fence, first, vec![raised])]);
        self.end(fence, TrialStatus::Failed(ExitReason::Code(1)));
    }

    fn make_call(&mut self, fence: Fence, path: String) {
        let progress = progress(&self.harness, fence);
        // A nested function that runs again has its ends numbered anew.
        for delivery in &progress.deliveries {
            if path == "f" && matches!(delivery.outcome, CallOutcome::Succeeded(_)) {
                let earlier = self.successes.insert(delivery.number, delivery.key);
                assert!(earlier.is_none_or(|key| key == delivery.key));
            }
        }

        let number = self.rng.below(10) as u8;
        let definition = DEFINITIONS[usize::from(number) % DEFINITIONS.len()];
        let mut call = Call {
            key: key(number),
            ends_seen: self.rng.below(progress.delivery_end + 1),
            is_unwinding: self.rng.below(16) == 0,
            ..call_of(definition, self.rng.below(2) as u8)
        };
        if self.rng.below(4) == 0 {
            call.repeats = progress.deliveries.last().map(|delivery| delivery.key);
        }
        let mut requests = vec![define(definition), StepRequest::Call(call)];
        if self.harness.cancels.contains(&fence) {
            let has_timed_out = false;
            requests.insert(0, StepRequest::CleanUp { has_timed_out });
        }
        if self.rng.below(3) == 0 {
            requests.push(StepRequest::Cancel(key(number)));
        }
        self.harness
            .apply(vec![command(WORKER, fence, progress.accepted, requests)]);
    }

    fn end(&mut self, fence: Fence, status: TrialStatus) {
        let start = self.harness.running.remove(&fence).unwrap();
        let path = start.name.path.to_string();
        assert!(!self.finished.contains(&path), "{path} ran again");
        let is_payment = start.task.guarantees.at_most_once;
        let is_unknown = status == TrialStatus::Cancelled && is_payment;
        if status == TrialStatus::Succeeded || is_unknown {
            if is_payment {
                let identity = start.name.call_identity.unwrap();
                assert!(self.payments.insert(identity), "{path} paid again");
            }
            // A nested function may start afresh and keep the numbers of its calls.
            if is_payment || path.split('.').count() <= 3 {
                self.finished.insert(path);
            }
        }
        let outcomes = vec![outcome(fence, status, &[("document", "null")])];
        self.harness.apply(vec![Command::Outcomes {
            worker: WORKER,
            outcomes,
        }]);
    }

    fn random_trial(&mut self) -> Option<Fence> {
        if self.harness.running.is_empty() {
            self.harness.settle();
        }
        let index = self.rng.below(self.harness.running.len().max(1) as u64);
        self.harness.running.keys().nth(index as usize).copied()
    }
}

#[test]
#[expect(clippy::disallowed_macros, reason = "a failure must show its seed")]
fn no_finished_step_runs_again_and_every_run_ends() {
    for seed in 0..seeds() * 2 {
        println!("seed {seed}");
        let mut harness = start(task("f").attempts(5));
        if seed % 2 == 0 {
            harness.change_ruleset(|ruleset| {
                ruleset.entry_units = 8;
                ruleset.run_open_steps = 6;
            });
        }
        let mut scenario = Scenario {
            harness,
            rng: Rng(seed << 32),
            finished: SortedSet::new(),
            successes: SortedMap::new(),
            payments: SortedSet::new(),
        };

        for _ in 0..100 {
            if let Some(fence) = scenario.random_trial() {
                scenario.act(fence);
            }
        }
        if seed % 3 == 0 && scenario.harness.ended.is_empty() {
            scenario.harness.cancel(RUN);
            for turn in 0..40 {
                if let Some(fence) = scenario.random_trial() {
                    scenario.act(fence);
                }
                if turn == 20 && seed % 9 == 0 && scenario.harness.ended.is_empty() {
                    scenario.harness.cancel(RUN);
                } else if turn == 20 && seed % 9 == 3 {
                    scenario.harness.time += FINALIZER_TIMEOUT.0;
                }
            }
        }
        while let Some(fence) = scenario.random_trial() {
            scenario.end(fence, TrialStatus::Succeeded);
        }
        assert!(scenario.harness.ended.contains_key(&RUN));
    }
}
