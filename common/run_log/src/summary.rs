//! The summary of a run, as listings and alerts show it.

use bincode::{Decode, Encode};
use dagmar_types::context::{Partition, RunContext, RunDeployment, TriggerKind};
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::time::WallTime;

use super::{NodeCounts, RunHold, RunRecord, RunStatus};

/// A row of `ls`. For archived runs this is all that is kept outside the archive.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RunSummary {
    pub run_id: RunId,
    pub tag: String,
    /// The pipeline's name, or that of its file.
    pub pipeline: String,
    pub generation: u32,
    pub graph: Digest,
    pub status: RunStatus,
    pub hold: Option<RunHold>,
    pub reason: String,
    pub submitted_at: WallTime,
    /// The time of the first submission, if the run was retried since.
    pub first_submitted_at: Option<WallTime>,
    pub ended_at: Option<WallTime>,
    pub counts: NodeCounts,
    /// The name of the partition, such as `2026-12-01` or `2026-12-01/acme`; may be empty.
    pub partition: String,
    /// The version of the deployed pipeline; 0 for other runs.
    pub version: u32,
    pub trigger: TriggerKind,
}

impl RunSummary {
    /// Whether this is a run of `pipeline`: its name, or its file name with or without the
    /// extension.
    pub fn is_of_pipeline(&self, pipeline: &str) -> bool {
        dagmar_types::context::names_pipeline(pipeline, &self.pipeline)
    }

    /// The summary of a run that has just been submitted, without its tag and its pipeline.
    #[inline]
    pub fn submitted(
        run_id: RunId,
        generation: u32,
        graph: Digest,
        submitted_at: WallTime,
        context: &RunContext,
    ) -> Self {
        let deployment = context.deployment.as_ref();
        let partition = context.partition.as_ref();
        RunSummary {
            run_id,
            tag: String::new(),
            pipeline: String::new(),
            generation,
            graph,
            status: RunStatus::Running,
            hold: None,
            reason: String::new(),
            submitted_at,
            first_submitted_at: match generation {
                // The run was not retried. If its context has a time, that was inherited from
                // another run, of which this one is a rerun.
                0 => None,
                _ => context.first_submit_time,
            },
            ended_at: None,
            counts: NodeCounts::default(),
            partition: partition.map(Partition::name).unwrap_or_default(),
            version: deployment.map_or(0, |deployment| deployment.version),
            trigger: deployment.map(RunDeployment::trigger).unwrap_or_default(),
        }
    }

    pub fn of(record: &RunRecord, pipeline: &str) -> Self {
        let id = record.run_id.clone();
        let at = record.submitted_at;
        RunSummary {
            tag: record.tag.clone(),
            pipeline: pipeline.to_owned(),
            status: record.status,
            hold: record.hold,
            reason: record.reason.clone(),
            ended_at: record.ended_at,
            counts: record.counts,
            ..Self::submitted(id, record.generation, record.graph, at, &record.context)
        }
    }
}
