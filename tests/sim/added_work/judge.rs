//! Reads the log, and asserts the rules for calls and streamed items:
//!
//! - Only the latest attempt of a step adds work, and only through its own worker.
//! - A call or an item that has succeeded never starts again, unless its function has raised.
//! - Between two exceptions, all attempts of a function see its calls end in one order.
//! - A function cleans up only if its run was cancelled, and not if it will start again.
//! - A stream gives the result of plain loops over the list of its producer's successful attempt.
//!
//! A worker stops a zombie as soon as it reconnects, so few requests of zombies would reach the log.
//! The judge therefore also makes some up.

use std::sync::Arc;

use dagmar_state_machine::State;
use dagmar_state_machine::command::{Command, CommandBatch};
use dagmar_state_types::effect::Effect;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::{Fence, RunId, RunNo, WorkerId, WorkerNo};
use dagmar_types::lease::{Outcome, StartTrial, StepRequest, StepRequests, TrialStatus};
use dagmar_types::limits::CRASH_LIMIT;

use super::pipelines::{StepRole, StreamOptions, argument, number_value, numbers};
use super::programs::{COMMON_ARGUMENTS, call, define};
use crate::seeds::Coverage;

/// The argument in requests that must be refused. No program uses it.
const FORGED_ARGUMENT: u64 = 50;

#[derive(Default)]
pub struct AddedWorkJudge {
    /// The trials that have no recorded outcome.
    trials: SortedMap<Fence, StartTrial>,
    runs: SortedMap<RunNo, RunFacts>,
    cancelled_runs: SortedSet<RunId>,
    /// Requests that the simulation should propose.
    pub forgeries: Vec<Command>,
    pub coverage: Coverage,
}

/// Each run has one step that adds work.
#[derive(Default)]
struct RunFacts {
    latest_owner: Option<OwnerAttempt>,
    /// The arguments of the work that was added rightfully.
    requested: SortedSet<u64>,
    /// The argument of each call or item that has succeeded.
    succeeded: Vec<u64>,
    /// The longest series of results that an attempt of the function has seen.
    history: Vec<u64>,
    /// The attempt of the function that has raised. Only a first one does.
    raised_by: Option<Fence>,
    has_started_afresh: bool,
    /// What the producer has returned.
    list: Option<Vec<u64>>,
    grants: SortedMap<Arc<str>, u32>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct OwnerAttempt {
    worker: WorkerId,
    fence: Fence,
}

impl AddedWorkJudge {
    pub fn on_applied(&mut self, batch: &CommandBatch, effects: &[Effect], state: &State) {
        for command in &batch.commands {
            match command {
                Command::StepRequests { worker, requests } => self.on_requests(*worker, requests),
                Command::Cancel { run, .. } => {
                    self.cancelled_runs.insert(run.clone());
                }
                Command::Outcomes { worker, outcomes } => {
                    for outcome in outcomes {
                        if is_recorded(state.worker_no(*worker), outcome.fence, effects) {
                            self.on_recorded(outcome);
                        }
                    }
                }
                _ => {}
            }
        }
        for effect in effects {
            if let Effect::Start { worker, fence } = *effect
                && let Some(start) = state.start_message(worker, fence)
            {
                self.on_grant(state.worker(worker).expect("it has a lease").id, &start);
            }
            if let Effect::Progress { worker, fence } = *effect
                && let Some(progress) = state.step_progress(worker, fence, 0, 0)
                && progress.may_clean_up
            {
                self.on_cleanup(fence);
            }
        }
    }

    fn on_cleanup(&mut self, fence: Fence) {
        let run = &self.trials[&fence].name.run_id;
        assert!(
            self.cancelled_runs.contains(run),
            "{fence:?} may clean up, although nobody has cancelled {run}"
        );
        self.count("cleanups");
    }

    pub fn adds_work(&self, fence: Fence) -> bool {
        self.trials
            .get(&fence)
            .is_some_and(|start| start.added_work.is_some())
    }

    fn on_grant(&mut self, worker: WorkerId, start: &StartTrial) {
        self.trials.insert(start.fence, start.clone());
        let run = self.runs.entry(start.name.run).or_default();
        *run.grants.entry(start.name.path.clone()).or_default() += 1;

        match StepRole::of(start) {
            Some(role @ (StepRole::Function | StepRole::Producer)) => {
                let latest = OwnerAttempt {
                    worker,
                    fence: start.fence,
                };
                if let Some(zombie) = run.latest_owner.replace(latest) {
                    self.forge_requests(role, zombie, latest);
                }
            }
            Some(role @ (StepRole::Callee | StepRole::FirstStage)) => {
                run.check_start(start);
                if role == StepRole::FirstStage && run.list.is_none() {
                    self.count("early items");
                }
            }
            // An item that is lost this often fails, which plain loops know nothing of.
            Some(StepRole::Report)
                if run
                    .grants
                    .values()
                    .all(|grants| *grants < CRASH_LIMIT.into()) =>
            {
                run.check_report(start);
                self.count("compared streams");
            }
            _ => {}
        }
    }

    fn on_requests(&mut self, worker: WorkerId, requests: &StepRequests) {
        let fence = requests.fence;
        let Some(start) = self.trials.get(&fence) else {
            return;
        };
        let run = self.runs.entry(start.name.run).or_default();
        if run.latest_owner != Some(OwnerAttempt { worker, fence }) {
            return self.count("requests of zombies");
        }

        for request in &requests.requests {
            match request {
                StepRequest::Yield(item) => run.requested.extend(numbers(item)),
                StepRequest::Raised { .. } => run.raised_by = Some(fence),
                StepRequest::Call(call) => {
                    let [history, x] = &call.arguments[..] else {
                        panic!("no program makes {call:?}");
                    };
                    run.check_history(numbers(&history.value));
                    run.requested.extend(numbers(&x.value));
                }
                _ => {}
            }
        }
    }

    fn on_recorded(&mut self, outcome: &Outcome) {
        let Some(start) = self.trials.remove(&outcome.fence) else {
            return;
        };
        let run = self.runs.entry(start.name.run).or_default();
        if matches!(outcome.status, TrialStatus::Failed(_)) && run.raised_by == Some(outcome.fence)
        {
            run.has_started_afresh = true;
            run.history.clear();
            return self.count("fresh starts");
        }
        if outcome.status != TrialStatus::Succeeded {
            return;
        }

        match StepRole::of(&start) {
            Some(StepRole::Callee | StepRole::FirstStage) => {
                run.succeeded.extend(argument(&start, "x"));
            }
            Some(StepRole::Producer) => {
                let list = numbers(&outcome.outputs[0].value);
                run.requested.extend(&list);
                run.list = Some(list);
            }
            Some(StepRole::Function) if run.grants[&start.name.path] > 1 => {
                self.count("restarted functions");
            }
            _ => {}
        }
    }

    /// The zombie goes on under its own fence, and its worker also tries that of the successor.
    fn forge_requests(&mut self, role: StepRole, zombie: OwnerAttempt, latest: OwnerAttempt) {
        let requests = match role {
            StepRole::Function => vec![define(), call(FORGED_ARGUMENT, &[])],
            _ => vec![StepRequest::Yield(number_value(FORGED_ARGUMENT))],
        };
        let mut fences = vec![zombie.fence];
        if zombie.worker != latest.worker {
            fences.push(latest.fence);
        }
        for fence in fences {
            self.forgeries.push(Command::StepRequests {
                worker: zombie.worker,
                requests: StepRequests {
                    fence,
                    first: 0,
                    requests: requests.clone(),
                },
            });
        }
    }

    fn count(&mut self, case: &'static str) {
        *self.coverage.entry(case).or_default() += 1;
    }
}

impl RunFacts {
    fn check_start(&self, start: &StartTrial) {
        let path = &start.name.path;
        let x = argument(start, "x")[0];
        assert!(
            self.requested.contains(&x),
            "{path} starts with {x}, which only a zombie has added"
        );

        let occurrences = |list: &[u64]| list.iter().filter(|other| **other == x).count();
        let allowed = occurrences(&COMMON_ARGUMENTS).max(1) + usize::from(self.has_started_afresh);
        assert!(
            occurrences(&self.succeeded) < allowed,
            "{path} repeats {x}, which has succeeded"
        );
    }

    fn check_history(&mut self, seen: Vec<u64>) {
        if seen.starts_with(&self.history) {
            self.history = seen;
        } else {
            assert!(
                self.history.starts_with(&seen),
                "one attempt has seen the results {:?}, and another {seen:?}",
                self.history
            );
        }
    }

    fn check_report(&self, start: &StartTrial) {
        let list = self
            .list
            .as_ref()
            .expect("the producer succeeds before the report starts");
        assert_eq!(
            argument(start, "z"),
            StreamOptions::of_report(start).plain_result(list),
            "run {} has a wrong result for the list {list:?}",
            start.name.run
        );
    }
}

/// `Recorded` alone proves nothing, because it also acknowledges a lease that is returned.
fn is_recorded(sender: Option<WorkerNo>, fence: Fence, effects: &[Effect]) -> bool {
    sender.is_some_and(|worker| {
        effects.contains(&Effect::Recorded { worker, fence })
            && !effects.contains(&Effect::Refused { worker, fence })
    })
}
