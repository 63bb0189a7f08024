//! The sources of adopted partitions, by which they become stale like built ones.
//!
//! Nobody knows what such a partition was made from. So it counts as having read its objects and
//! what it depended on, at the moment of its adoption.

use std::ops::RangeInclusive;
use std::sync::Arc;

use dagmar_automation::deployment::{
    Adoption, BuildSource, DeployedPipeline, InputKeys, InputPartitions, PartitionUse, SourcePart,
};
use dagmar_common::partition::{Dependency, PartitionId, PartitionNo, Partitioning};

use super::facts::Facts;

/// Finds the sources of the partitions of one period.
pub(super) struct AdoptedSources<'a> {
    facts: &'a Facts,
    name: &'a Arc<str>,
    number: PartitionNo,
    /// Calendars are slow, and all keys need the same periods.
    mapped: Vec<(&'a Dependency, Option<UpstreamPeriods<'a>>)>,
}

#[derive(Clone)]
struct UpstreamPeriods<'a> {
    name: &'a Arc<str>,
    partitioning: &'a Partitioning,
    numbers: RangeInclusive<PartitionNo>,
}

impl<'a> AdoptedSources<'a> {
    pub fn new(facts: &'a Facts, name: &'a Arc<str>, number: PartitionNo) -> Self {
        AdoptedSources {
            facts,
            name,
            number,
            mapped: Vec::new(),
        }
    }

    pub fn of(&mut self, id: &PartitionId, adoption: &'a Adoption) -> Vec<BuildSource> {
        let seen = adoption.moment.stamp;
        let own = InputPartitions::single(id.clone());
        let objects = SourcePart::Partitions(PartitionUse::Objects, own);
        let mut sources = vec![BuildSource::new(self.name, objects, seen)];
        for dependency in &adoption.dependencies {
            if let Some(upstream) = self.periods_of(dependency) {
                let keys = InputKeys::matching(upstream.partitioning, id.key.as_ref());
                let partitions = InputPartitions::new(upstream.numbers, keys);
                let input = SourcePart::Partitions(PartitionUse::AssumedInput, partitions);
                sources.push(BuildSource::new(upstream.name, input, seen));
            }
        }
        sources
    }

    fn periods_of(&mut self, dependency: &'a Dependency) -> Option<UpstreamPeriods<'a>> {
        if let Some((_, known)) = self.mapped.iter().find(|(other, _)| *other == dependency) {
            return known.clone();
        }
        let periods = self.map(dependency);
        self.mapped.push((dependency, periods.clone()));
        periods
    }

    /// A calendar that cannot be evaluated is reported as an error of its pipeline.
    fn map(&self, dependency: &Dependency) -> Option<UpstreamPeriods<'a>> {
        let calendar_of = |pipeline: &'a DeployedPipeline| pipeline.settings.calendar().ok()?;
        let facts = self.facts;
        let (name, upstream) = facts
            .pipelines
            .get_key_value(dependency.pipeline.as_str())?;
        let own = calendar_of(facts.get(self.name)?)?;
        let calendar = calendar_of(upstream)?;
        let numbers = dependency
            .mapping
            .upstream_periods(&own, &calendar, self.number);
        (!numbers.is_empty()).then(|| UpstreamPeriods {
            name,
            partitioning: calendar.partitioning(),
            numbers,
        })
    }
}
