//! Retrying a step or item of a live run, planned like the retry of an ended run.

use std::collections::BTreeSet;
use std::sync::Arc;

use dagmar_common::ids::Digest;

use crate::command::RetryStep;
use crate::effect::{Applied, Refusal, Reply};
use crate::retry::{Plan, Planner, RetryError};
use crate::rules::EntryContext;
use crate::rules::restart::Part;
use crate::state::State;
use dagmar_common::record::retry::RetrySelection;

impl State {
    pub(super) fn retry_step(
        &mut self,
        entry: EntryContext,
        RetryStep { request, run, path }: &RetryStep,
        units: &mut u32,
        out: &mut Applied,
    ) -> Reply {
        let content = [b"retry\0", run.as_str().as_bytes(), b"\0", path.as_bytes()].concat();
        self.once(entry, *request, Digest::of(&content), |state| {
            let slot = match state.live_slot(run) {
                Ok(slot) => slot,
                Err(refusal) => return Reply::Refused(refusal),
            };
            // An end can be undone only once all its consequences are applied.
            if !state.runs.get(slot).agenda.is_empty() {
                return Reply::Later;
            }
            let (part, plan) = match state.plan_restart(slot, path) {
                Ok(planned) => planned,
                Err(why) => {
                    return Reply::Refused(Refusal::StepNotRetryable { path: path.clone(), why });
                }
            };
            let records = plan.records();
            *units += records.len() as u32;
            let imported = state.runs.get_mut(slot).imported.get_or_insert_default();
            let records = records.into_iter().map(|(path, record)| (path, record.into()));
            Arc::make_mut(imported).records.extend(records);
            state.turn(slot, entry, out).restart(part);
            state.enter_round(slot);
            Reply::Done
        })
    }

    /// Finds the part of the run to restart, and the records to reuse in it.
    fn plan_restart(&self, slot: u32, path: &str) -> Result<(Part, Plan), String> {
        let run = self.runs.get(slot);
        let part = run.part_containing(path)?;
        run.check_restartable(part, self.ruleset.entry_units)?;
        let selection = RetrySelection::Named(BTreeSet::from([path.to_owned()]));
        let mut planner = Planner::new(&run.graph.graph, selection);
        let entries = run.part(self, part);
        entries.iter().for_each(|entry| planner.push(entry));
        let mut plan = planner.finish().map_err(|why| match why {
            RetryError::NoSuchStep { .. } => "the run has no such step".to_owned(),
            RetryError::NothingToRun => "nothing in it would run again".to_owned(),
            RetryError::RunsTwice { path } => {
                format!("{path} has `idempotent: false`, and may have run")
            }
        })?;
        for entry in entries {
            plan.push(entry).map_err(|error| error.to_string())?;
        }
        Ok((part, plan))
    }
}
