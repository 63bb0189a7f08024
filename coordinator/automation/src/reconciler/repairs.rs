//! Whether a repair is under way that can make partitions of a pipeline stale, or done again.
//!
//! Alerts about stale partitions wait for its end. They then cover all that it has left stale, and
//! nothing that it has rebuilt. First builds are no repairs, so new data never holds an alert back.

use dagmar_types::collections::SortedSet;
use dagmar_types::partition::PartitionId;

use super::state::Reconciler;
use crate::deployment::{Backfill, PipelineProgress};

impl Reconciler {
    /// Whether a partition is being rebuilt, or is about to be, in this pipeline or upstream of it.
    pub(super) fn is_under_repair(&self, name: &str) -> bool {
        let mut visited = SortedSet::from([name]);
        let mut remaining = vec![name];
        while let Some(name) = remaining.pop() {
            let Some(pipeline) = self.facts.get(name) else {
                continue;
            };
            if self.has_rebuild(name) {
                return true;
            }
            for source in &pipeline.built_from {
                if visited.insert(&**source) {
                    remaining.push(source);
                }
            }
        }
        false
    }

    fn has_rebuild(&self, name: &str) -> bool {
        let (Some(pipeline), Some(summary)) = (self.facts.get(name), self.summaries.get(name))
        else {
            return false;
        };
        let has_succeeded_before = |id: &PartitionId| {
            let row = pipeline.partitions.get(id);
            row.is_some_and(|row| row.first_success.is_some())
        };

        if pipeline
            .busy_partitions()
            .any(|id| has_succeeded_before(&id))
        {
            return true;
        }
        let may_refresh = !summary.to_refresh.is_empty() || !summary.deferred.is_empty();
        if pipeline.paused_by.is_none() && may_refresh {
            return true;
        }
        self.backfills()
            .running()
            .filter(|backfill| !self.is_held_by_pause(backfill))
            .filter_map(|backfill| backfill.progress_in(name))
            .flat_map(PipelineProgress::open_targets)
            .any(|target| has_succeeded_before(&target.partition))
    }

    /// Such a backfill may never end, and a pause must not silence alerts.
    fn is_held_by_pause(&self, backfill: &Backfill) -> bool {
        backfill.pipelines.iter().any(|progress| {
            let pipeline = self.facts.get(&progress.name);
            pipeline.is_some_and(|pipeline| pipeline.paused_by.is_some())
                && progress.open_targets().next().is_some()
        })
    }
}
