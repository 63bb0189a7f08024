//! The limits of a namespace: what it refuses before it acknowledges it, and the runs that it stops.

use dagmar_common::context::RunContext;
use dagmar_common::namespace::Namespace;
use dagmar_common::partition::PartitionNo;

use crate::deployment::PipelineRefusal;
use crate::effect::{ApplyOutput, Refusal};
use crate::exceeded::{LimitExceeded, NamespaceLimit};
use crate::rules::EntryContext;
use crate::state::State;
use crate::state::budget::Threshold;

impl State {
    /// The memory that the runs and the staged payloads of a namespace take.
    pub(crate) fn footprint(&self, namespace: &Namespace) -> u64 {
        self.runs.usage[namespace].with_staged(&self.staging[namespace])
    }

    /// The bytes that a namespace can add before it reaches the threshold.
    pub(super) fn room(&self, namespace: &Namespace, threshold: Threshold) -> u64 {
        threshold
            .bytes(&self.ruleset)
            .saturating_sub(self.footprint(namespace))
    }

    pub(super) fn check_room(
        &self,
        namespace: &Namespace,
        needed: u64,
        threshold: Threshold,
    ) -> Result<(), LimitExceeded> {
        if needed > self.room(namespace, threshold) {
            return Err(self.lack_of_room(namespace, needed, threshold));
        }
        Ok(())
    }

    pub(super) fn lack_of_room(
        &self,
        namespace: &Namespace,
        needed: u64,
        threshold: Threshold,
    ) -> LimitExceeded {
        let allowed = threshold.bytes(&self.ruleset);
        let limit = self.ruleset.state_limit();
        let exceeded = if needed > allowed {
            NamespaceLimit::Size {
                needed,
                allowed,
                limit,
            }
        } else {
            NamespaceLimit::State {
                needed,
                used: self.footprint(namespace),
                allowed,
                limit,
            }
        };
        LimitExceeded::new(namespace, exceeded)
    }

    /// Refuses a run that would have to wait in a full queue. One that can start is not affected.
    pub(super) fn check_queue(
        &self,
        namespace: &Namespace,
        context: &RunContext,
        is_child: bool,
    ) -> Result<(), Refusal> {
        let deployments = &self.deployments[namespace];
        let limit = self.ruleset.queued_runs;
        if self.runs.queued_for_quota(namespace) + deployments.queued_runs() < limit as usize {
            return Ok(());
        }

        // A run with a ticket has its slot in the pipeline already.
        let deployment = context
            .deployment
            .as_ref()
            .filter(|deployment| deployment.ticket.is_none());
        let partition = context
            .partition
            .as_ref()
            .map(|partition| PartitionNo(partition.number));
        let busy_pipeline = deployment
            .and_then(|deployment| deployments.get(&deployment.pipeline))
            .filter(|pipeline| !pipeline.has_slot_for(partition));

        if is_child {
            // The queue may be full of runs that wait for this child's parent, so refusing every
            // child could deadlock. Each pipeline therefore accepts one queued child beyond the
            // limit. A further child is refused as not due, and its parent's step keeps waiting.
            if busy_pipeline.is_some_and(|pipeline| self.has_queued_child(pipeline)) {
                return Err(Refusal::Pipeline(PipelineRefusal::NotDue));
            }
        } else if busy_pipeline.is_some() || self.is_run_quota_exhausted(namespace) {
            return Err(LimitExceeded::new(namespace, NamespaceLimit::QueuedRuns(limit)).into());
        }
        Ok(())
    }

    /// Refuses a run if its success could make more runs due downstream than the namespace allows.
    /// A success cannot be refused or postponed, so the room must exist before the run starts.
    pub(super) fn check_downstream(
        &self,
        namespace: &Namespace,
        context: &RunContext,
    ) -> Result<(), LimitExceeded> {
        let Some(deployment) = &context.deployment else {
            return Ok(());
        };
        let deployments = &self.deployments[namespace];
        let is_due = deployment.ticket.is_some();
        if deployments.has_room_for_success(&deployment.pipeline, is_due, &self.ruleset) {
            return Ok(());
        }
        Err(self.too_many_due_runs(namespace))
    }

    pub(super) fn too_many_due_runs(&self, namespace: &Namespace) -> LimitExceeded {
        LimitExceeded::new(namespace, NamespaceLimit::DueRuns(self.ruleset.due_runs))
    }

    /// Stops the runs that have grown beyond the state limit. The rules only note such runs in
    /// `out.oversized`, because a run cannot be stopped in the middle of a rule.
    pub(super) fn stop_oversized_runs(&mut self, entry: EntryContext, out: &mut ApplyOutput) {
        while let Some(slot) = out.oversized.pop_first() {
            // The run may have left the state in this entry, and a queued one may have its slot.
            if self
                .runs
                .slots
                .get(slot)
                .as_ref()
                .is_some_and(|run| !run.awaits_admission)
            {
                self.turn(slot, entry, out).stop_if_oversized();
                self.enqueue_run(slot);
            }
        }
    }
}
