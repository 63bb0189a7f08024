//! Retries a step or a map item while its run is still live.
//!
//! The [`RetryPlanner`] reads the records of that part of the run, as it would for an ended run.
//! The results to keep are then imported into the run, and the part starts again.

use std::sync::Arc;

use dagmar_interpreter::retry::{AdoptionError, RetryError, RetryPlan, RetryPlanner};
use dagmar_interpreter::rules::retry_step::{RestartError, RestartTarget};
use dagmar_run_log::archive_format::ArchiveDecodeError;
use dagmar_run_log::retry::RetrySelection;
use dagmar_state_types::effect::{ApplyOutput, EntryContext};
use dagmar_state_types::reply::{Refusal, Reply};
use dagmar_types::collections::SortedSet;
use dagmar_types::lease::truncate_reason;
use dagmar_types::step_path::format_step_path;
use thiserror::Error;

use crate::command::RetryStep;
use crate::state::SchedulerState;

/// Why a step of a live run cannot be retried.
#[derive(Debug, Error)]
enum RetryStepError {
    #[error(transparent)]
    Restart(#[from] RestartError),
    #[error("{0}")]
    CannotAdopt(AdoptionError),
    #[error("step not found in this run")]
    NoSuchStep,
    #[error("no step would run again")]
    NothingToRun,
    #[error("{} has `idempotent: false` and may have run", format_step_path(.path))]
    NotIdempotent { path: Arc<str> },
    #[error(
        "{name} made calls while it unwound, which may have undone earlier ones; `--step {name}` makes \
         all of its calls again",
        name = format_step_path(.function)
    )]
    Unwound { function: String },
    #[error(transparent)]
    Unreadable(#[from] ArchiveDecodeError),
}

impl From<RetryError> for RetryStepError {
    fn from(error: RetryError) -> Self {
        match error {
            RetryError::CannotAdopt(error) => RetryStepError::CannotAdopt(error),
            RetryError::NoSuchStep { .. } => RetryStepError::NoSuchStep,
            RetryError::NothingToRun => RetryStepError::NothingToRun,
            RetryError::NotIdempotent { path, .. } => RetryStepError::NotIdempotent { path },
            RetryError::Unwound { function, .. } => RetryStepError::Unwound { function },
        }
    }
}

impl SchedulerState {
    pub fn on_retry_step(
        &mut self,
        entry: EntryContext,
        RetryStep {
            namespace,
            run,
            path,
            by,
            ..
        }: &RetryStep,
        units: &mut u32,
        out: &mut ApplyOutput,
    ) -> Result<Reply, Refusal> {
        let run_index = self.live_run_index(namespace, run)?;

        // The agenda may still hold consequences of the failure, such as skipping the steps
        // downstream. The restart can undo them only once they are all applied.
        if !self.runs.get(run_index).agenda.is_empty() {
            return Ok(Reply::RetryLater);
        }
        let planned = self.plan_restart(run_index, path);
        let (target, plan) = planned.map_err(|error| Refusal::StepNotRetryable {
            path: truncate_reason(path).to_owned(),
            reason: error.to_string(),
        })?;

        let mut turn = self.turn(run_index, entry, out);
        *units += turn.import_plan(plan);
        turn.restart(target, by.clone());
        self.enqueue_run(run_index);
        Ok(Reply::Done)
    }

    /// Finds the part of the run to restart, and the records to reuse in it.
    fn plan_restart(
        &self,
        run_index: u32,
        path: &str,
    ) -> Result<(RestartTarget, RetryPlan), RetryStepError> {
        let run = self.runs.get(run_index);
        let target = run.restart_target(path)?;
        run.check_restartable(target, self.ruleset.entry_units)?;
        let selection = RetrySelection::Named(SortedSet::from([path.to_owned()]));
        let mut planner = RetryPlanner::new(&run.graph.graph, selection);
        // Planning takes two passes over the records: the first finds how the steps ended, and the
        // second collects the records to reuse.
        let mut entries = run.records_of(self, target);
        for row in run.ended_with(target) {
            entries.extend(run.records_of(self, RestartTarget::Step(row)));
        }
        for entry in entries.iter() {
            planner.push(entry);
        }

        let mut plan = planner.finish()?;
        for entry in entries {
            plan.push(entry)?;
        }
        Ok((target, plan))
    }
}
