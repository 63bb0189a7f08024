//! Retrying a step or item of a live run, planned like the retry of an ended run.

use std::collections::BTreeSet;
use std::sync::Arc;

use dagmar_common::ids::Digest;
use dagmar_common::lease::truncate_reason;
use dagmar_common::record::archive_format::ArchiveDecodeError;
use dagmar_common::record::retry::RetrySelection;
use dagmar_common::step_path::format_step_path;
use thiserror::Error;

use crate::command::RetryStep;
use crate::effect::{ApplyOutput, Refusal, Reply};
use crate::retry::{MarkError, RetryError, RetryPlan, RetryPlanner};
use crate::rules::EntryContext;
use crate::rules::retry_step::{RestartError, RestartTarget};
use crate::state::State;
use crate::state::imported::ImportedSteps;

/// Why a step of a live run cannot be retried.
#[derive(Debug, Error)]
enum RetryStepError {
    #[error(transparent)]
    Restart(#[from] RestartError),
    #[error("{0}")]
    CannotMark(MarkError),
    #[error("step not found in this run")]
    NoSuchStep,
    #[error("no step would run again")]
    NothingToRun,
    #[error("{} has `idempotent: false` and may have run", format_step_path(.path))]
    NotIdempotent { path: Arc<str> },
    #[error(transparent)]
    Unreadable(#[from] ArchiveDecodeError),
}

impl From<RetryError> for RetryStepError {
    fn from(error: RetryError) -> Self {
        match error {
            RetryError::CannotMark(error) => RetryStepError::CannotMark(error),
            RetryError::NoSuchStep { .. } => RetryStepError::NoSuchStep,
            RetryError::NothingToRun => RetryStepError::NothingToRun,
            RetryError::NotIdempotent { path } => RetryStepError::NotIdempotent { path },
        }
    }
}

impl State {
    pub(super) fn on_retry_step(
        &mut self,
        entry: EntryContext,
        RetryStep {
            namespace,
            request,
            run,
            path,
            by,
        }: &RetryStep,
        units: &mut u32,
        out: &mut ApplyOutput,
    ) -> Reply {
        let content = [b"retry\0", run.as_str().as_bytes(), b"\0", path.as_bytes()].concat();
        self.deduplicated(entry, namespace, *request, Digest::of(&content), |state| {
            let slot = match state.live_slot(namespace, run) {
                Ok(slot) => slot,
                Err(refusal) => return Reply::Refused(refusal),
            };

            // An end can be undone only once all its consequences are applied.
            if !state.runs.get(slot).agenda.is_empty() {
                return Reply::RetryLater;
            }
            let (target, plan) = match state.plan_restart(slot, path) {
                Ok(planned) => planned,
                Err(error) => {
                    return Reply::Refused(Refusal::StepNotRetryable {
                        path: truncate_reason(path).to_owned(),
                        reason: error.to_string(),
                    });
                }
            };

            state.runs.get_mut(slot).retried_by.extend(by.clone());
            let records = plan.into_records();
            *units += records.len() as u32;
            let records = records
                .into_iter()
                .map(|(path, record)| (path, record.into()));
            let added = ImportedSteps {
                records: records.collect(),
            };
            let mut turn = state.turn(slot, entry, out);
            turn.charge(added.footprint());
            Arc::make_mut(turn.run.imported.get_or_insert_default())
                .records
                .extend(added.records);
            turn.restart(target);
            state.enqueue_run(slot);
            Reply::Done
        })
    }

    /// Finds the part of the run to restart, and the records to reuse in it.
    fn plan_restart(
        &self,
        slot: u32,
        path: &str,
    ) -> Result<(RestartTarget, RetryPlan), RetryStepError> {
        let run = self.runs.get(slot);
        let target = run.restart_target(path)?;
        run.check_restartable(target, self.ruleset.entry_units)?;
        let selection = RetrySelection::Named(BTreeSet::from([path.to_owned()]));
        let mut planner = RetryPlanner::new(&run.graph.graph, selection);
        let entries = run.records_of(self, target);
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
