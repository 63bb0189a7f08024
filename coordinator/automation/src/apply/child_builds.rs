//! Records a partition that a child run builds in the runs above it, which then depend on it.

use dagmar_run_log::RunStatus;
use dagmar_scheduler::query::RunView;
use dagmar_types::collections::SortedSet;
use dagmar_types::context::{ChildPartition, Partition, RunBuild, RunDeployment};
use dagmar_types::ids::RunNo;
use dagmar_types::partition::PartitionId;

use super::AutomationTurn;
use crate::deployment::{BackfillFilter, Build, ChildBuild, HandledEvent, Stamp};

/// Bounds the record of a build, and the work of encoding a parent's context for each new child.
const CHILD_PARTITIONS_MAX: usize = 2_000;
/// Keeps the context of a run below the size that readers accept.
pub(super) const CONTEXT_BYTES_MAX: usize = 960 << 10;
const TOO_MANY_CHILDREN: &str =
    "its children build too many partitions to keep track of; use a backfill for them";

/// A run above a child, and the dot path of its step that leads there.
pub(super) struct Ancestor {
    number: RunNo,
    step: String,
}

impl AutomationTurn<'_> {
    /// A step that starts another child, as in a retry, no longer rests on its earlier ones.
    pub(super) fn discard_earlier_children(&mut self, child: RunNo) {
        let ancestors = self.recording_ancestors(child);
        let Some(parent) = ancestors.first() else {
            return;
        };
        let run = self.runs.get(parent.number);
        let has_earlier = run.context().deployment.as_ref().is_some_and(|deployment| {
            let mut used = deployment.used_child_partitions();
            used.any(|known| known.step == parent.step)
        });
        if !has_earlier || !run.is_live() {
            return;
        }
        self.update_deployment(parent.number, |deployment| {
            deployment.discard_child_partitions(|step| step == parent.step);
        });
        for (below, ancestor) in ancestors.iter().zip(&ancestors[1..]) {
            self.discard_unused_children(ancestor, below.number);
        }
    }

    /// Discards what an ancestor has recorded for the run `below` it, and that run no longer uses.
    fn discard_unused_children(&mut self, ancestor: &Ancestor, below: RunNo) {
        let Some(below) = &self.runs.get(below).context().deployment else {
            return;
        };
        if !self.runs.get(ancestor.number).is_live() {
            return;
        }
        let pipeline = below.pipeline.clone();
        let used =
            SortedSet::from_iter(below.used_child_partitions().map(ChildBuild::from_message));
        self.update_deployment(ancestor.number, |deployment| {
            for known in &mut deployment.child_partitions {
                if known.step == ancestor.step && known.pipeline != pipeline {
                    known.is_discarded |= !used.contains(&ChildBuild::from_message(known));
                }
            }
        });
    }

    /// Records what a child and its children have built after a backup, which only the history knows.
    pub(super) fn record_archived_child(&mut self, number: RunNo, archived: &HandledEvent) {
        let used = archived.deployment.used_child_partitions();
        let mut children = Vec::from_iter(used.map(ChildBuild::from_message));
        let partition = archived.partition.as_ref().and_then(Partition::single);
        if let (Some(partition), Some(build)) = (partition, &archived.build) {
            children.push(ChildBuild {
                pipeline: archived.deployment.pipeline.as_str().into(),
                partition,
                revision: build.revision,
            });
        }

        if let Some(parent) = self.runs.get(number).parent()
            && let Some(build) = archived
                .build
                .as_ref()
                .filter(|build| build.has_succeeded())
        {
            let name = archived.deployment.pipeline.as_str();
            let sources = match archived.partition {
                Some(_) => build.inherited.to_vec(),
                None => build.sources(&name.into(), None),
            };
            let sources = sources.into_iter().map(|own| own.inherited_through(name));
            self.inherit(parent.number(), sources.collect());
        }

        self.discard_earlier_children(number);
        for ancestor in self.recording_ancestors(number) {
            for child in &children {
                self.record_child(&ancestor, child, None);
            }
        }
    }

    /// Does nothing unless the run is a child. Call it before the build is recorded.
    pub(super) fn start_child_build(
        &mut self,
        number: RunNo,
        partition: &PartitionId,
        build: &mut RunBuild,
    ) {
        let run = self.runs.get(number);
        let ancestors = ancestors_of(run);
        let (Some(root), Some(deployment)) = (ancestors.last(), &run.context().deployment) else {
            return;
        };

        let name = deployment.pipeline.as_str();
        let mut child = ChildBuild {
            pipeline: name.into(),
            partition: partition.clone(),
            revision: Stamp(build.start_stamp),
        };
        let deployments = &self.deployments[run.namespace()];
        let registry = &self.results[run.namespace()];
        let repeatable = deployments.revision_to_repeat(deployment, partition, build, registry);
        if let Some(revision) = repeatable {
            let repeated = ChildBuild {
                revision,
                ..child.clone()
            };
            if !self.asks_to_replace(self.runs.get(root.number), &repeated) {
                build.revision_stamp = Some(revision.0);
                child = repeated;
            }
        }

        // A run that makes up for a failed child does not make itself stale.
        // A failed repetition does not count, since steps may have used the data of its revision.
        let failed = deployments
            .get(name)
            .and_then(|pipeline| pipeline.partitions.build(partition))
            .filter(|latest| latest.status != RunStatus::Succeeded && !latest.is_repetition());
        let superseded = failed.map(|latest| latest.revision);
        for ancestor in self.recording_ancestors(number) {
            self.record_child(&ancestor, &child, superseded);
        }
    }

    /// A build is found to be a repetition when it starts, but its references are resolved later. If
    /// they may mean other results by then, it gets a revision of its own.
    pub(super) fn end_repetition_if_references_moved(&mut self, number: RunNo) {
        let run = self.runs.get(number);
        let Some(build) = Build::from_record(&run.record()).filter(Build::is_repetition) else {
            return;
        };
        let pipelines = &self.deployments[run.namespace()].rows.pipelines;
        let registry = &self.results[run.namespace()];
        let mut references = build.references.iter();
        if !references.any(|used| used.may_have_moved_since(build.started, pipelines, registry)) {
            return;
        }

        self.update_deployment(number, |deployment| {
            if let Some(build) = &mut deployment.build {
                build.revision_stamp = None;
            }
        });
        self.copy_running_build(number);
        for ancestor in self.recording_ancestors(number) {
            if !self.runs.get(ancestor.number).is_live() {
                continue;
            }
            self.update_deployment(ancestor.number, |deployment| {
                for known in &mut deployment.child_partitions {
                    if known.step == ancestor.step && known.revision_stamp == build.revision.0 {
                        known.revision_stamp = build.started.stamp.0;
                    }
                }
            });
            self.copy_running_build(ancestor.number);
        }
    }

    /// The ancestors up to the highest one with a deployed partition, since only those become
    /// stale. The runs in between keep records too, from which a restore can recover them.
    pub(super) fn recording_ancestors(&self, number: RunNo) -> Vec<Ancestor> {
        let mut ancestors = ancestors_of(self.runs.get(number));
        let highest = ancestors.iter().rposition(|ancestor| {
            let context = self.runs.get(ancestor.number).context();
            context.partition.is_some() && context.deployment.is_some()
        });
        ancestors.truncate(highest.map_or(0, |index| index + 1));
        ancestors
    }

    /// Whether `root` may be a repair of the `current` data. It is not if it only brings its own
    /// partition up to date, or was requested before that data was built.
    fn asks_to_replace(&self, root: RunView<'_>, current: &ChildBuild) -> bool {
        let context = root.context();
        let (Some(deployment), Some(build)) = (&context.deployment, context.build()) else {
            return true;
        };
        let deployments = &self.deployments[root.namespace()];
        let name = deployment.pipeline.as_str();

        if let Some(partition) = context.partition.as_ref().and_then(Partition::single)
            && let Some(pipeline) = deployments.get(name)
            && let Some(row) = pipeline.partitions.get(&partition)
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
            return is_forced
                && build.revision_stamp.is_none()
                && current.revision <= backfill.since;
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

    fn record_child(&mut self, ancestor: &Ancestor, child: &ChildBuild, superseded: Option<Stamp>) {
        let run = self.runs.get(ancestor.number);
        let Some(deployment) = &run.context().deployment else {
            return;
        };
        // An orphan can start before it is cancelled, but the record of an ended run is final.
        if !run.is_live() {
            return;
        }
        if deployment.used_child_partitions().count() > CHILD_PARTITIONS_MAX
            || run.context_bytes() + ancestor.step.len() > CONTEXT_BYTES_MAX
        {
            self.cancel_unless_stopping(run.number(), TOO_MANY_CHILDREN);
            return;
        }
        self.update_deployment(ancestor.number, |deployment| {
            add_child(
                deployment,
                child.to_message(ancestor.step.clone()),
                superseded,
            );
        });
        self.copy_running_build(ancestor.number);
    }
}

/// The parent comes first.
fn ancestors_of(mut run: RunView<'_>) -> Vec<Ancestor> {
    let mut ancestors = Vec::new();
    while let Some(link) = run.parent_step()
        && let Some(parent) = run.parent()
    {
        ancestors.push(Ancestor {
            number: parent.number(),
            step: link.step.clone(),
        });
        run = parent;
    }
    ancestors
}

/// Earlier records of the partition keep their revision unless it is the `superseded` one, because
/// the run has used data that has changed since.
fn add_child(parent: &mut RunDeployment, new: ChildPartition, superseded: Option<Stamp>) {
    let is_same_partition = |known: &ChildPartition| {
        known.period == new.period && known.key == new.key && known.pipeline == new.pipeline
    };
    let is_replaced = |known: &ChildPartition| {
        known.is_discarded && known.step == new.step && is_same_partition(known)
    };

    parent.child_partitions.retain(|known| !is_replaced(known));
    for known in &mut parent.child_partitions {
        if is_same_partition(known) && superseded == Some(Stamp(known.revision_stamp)) {
            known.revision_stamp = new.revision_stamp;
        }
    }
    if !parent.child_partitions.contains(&new) {
        parent.child_partitions.push(new);
    }
}
