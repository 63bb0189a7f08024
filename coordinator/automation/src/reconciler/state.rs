//! Keeps the status of all partitions of a namespace up to date.
//!
//! The reconciler is only a cache. A new one, as on a new leader, arrives at the same results from
//! the state alone. It evaluates a period again when its records or those of its inputs have
//! changed, or when a time has come that its status depends on. What exceeds the budget of
//! an update is deferred to the next one; see `input_budget`.
//!
//! The leader calls [`Reconciler::update`], and then reads the runs to start from `launches`, and
//! the alerts to raise from `commands`.

use std::sync::Arc;

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::Error;
use dagmar_types::partition::{PartitionId, PartitionNo};
use dagmar_types::time::WallTime;

use super::facts::{Difference, Facts};
use super::rules::Rules;
use super::staleness::{Periods, Staleness};
use super::summary::{PartitionCounts, PartitionSpan, Summary};
use crate::deployment::{
    Backfills, BuildSource, DeployedPipeline, DeploymentChanges, PartitionUse, SourcePart,
    StaleReason, Stamp,
};

#[derive(Debug, Default)]
pub struct Reconciler {
    pub(super) facts: Facts,
    now: WallTime,
    staleness: Staleness,
    /// Each pipeline with partitions is either here or in `errors`.
    pub(super) summaries: SortedMap<Arc<str>, Summary>,
    errors: SortedMap<Arc<str>, Error>,
}

impl Reconciler {
    /// The stamp to pass to `AutomationView::changes_since` for the next update.
    pub fn seen(&self) -> Stamp {
        self.facts.seen
    }

    /// The time of the last update.
    pub fn now(&self) -> WallTime {
        self.now
    }

    pub fn update(&mut self, changes: DeploymentChanges, now: WallTime) {
        let mut outdated = Periods::new();
        // Timers only look ahead, so everything is evaluated again after the clock was set back.
        if now < self.now {
            for name in std::mem::take(&mut self.summaries).into_keys() {
                outdated.entry(name).or_default();
            }
        }
        self.now = now;

        let differences = self.facts.update(changes);
        let changed = self.staleness.update(&self.facts, &differences);
        for difference in differences {
            self.mark_outdated(difference, &mut outdated);
        }
        for (name, numbers) in &changed {
            outdated.entry(name.clone()).or_default().extend(numbers);
            // One run of a pipeline without partitions can be the input of any period.
            let pipeline = self.facts.get(name);
            let is_whole = pipeline.is_some_and(|pipeline| pipeline.settings.partition.is_none());
            for dependant in self.facts.dependants(name) {
                let numbers = outdated.entry(dependant.clone()).or_default();
                if is_whole && let Some(summary) = self.summaries.get(dependant) {
                    numbers.extend(summary.unfinished_periods());
                }
            }
        }
        for (name, summary) in &self.summaries {
            if summary.is_outdated(now) {
                outdated.entry(name.clone()).or_default();
            }
        }

        for (name, numbers) in outdated {
            if let Err(error) = self.evaluate(&name, numbers, &changed) {
                self.errors.insert(name, error);
            }
        }
    }

    /// Notes what has to be evaluated because of changes other than those to partitions' records.
    fn mark_outdated(&mut self, difference: Difference, outdated: &mut Periods) {
        let name = &difference.name;
        if difference.is_redefined {
            for affected in self.facts.dependants(name).chain([name]) {
                self.summaries.remove(affected);
                self.errors.remove(affected);
                outdated.entry(affected.clone()).or_default();
            }
        }
        if !difference.observed_periods.is_empty() {
            let numbers = outdated.entry(difference.name).or_default();
            numbers.extend(difference.observed_periods);
        }
    }

    /// Evaluates the given periods of a pipeline, and those that need one of the `changed` periods.
    fn evaluate(
        &mut self,
        name: &Arc<str>,
        mut numbers: SortedSet<PartitionNo>,
        changed: &Periods,
    ) -> Result<(), Error> {
        let Some(rules) = Rules::new(&self.facts, &self.staleness, name, self.now)? else {
            return Ok(());
        };
        let Some(summary) = self.summaries.get_mut(name) else {
            self.summaries.insert(name.clone(), Summary::new(&rules));
            return Ok(());
        };

        for upstream in &rules.upstreams {
            if let Some(changed) = changed.get(&upstream.name) {
                numbers.extend(rules.periods_that_need(upstream, changed));
            }
        }
        summary.update(&rules, numbers);
        Ok(())
    }

    /// None unless the pipeline is deployed and has partitions.
    pub fn rules(&self, name: &str) -> Result<Option<Rules<'_>>, Error> {
        Rules::new(&self.facts, &self.staleness, name, self.now)
    }

    /// The pipelines whose calendars cannot be evaluated, so that none of their partitions starts.
    pub fn errors(&self) -> &SortedMap<Arc<str>, Error> {
        &self.errors
    }

    pub fn pipeline(&self, name: &str) -> Option<&Arc<DeployedPipeline>> {
        self.facts.pipelines.get(name)
    }

    pub fn pipelines(&self) -> impl Iterator<Item = (&Arc<str>, &Arc<DeployedPipeline>)> {
        self.facts.pipelines.iter()
    }

    pub fn backfills(&self) -> &Backfills {
        &self.facts.backfills
    }

    /// Up to `count` periods before `end` that are worth showing: the latest ones that are not done,
    /// and then the latest ones that are.
    pub fn notable_periods(
        &self,
        name: &str,
        end: PartitionNo,
        count: usize,
    ) -> SortedSet<PartitionNo> {
        let summary = self.summaries.get(name).into_iter();
        summary
            .flat_map(|summary| summary.periods_before(end))
            .take(count)
            .collect()
    }

    /// All periods of a pipeline that have ended, in at most `limit` spans, oldest first.
    pub fn spans(&self, rules: &Rules<'_>, limit: u32) -> Vec<PartitionSpan> {
        match self.summaries.get(rules.name) {
            Some(summary) => summary.spans(rules, limit),
            None => Vec::new(),
        }
    }

    pub fn counts(&self, name: &str) -> PartitionCounts {
        self.summaries
            .get(name)
            .map(|summary| summary.counts)
            .unwrap_or_default()
    }

    /// The counts of each pipeline that has partitions.
    pub fn all_counts(&self) -> impl Iterator<Item = (&Arc<str>, PartitionCounts)> {
        self.summaries
            .iter()
            .map(|(name, summary)| (name, summary.counts))
    }

    /// Whether a partition is adopted or its latest build has succeeded, and it is out of date.
    pub fn is_stale(&self, name: &str, id: &PartitionId) -> bool {
        let pipeline = self.facts.get(name);
        pipeline.is_some_and(|pipeline| pipeline.has_data(id)) && self.staleness.contains(name, id)
    }

    /// Why a result with these sources is stale, in words.
    pub fn why_stale(&self, sources: Vec<BuildSource>) -> Option<String> {
        let reason = self
            .reason_of_own_partition(&sources)
            .or_else(|| self.staleness.reason(&self.facts, sources))?;
        Some(self.facts.describe_staleness(&reason))
    }

    /// A result that is still the latest build of a partition is stale whenever that partition is.
    fn reason_of_own_partition(&self, sources: &[BuildSource]) -> Option<StaleReason> {
        let (source, partitions) = sources.iter().find_map(|source| match &source.part {
            SourcePart::Partitions(PartitionUse::Objects, own) if source.through.is_none() => {
                Some((source, own))
            }
            _ => None,
        })?;
        let name = &source.pipeline;
        let rows = self.facts.get(name)?.partitions.of_input(partitions);
        for (id, row) in rows {
            let started = row.build.as_ref().map(|build| build.started.stamp);
            if started == Some(source.seen) && self.staleness.contains(name, &id) {
                return self.staleness.reason_of(&self.facts, name, &id);
            }
        }
        None
    }

    /// Why the latest build of a pipeline without partitions is stale, if it has succeeded.
    pub fn why_result_is_stale(&self, name: &str) -> Option<String> {
        let (name, pipeline) = self.facts.pipelines.get_key_value(name)?;
        let build = pipeline
            .last_build
            .as_ref()
            .filter(|last| last.has_succeeded())?;
        self.why_stale(build.sources(name, None))
    }

    /// The stale partitions of a pipeline, oldest first.
    pub fn stale(&self, name: &str) -> impl Iterator<Item = &PartitionId> + use<'_> {
        let pipeline = self.facts.get(name);
        self.staleness.of_pipeline(name).filter(move |id| {
            pipeline.is_some_and(|pipeline| pipeline.has_partition(id) && pipeline.has_data(id))
        })
    }
}
