//! Records a partition that a child run builds in the runs above it, which then depend on it.

use dagmar_common::context::{RunBuild, RunDeployment};
use dagmar_common::partition::PartitionId;

use super::children::parent_of;
use crate::deployment::{BackfillFilter, ChildBuild, Input, Stamp};
use crate::state::State;
use crate::state::run::RunRow;

/// Bounds the record of a build, and the work of encoding a parent's context for each new child.
const CHILD_PARTITIONS_MAX: usize = 2_000;
/// Keeps the context of a parent below the size that readers accept.
const PARENT_CONTEXT_BYTES_MAX: usize = 960 << 10;
const TOO_MANY_CHILDREN: &str =
    "its children build too many partitions to keep track of; use a backfill for them";

/// A run above a child, and the dot path of its step that leads there.
struct Ancestor {
    slot: u32,
    step: String,
}

impl State {
    /// Does nothing unless the run is a child. Call it before the build is recorded.
    pub(super) fn start_child_build(
        &mut self,
        slot: u32,
        partition: &PartitionId,
        build: &mut RunBuild,
    ) {
        let run = self.runs.get(slot);
        let ancestors = self.ancestors_of(run);
        let (Some(root), Some(deployment)) = (ancestors.last(), &run.context.fields.deployment)
        else {
            return;
        };

        let name = deployment.pipeline.as_str();
        let mut child = ChildBuild {
            pipeline: name.into(),
            partition: partition.clone(),
            revision: Stamp(build.start_stamp),
        };
        let inputs = Vec::from_iter(build.inputs.iter().map(Input::from_message));
        let deployments = &self.deployments[&run.namespace];
        let repeatable =
            deployments.repeatable_revision(name, partition, deployment.version, &inputs);
        if let Some(revision) = repeatable {
            let repeated = ChildBuild {
                revision,
                ..child.clone()
            };
            if !self.asks_to_replace(self.runs.get(root.slot), &repeated) {
                build.revision_stamp = Some(revision.0);
                child = repeated;
            }
        }

        // A run that repeats its own child, or makes up for a failed one, does not make itself stale.
        let failed = deployments
            .get(name)
            .and_then(|pipeline| pipeline.partitions.build(partition))
            .filter(|latest| !latest.has_succeeded());
        let superseded = repeatable.or(failed.map(|latest| latest.revision));
        for ancestor in ancestors {
            self.record_child(ancestor, &child, superseded);
        }
    }

    /// The parent comes first.
    fn ancestors_of<'a>(&'a self, mut run: &'a RunRow) -> Vec<Ancestor> {
        let mut ancestors = Vec::new();
        while let Some(parent) = parent_of(&run.context.fields, run.generation)
            && let Some(slot) = self.parent_slot(run)
        {
            let step = parent.step.clone();
            ancestors.push(Ancestor { slot, step });
            run = self.runs.get(slot);
        }
        ancestors
    }

    /// Whether `root` may be a repair of the `current` data. It is not if it only brings its own
    /// partition up to date, or was requested before that data was built.
    fn asks_to_replace(&self, root: &RunRow, current: &ChildBuild) -> bool {
        let context = &root.context.fields;
        let (Some(deployment), Some(build)) = (&context.deployment, context.build()) else {
            return true;
        };
        let deployments = &self.deployments[&root.namespace];
        let name = deployment.pipeline.as_str();

        if let Some(partition) = &context.partition
            && let Some(pipeline) = deployments.get(name)
            && let Some(row) = pipeline.partitions.get(&partition.id())
            && row.first_success.is_none()
        {
            return false;
        }
        if let Some(id) = deployment.backfill
            && let Some(backfill) = deployments.backfills().get(id)
        {
            let request = &backfill.request;
            let is_forced =
                request.filter == BackfillFilter::All && request.pipeline.as_deref() == Some(name);
            return is_forced && current.revision <= backfill.since;
        }

        let is_refresh = deployment.plan.is_some();
        let mut earlier = deployment
            .child_partitions
            .iter()
            .map(ChildBuild::from_message);
        let has_older_revision = earlier.any(|child| {
            child.pipeline == current.pipeline
                && child.partition == current.partition
                && child.revision < current.revision
        });
        !is_refresh && !has_older_revision && current.revision < Stamp(build.start_stamp)
    }

    fn record_child(&mut self, ancestor: Ancestor, child: &ChildBuild, superseded: Option<Stamp>) {
        let run = self.runs.get(ancestor.slot);
        let context = &run.context.fields;
        // Only the partitions of deployed pipelines become stale.
        let (Some(_), Some(deployment)) = (&context.partition, &context.deployment) else {
            return;
        };
        // An orphan can start before it is cancelled, but the record of an ended run is final.
        if !run.is_live() {
            return;
        }
        if deployment.child_partitions.len() > CHILD_PARTITIONS_MAX
            || run.context.encoded.len() + ancestor.step.len() > PARENT_CONTEXT_BYTES_MAX
        {
            self.cancel_unless_stopping(run.number, TOO_MANY_CHILDREN);
            return;
        }
        self.update_deployment(ancestor.slot, |deployment| {
            add_child(deployment, ancestor.step, child, superseded);
        });
    }
}

/// Other steps keep their revision of the partition unless it is the `superseded` one, because they
/// have used data that has changed since.
fn add_child(
    parent: &mut RunDeployment,
    step: String,
    child: &ChildBuild,
    superseded: Option<Stamp>,
) {
    let new = child.to_message(step);

    for known in &mut parent.child_partitions {
        if known.period != new.period || known.key != new.key || known.pipeline != new.pipeline {
            continue;
        }
        if known.step == new.step || superseded == Some(Stamp(known.revision_stamp)) {
            known.revision_stamp = new.revision_stamp;
        }
    }
    if !parent.child_partitions.contains(&new) {
        parent.child_partitions.push(new);
    }
}
