//! Keeps an old run from overwriting a partition that another run has built since.
//!
//! A run keeps its code, and its steps write to the same tables whenever they run. So the retry of a
//! replaced run is refused. Its reproduction may start, but makes the partition stale.

use dagmar_state_types::reply::ReplacedRun;
use dagmar_types::context::{RunBuild, RunContext};
use dagmar_types::ids::RunId;
use dagmar_types::partition::{PartitionId, PartitionRange};

use super::build::InputFlaw;
use super::pipeline::DeployedPipeline;

impl DeployedPipeline {
    /// The run that has written the data of a partition after `run` did, whatever its outcome.
    pub fn replacing_run(&self, partition: &PartitionId, run: &RunId) -> Option<&RunId> {
        let row = self.partitions.get(partition)?;
        // An adoption discards the record of the latest build, but not its name.
        let Some(latest) = &row.build else {
            return row.previous_run.as_ref().filter(|other| *other != run);
        };
        match latest.flaw.as_deref() {
            _ if latest.run != *run => Some(&latest.run),
            Some(InputFlaw::Overwritten { run: reproduction }) => Some(reproduction),
            _ => None,
        }
    }

    /// Refuses the retry of a run with this context if any of its partitions has been replaced.
    pub fn check_not_replaced(
        &self,
        run: &RunId,
        context: &RunContext,
    ) -> Result<(), Box<ReplacedRun>> {
        // After a reset, the number of its partition may stand for another time.
        if let (Some(deployment), Some(partition)) = (&context.deployment, &context.partition)
            && deployment.write_stamp > Some(self.reset.0)
        {
            let range = partition.range();
            let is_adopted = range.ids().any(|id| self.adoption(&id).is_some());
            let by = range.ids().find_map(|id| self.replacing_run(&id, run));
            if is_adopted || by.is_some() {
                return Err(Box::new(ReplacedRun {
                    run: run.clone(),
                    by: if is_adopted { None } else { by.cloned() },
                    pipeline: deployment.pipeline.clone(),
                    period: partition.key.clone(),
                    key: partition.dimension_key.clone(),
                }));
            }
        }
        Ok(())
    }

    /// Records that the `reproduction` of a replaced run has left the queue, or that any has failed. No
    /// build of its partitions can start before it has ended, so the flaw lasts for as long as it writes.
    pub(crate) fn mark_overwritten(
        &mut self,
        partitions: &PartitionRange,
        reproduction: &RunId,
        start: &RunBuild,
    ) {
        for id in partitions.ids() {
            if start.overwritten_periods.contains(&id.number.0)
                && let Some(latest) = &mut self.row_mut(&id).build
                && latest.started.stamp.0 < start.start_stamp
            {
                let run = reproduction.clone();
                latest.flaw = Some(Box::new(InputFlaw::Overwritten { run }));
            }
        }
    }
}
