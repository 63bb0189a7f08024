//! The limits of a namespace on waiting runs, pipelines and partitions.
//!
//! A queued run exists, but waits for its pipeline's `max_runs` or its namespace's quota. A due run
//! has been triggered, for example by a schedule, but the leader has yet to submit it.

use dagmar_interpreter::state::budget::Threshold;
use dagmar_scheduler::Submission;
use dagmar_state_types::exceeded::{LimitExceeded, NamespaceLimit};
use dagmar_state_types::reply::{PipelineRefusal, Refusal};
use dagmar_state_types::ruleset::Ruleset;
use dagmar_types::collections::SortedMap;
use dagmar_types::context::{Partition, RunContext};
use dagmar_types::namespace::Namespace;

use super::AutomationTurn;
use crate::deployment::{Activation, PIPELINE_FOOTPRINT};

impl AutomationTurn<'_> {
    /// Refuses a submission for which there is no room. A child is a run that a step of another run,
    /// its parent, starts and waits for.
    pub fn check_limits(&self, submission: &Submission, is_child: bool) -> Result<(), Refusal> {
        let namespace = &submission.namespace;
        let context = submission.context();
        self.check_queue(namespace, context, is_child)?;
        self.check_downstream(namespace, context)?;
        self.check_partition_row(namespace, context)?;
        Ok(())
    }

    /// Refuses a run that would have to wait in a full queue. One that can start is not affected.
    fn check_queue(
        &self,
        namespace: &Namespace,
        context: &RunContext,
        is_child: bool,
    ) -> Result<(), Refusal> {
        let deployments = &self.deployments[namespace];
        let max_queued = self.runs.ruleset.queued_runs;
        let runs = self.runs.runs_in(namespace);
        if runs.queued_for_quota() + deployments.queued_runs() < max_queued as usize {
            return Ok(());
        }

        // The leader's own run is accepted only if its pipeline has room, so it never queues there.
        let deployment = context
            .deployment
            .as_ref()
            .filter(|deployment| !deployment.is_triggered());
        let partitions = context.partition.as_ref().map(Partition::range);
        let busy_pipeline = deployment
            .and_then(|deployment| deployments.get(&deployment.pipeline))
            .filter(|pipeline| !pipeline.can_start_at_once(partitions.as_ref()));

        if is_child {
            // The queue may be full of runs that wait for this child's parent, so refusing every
            // child could deadlock. Each pipeline therefore accepts one queued child beyond the
            // limit. A further child is refused as not due, and its parent's step keeps waiting.
            if busy_pipeline.is_some_and(|pipeline| self.has_queued_child(pipeline)) {
                return Err(Refusal::Pipeline(PipelineRefusal::NotDue));
            }
        } else if busy_pipeline.is_some() || runs.is_run_quota_exhausted() {
            return Err(
                LimitExceeded::new(namespace, NamespaceLimit::QueuedRuns(max_queued)).into(),
            );
        }
        Ok(())
    }

    /// Refuses a run if its success could make more runs due downstream than the namespace allows.
    /// A success cannot be refused or postponed, so the room must exist before the run starts.
    fn check_downstream(
        &self,
        namespace: &Namespace,
        context: &RunContext,
    ) -> Result<(), LimitExceeded> {
        let Some(deployment) = &context.deployment else {
            return Ok(());
        };
        let deployments = &self.deployments[namespace];
        let is_due = deployment.ticket.is_some();
        if deployments.has_room_for_success(&deployment.pipeline, is_due, &self.runs.ruleset) {
            return Ok(());
        }
        Err(self.too_many_due_runs(namespace))
    }

    /// Refuses new versions of pipelines that do not fit, or whose triggers could make too many runs
    /// due.
    pub(super) fn check_activations(
        &self,
        namespace: &Namespace,
        activations: &SortedMap<&str, &Activation>,
    ) -> Result<(), LimitExceeded> {
        let deployments = &self.deployments[namespace];
        let mut due_runs = 0;
        let mut bytes = 0;
        for (name, activation) in activations {
            due_runs += deployments.added_successes(name, &activation.settings);
            bytes += PIPELINE_FOOTPRINT + dagmar_types::footprint::of_stored(activation);
        }
        if due_runs > 0 && !deployments.has_room_for(due_runs, &self.runs.ruleset) {
            return Err(self.too_many_due_runs(namespace));
        }
        self.runs.check_room(namespace, bytes, Threshold::RefuseAll)
    }

    /// Refuses the first run of a partition if there is no room for its record. The record is made
    /// when the run starts, so the limit can be exceeded by the runs that are queued already.
    fn check_partition_row(
        &self,
        namespace: &Namespace,
        context: &RunContext,
    ) -> Result<(), LimitExceeded> {
        let (Some(deployment), Some(partition)) = (&context.deployment, &context.partition) else {
            return Ok(());
        };
        let Some(pipeline) = self.deployments[namespace].get(&deployment.pipeline) else {
            return Ok(());
        };
        let ids = partition.range().ids();
        let new = ids.filter(|id| pipeline.partitions.get(id).is_none());
        self.check_room_for_rows(namespace, new.count())
    }

    /// Refuses records for `added` more partitions if they do not fit. Old records are never dropped
    /// to make room, because their partitions would then look as if they had not been built.
    pub(super) fn check_room_for_rows(
        &self,
        namespace: &Namespace,
        added: usize,
    ) -> Result<(), LimitExceeded> {
        let limit = partition_rows_limit(&self.runs.ruleset);
        let total = self.deployments[namespace].partition_rows() + added;
        if added > 0 && total as u64 > limit {
            return Err(LimitExceeded::new(
                namespace,
                NamespaceLimit::Partitions(limit),
            ));
        }
        Ok(())
    }

    fn too_many_due_runs(&self, namespace: &Namespace) -> LimitExceeded {
        LimitExceeded::new(
            namespace,
            NamespaceLimit::DueRuns(self.runs.ruleset.due_runs),
        )
    }
}

/// How many partitions of a namespace may have a record. A part of a GB counts as a whole one.
fn partition_rows_limit(ruleset: &Ruleset) -> u64 {
    u64::from(ruleset.partition_rows_per_gb) * ruleset.state_limit().div_ceil(1_000_000_000)
}
