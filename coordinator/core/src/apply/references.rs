//! Gives a run the values of its references: the parameters that are results of other runs.
//!
//! Those results are in the history, which `apply` cannot read. So when such a run leaves the queue,
//! its first turn only asks the leader for them, and its steps start once the leader has answered.

use std::sync::Arc;

use dagmar_common::collections::SortedMap;
use dagmar_common::encoding;
use dagmar_common::ids::{RunId, RunNo};
use dagmar_common::lease::truncate_reason;
use dagmar_common::scope::Scope;

use crate::command::{Payload, ResolvedReferences};
use crate::effect::{ApplyOutput, Effect, Refusal, Reply};
use crate::rules::EntryContext;
use crate::state::run::StopReason;
use crate::state::{State, footprint};

impl State {
    /// Repeats the requests that the previous leader may not have answered.
    pub(super) fn request_references(&self, out: &mut ApplyOutput) {
        for (_, run) in self.runs.unarchived() {
            if run.awaits_references() {
                out.effects
                    .push(Effect::ResolveReferences { run: run.number });
            }
        }
    }

    pub(super) fn on_supply_references(
        &mut self,
        entry: EntryContext,
        run: RunNo,
        outcome: Result<Payload, String>,
        out: &mut ApplyOutput,
    ) -> Reply {
        // Only the first answer counts. The run may also have been cancelled meanwhile.
        let slot = self.runs.slot(run);
        let Some(slot) = slot.filter(|slot| self.runs.get(*slot).awaits_references()) else {
            return Reply::Done;
        };
        let payload = match outcome {
            Ok(payload) => payload,
            Err(reason) => {
                let reason = truncate_reason(&reason).into();
                self.stop(slot, StopReason::UnresolvedReference { reason });
                return Reply::Done;
            }
        };

        let resolved = match self.take_references(slot, payload) {
            Ok(resolved) => resolved,
            Err(refusal) => return Reply::Refused(refusal),
        };
        // A target was invalidated after the leader had read it. The leader's next try reports that.
        if self.has_invalid_target(slot, &resolved) {
            return Reply::RetryLater;
        }
        self.store_references(entry, slot, resolved, out);
        self.enqueue_run(slot);
        Reply::Done
    }

    fn take_references(
        &mut self,
        slot: u32,
        payload: Payload,
    ) -> Result<ResolvedReferences, Refusal> {
        let namespace = self.runs.get(slot).namespace.clone();
        let bytes = self.take_payload(&namespace, payload)?;
        encoding::decode(&bytes).map_err(|error| Refusal::InvalidParameters {
            reason: error.to_string(),
        })
    }

    fn has_invalid_target(&self, slot: u32, resolved: &ResolvedReferences) -> bool {
        let registry = &self.results[&self.runs.get(slot).namespace];
        resolved.context.reference_targets().any(|target| {
            let run = RunId::new(&target.run_id);
            registry.invalidation(&run, target.generation).is_some()
        })
    }

    /// Records the resolved targets in the run's context, and adds their values to its parameters.
    fn store_references(
        &mut self,
        entry: EntryContext,
        slot: u32,
        resolved: ResolvedReferences,
        out: &mut ApplyOutput,
    ) {
        let references = resolved.context.references;
        // A retry has chosen the steps that it keeps for the targets that it saw before it was queued.
        let has_changed = self.runs.get(slot).context.fields.references != references;
        if has_changed && !self.discard_kept_steps(slot) {
            // The run was cancelled, because a step that must not run twice would have had to.
            return;
        }
        self.update_context(slot, |context| {
            context.references = references;
            context.awaits_references = false;
        });

        let mut turn = self.turn(slot, entry, out);
        let mut values = SortedMap::new();
        let submitted = &turn.run.initial_scope.overlay;
        submitted.for_each(&mut |name, _, value| {
            values.insert(name.clone(), value.clone());
        });
        for (name, value) in resolved.values {
            turn.charge(footprint::of_value(&name, &value));
            values.insert(name, value);
        }

        let mut scope = Scope::default();
        for (name, value) in values {
            scope.overlay = scope.overlay.with(&name, 0, value);
        }
        turn.run.initial_scope = Arc::new(scope);

        self.inherit_recall(slot);
    }
}
