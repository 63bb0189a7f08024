//! Lets a run inherit the sources of the exact results that it reads: the targets of its references,
//! the latest successes of upstream pipelines without partitions, and the results of its children.

use dagmar_run_log::RunStatus;
use dagmar_scheduler::control::RunCommand;
use dagmar_state_types::effect::ApplyOutput;
use dagmar_types::context::Partition;
use dagmar_types::encoding;
use dagmar_types::ids::RunNo;

use super::AutomationTurn;
use super::child_builds::CONTEXT_BYTES_MAX;
use crate::deployment::{Build, BuildSource, ChildBuild};

/// Bounds the record of a build. Only hundreds of pipelines come near it.
const INHERITED_BYTES_MAX: usize = 64 << 10;
const TOO_MANY_SOURCES: &str =
    "the results that it reads were built from too many pipelines to keep track of";

impl AutomationTurn<'_> {
    pub(super) fn inherit_from_upstream(&mut self, number: RunNo) {
        let run = self.runs.get(number);
        if run.context().deployment.is_none() {
            return;
        }
        let deployments = &self.deployments[run.namespace()];
        let mut sources = Vec::new();
        for dependency in run.graph().settings.dependencies() {
            let name = dependency.pipeline.as_str();
            if let Some(upstream) = deployments.get(name)
                && let Some(build) = &upstream.last_success
            {
                let own = build.sources(&name.into(), None).into_iter();
                sources.extend(own.map(|source| source.inherited_through(name)));
            }
        }
        self.inherit(number, sources);
    }

    /// Passes the sources of a run that has just ended on to its parent.
    pub(super) fn pass_on_sources(&mut self, number: RunNo, out: &ApplyOutput) {
        let run = self.runs.get(number);
        let Some(parent) = run.parent() else {
            return;
        };
        // The record of a parent that has ended in an earlier entry is final.
        let is_open = parent.is_live() || out.ended_runs().any(|ended| ended == parent.number());
        if !is_open || run.status() != RunStatus::Succeeded {
            return;
        }

        let record = run.record();
        let name = record.context.pipeline();
        let mut sources = BuildSource::from_messages(&record.context.inherited_sources);
        if let Some(partition) = record
            .context
            .partition
            .as_ref()
            .and_then(Partition::single)
            && let Some(build) = Build::from_record(&record)
        {
            // The record of its partition stands for its other sources.
            let child = ChildBuild {
                pipeline: name.into(),
                partition,
                revision: build.revision,
            };
            if self.recording_ancestors(number).is_empty() {
                sources.push(child.to_source());
            }
        } else {
            sources = BuildSource::of_record(&record);
        }
        let sources = sources.into_iter().map(|own| own.inherited_through(name));
        self.inherit(parent.number(), sources.collect());
    }

    /// Forgets what the earlier generations of a retry have used, since it keeps none of their steps.
    pub(super) fn forget_kept_steps(&mut self, number: RunNo) {
        let run = self.runs.get(number);
        if run.generation() == 0 || run.is_stopping() {
            return;
        }
        let mut context = Box::new(run.context().clone());
        context.inherited_sources.clear();
        if let Some(deployment) = &mut context.deployment {
            deployment.discard_child_partitions(|_| true);
        }
        self.runs.send(number, RunCommand::SetContext(context));
    }

    pub(super) fn inherit(&mut self, number: RunNo, mut added: Vec<BuildSource>) {
        if added.is_empty() {
            return;
        }
        let run = self.runs.get(number);
        let deployments = &self.deployments[run.namespace()];
        let known =
            deployments.compact(BuildSource::from_messages(&run.context().inherited_sources));
        added.extend(known.iter().cloned());
        let all = deployments.compact(added);
        // The children of a map mostly have the same sources.
        if all == known {
            return;
        }

        let bytes = encoding::encode(&all);
        if bytes.len() > INHERITED_BYTES_MAX
            || run.context_bytes() + bytes.len() > CONTEXT_BYTES_MAX
        {
            self.cancel_unless_stopping(number, TOO_MANY_SOURCES);
            return;
        }
        let mut context = Box::new(run.context().clone());
        context.inherited_sources = all.iter().map(BuildSource::to_message).collect();
        self.runs.send(number, RunCommand::SetContext(context));
        self.copy_running_build(number);
    }

    /// Call it when a run has got another source: the removal of that source's pipeline looks only
    /// at the records of builds.
    pub(super) fn copy_running_build(&mut self, number: RunNo) {
        let run = self.runs.get(number);
        let pipeline = self.deployments[run.namespace()].get(run.context().pipeline());
        let admitted = pipeline.and_then(|pipeline| pipeline.active.get(&number));
        let partitions = admitted.and_then(|admitted| admitted.partitions.clone());
        if run.is_live() && partitions.is_some() {
            self.copy_build_to_pipeline(number, partitions.as_ref());
        }
    }
}
