//! Chooses the builds that the leader submits now.
//!
//! Each is described by a [`Launch`]. [`Rules`] says which partitions should be built. This module
//! adds the limits that hold back a whole pipeline: maintenance, a pause, and `max_runs`.

use dagmar_types::collections::SortedSet;
use dagmar_types::context::TriggerKind;
use dagmar_types::error::Error;
use dagmar_types::partition::{PartitionId, PartitionRange};

use super::rules::Rules;
use super::state::Reconciler;
use super::summary::Summary;
use crate::deployment::{
    BackfillStart, Input, InputPlan, LAUNCHES_MAX, Launch, LaunchTarget, PartitionStart, inputs_of,
};

impl Reconciler {
    /// The builds that may start now. Those of one pipeline are adjacent, and the oldest comes first.
    pub fn launches(&self) -> Vec<Launch> {
        let mut launches = Vec::new();
        for (name, summary) in &self.summaries {
            if !summary.to_start.is_empty()
                && self.room(name) > 0
                && let Ok(Some(rules)) = self.rules(name)
            {
                launches.extend(automatic_launches(&rules, summary).take(self.room(name)));
            }
        }
        let by_pipeline = self.backfill_work(launches).launches;
        by_pipeline.into_values().flatten().collect()
    }

    /// How many runs of a pipeline the leader may submit in one round.
    pub(super) fn room(&self, name: &str) -> usize {
        let Some(pipeline) = self.facts.get(name) else {
            return 0;
        };
        if self.facts.is_in_maintenance || pipeline.paused_by.is_some() {
            return 0;
        }
        // Runs that users have started go first.
        let free = pipeline
            .runs_left()
            .saturating_sub(pipeline.queued_runs().len());
        free.min(LAUNCHES_MAX)
    }

    /// Whether a pipeline or one of its inputs has changed since this launch was chosen. If so,
    /// `apply` may have refused the launch for that reason alone.
    pub fn has_changed_since(&self, launch: &Launch) -> bool {
        let Some(PartitionStart { plan, .. }) = launch.partition_start() else {
            return false;
        };
        let upstream = plan.inputs.iter().map(|input| &input.pipeline);
        upstream
            .chain([&launch.name])
            .filter_map(|name| self.facts.get(name))
            .any(|pipeline| pipeline.changed > plan.seen)
    }
}

fn automatic_launches(rules: &Rules<'_>, summary: &Summary) -> impl Iterator<Item = Launch> {
    let busy = SortedSet::from_iter(rules.pipeline.busy_partitions());
    rules
        .statuses_within_budget(&summary.to_start)
        .filter(move |(id, _)| !busy.contains(id) && !rules.is_left_to_backfill(id))
        // A launch needs only the calendars that the rules have loaded already, so it cannot fail.
        .filter_map(|(id, status)| rules.launch(id.into(), status.start?, None).ok())
}

impl Rules<'_> {
    /// What a build of a partition would read with the current settings.
    pub(super) fn inputs(&self, id: &PartitionId) -> Result<Vec<Input>, Error> {
        inputs_of(
            self.name,
            &self.pipeline.settings,
            &id.clone().into(),
            |upstream| Some(&self.facts.get(upstream)?.settings),
        )
    }

    /// Returns whether an automatic build is skipped, because a backfill will do it.
    ///
    /// A backfill rebuilds a partition once, after all its inputs, whereas `refresh` would do so
    /// after each of them. A first build may have a deadline that is near. So it is skipped only if
    /// it is historical, and the backfill can build it together with others.
    pub(super) fn is_left_to_backfill(&self, id: &PartitionId) -> bool {
        let may_join = self.calendar.partitioning().has_ranges() && !self.pipeline.is_expected(id);
        (self.pipeline.is_built(id) || may_join) && self.facts.backfills.will_build(self.name, id)
    }

    /// A build of some partitions with the current version, from the inputs as they are now.
    pub fn launch(
        &self,
        partitions: PartitionRange,
        trigger: TriggerKind,
        backfill: Option<BackfillStart>,
    ) -> Result<Launch, Error> {
        let settings = &self.pipeline.settings;
        let settings_of = |upstream: &str| Some(&self.facts.get(upstream)?.settings);
        let start = PartitionStart {
            trigger,
            due: self.due(partitions.last),
            plan: InputPlan::new(
                self.facts.seen,
                self.name,
                settings,
                &partitions,
                settings_of,
            )?,
            partitions,
            backfill,
        };
        Ok(Launch {
            name: self.name.clone(),
            version: self.pipeline.current,
            template: self.pipeline.current_version().template,
            target: LaunchTarget::Partition(start),
        })
    }
}
