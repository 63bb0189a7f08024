//! Retrying a step or item of a live run, planned like the retry of an ended run.

use std::collections::BTreeSet;
use std::sync::Arc;

use dagmar_common::ids::Digest;
use dagmar_common::lease::truncate_reason;
use dagmar_common::record::retry::RetrySelection;
use dagmar_common::step_path::format_step_path;

use crate::command::RetryStep;
use crate::effect::{ApplyOutput, Refusal, Reply};
use crate::retry::{RetryError, RetryPlan, RetryPlanner};
use crate::rules::EntryContext;
use crate::rules::retry_step::RestartTarget;
use crate::state::State;
use crate::state::imported::ImportedSteps;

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
                Err(reason) => {
                    return Reply::Refused(Refusal::StepNotRetryable {
                        path: truncate_reason(path).to_owned(),
                        reason,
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
    fn plan_restart(&self, slot: u32, path: &str) -> Result<(RestartTarget, RetryPlan), String> {
        let run = self.runs.get(slot);
        let target = run.restart_target(path)?;
        run.check_restartable(target, self.ruleset.entry_units)?;
        let selection = RetrySelection::Named(BTreeSet::from([path.to_owned()]));
        let mut planner = RetryPlanner::new(&run.graph.graph, selection);
        let entries = run.records_of(self, target);
        for entry in entries.iter() {
            planner.push(entry);
        }

        let mut plan = planner.finish().map_err(|reason| match reason {
            RetryError::CannotMark(error) => error.to_string(),
            RetryError::NoSuchStep { .. } => "step not found in this run".to_owned(),
            RetryError::NothingToRun => "no step would run again".to_owned(),
            RetryError::NotIdempotent { path } => {
                let path = format_step_path(&path);
                format!("{path} has `idempotent: false` and may have run")
            }
        })?;
        for entry in entries {
            plan.push(entry).map_err(|error| error.to_string())?;
        }
        Ok((target, plan))
    }
}
