//! Gives a run the values of its references: the parameters that are results of other runs.
//!
//! Those results are in the history, which `apply` cannot read. So when such a run leaves the queue,
//! its first turn only asks the leader for them, and its steps start once the leader has answered.

use dagmar_interpreter::state::run::StopReason;
use dagmar_state_types::effect::{ApplyOutput, Effect, EntryContext};
use dagmar_state_types::payload::Payload;
use dagmar_state_types::reply::Refusal;
use dagmar_types::context::RunContext;
use dagmar_types::encoding;
use dagmar_types::ids::RunNo;
use dagmar_types::lease::truncate_reason;

use crate::command::ResolvedReferences;
use crate::state::SchedulerState;

/// An answer of the leader for which a run is waiting.
pub struct SuppliedReferences {
    run_index: u32,
    pub resolved: ResolvedReferences,
}

impl SchedulerState {
    /// Repeats the requests that the previous leader may not have answered.
    pub(super) fn request_references(&self, out: &mut ApplyOutput) {
        for (_, run) in self.runs.unarchived() {
            if run.awaits_references() {
                out.effects
                    .push(Effect::ResolveReferences { run: run.number });
            }
        }
    }

    /// Decodes the leader's answer. None if there is nothing to store: the run no longer waits for it,
    /// or has been stopped because a reference cannot be resolved.
    pub fn take_references(
        &mut self,
        run: RunNo,
        outcome: Result<Payload, String>,
    ) -> Result<Option<SuppliedReferences>, Refusal> {
        // Only the first answer counts. The run may also have been cancelled meanwhile.
        let run_index = self.runs.index_of(run);
        let Some(run_index) =
            run_index.filter(|run_index| self.runs.get(*run_index).awaits_references())
        else {
            return Ok(None);
        };
        let payload = match outcome {
            Ok(payload) => payload,
            Err(reason) => {
                let reason = truncate_reason(&reason).into();
                self.stop(run_index, StopReason::Error { reason });
                return Ok(None);
            }
        };

        let namespace = self.runs.get(run_index).namespace.clone();
        let bytes = self.take_payload(&namespace, payload)?;
        let resolved = encoding::decode(&bytes).map_err(|error| Refusal::InvalidParameters {
            reason: error.to_string(),
        })?;
        Ok(Some(SuppliedReferences {
            run_index,
            resolved,
        }))
    }

    /// Records the resolved targets in the run's context, and adds their values to its parameters.
    /// Returns whether they differ from those with which the run was submitted. A retry then
    /// discards the steps that it has kept, for this `cause`.
    pub fn store_references(
        &mut self,
        entry: EntryContext,
        SuppliedReferences {
            run_index,
            resolved,
        }: SuppliedReferences,
        cause: &str,
        out: &mut ApplyOutput,
    ) -> bool {
        let references = resolved.context.references;
        // A retry has chosen the steps that it keeps for the targets that it saw before it was queued.
        let has_moved = self.runs.get(run_index).context.fields.references != references;
        if has_moved {
            self.discard_kept_steps(run_index, cause);
        }
        let run = self.runs.get(run_index);
        if run.stop.is_some() {
            // The run was cancelled, because a step that must not run twice would have had to.
            return has_moved;
        }
        let context = RunContext {
            references,
            awaits_references: false,
            ..RunContext::clone(&run.context.fields)
        };
        self.set_context(run_index, context);

        self.turn(run_index, entry, out)
            .add_parameters(resolved.values);
        self.enqueue_run(run_index);
        has_moved
    }
}
