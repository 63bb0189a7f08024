//! The sources by which a partition is judged: those that its build has recorded, and the inputs
//! that the current version requires besides.
//!
//! A step usually reads its inputs from a database, whether or not its pipeline declares them. So an
//! input that the build has not recorded counts as read if it had been built by then. An adopted
//! partition has recorded none.

use std::sync::Arc;

use dagmar_types::partition::{PartitionId, PartitionNo};

use super::facts::Facts;
use crate::deployment::{
    Build, BuildSource, DeployedPipeline, Input, InputFlaw, InputKeys, InputPartitions,
    PartitionUse, SourcePart, Stamp, inputs_of,
};

/// Finds the sources of the partitions of one period.
pub(super) struct RequiredSources<'a> {
    facts: &'a Facts,
    name: &'a Arc<str>,
    pipeline: &'a DeployedPipeline,
    /// For a partition without a key. Calendars are slow, and all keys need the same periods.
    inputs: Vec<Input>,
}

impl<'a> RequiredSources<'a> {
    /// None unless the pipeline is deployed.
    pub fn new(facts: &'a Facts, name: &str, number: PartitionNo) -> Option<Self> {
        let (name, pipeline) = facts.pipelines.get_key_value(name)?;
        let period = PartitionId::from(number).into();
        let settings_of = |upstream: &str| Some(&facts.get(upstream)?.settings);
        Some(RequiredSources {
            facts,
            name,
            pipeline,
            // A calendar that cannot be evaluated is reported as an error of its pipeline.
            inputs: inputs_of(name, &pipeline.settings, &period, settings_of).unwrap_or_default(),
        })
    }

    /// None unless the partition is built or adopted.
    pub fn of(&self, id: &PartitionId) -> Option<Vec<BuildSource>> {
        if let Some(build) = self.pipeline.partitions.build(id) {
            let mut sources = build.sources(self.name, Some(id));
            let inputs = self.inputs_of(id);
            sources.extend(inputs.filter_map(|input| self.unrecorded(build, input)));
            return Some(sources);
        }

        let seen = self.pipeline.adoption(id)?.moment.stamp;
        let own = InputPartitions::single(id.clone());
        let objects = SourcePart::Partitions(PartitionUse::Objects, own);
        let mut sources = vec![BuildSource::new(self.name, objects, seen)];
        let inputs = self.inputs_of(id);
        sources.extend(
            inputs.filter_map(|input| self.source(input, PartitionUse::AssumedInput, seen)),
        );
        Some(sources)
    }

    fn inputs_of(&self, id: &PartitionId) -> impl Iterator<Item = Input> {
        self.inputs.iter().cloned().map(|mut input| {
            if let Some(partitions) = &mut input.partitions
                && partitions.keys == InputKeys::All
                && id.key.is_some()
            {
                partitions.keys = InputKeys::One(id.key.clone());
            }
            input
        })
    }

    /// None if the record of the build covers this input.
    fn unrecorded(&self, build: &Build, input: Input) -> Option<BuildSource> {
        let started = build.first_started;
        let upstream = self.facts.get(&input.pipeline);
        let mut recorded = build.inputs.iter();
        let has_read_pipeline = recorded.any(|other| other.pipeline == input.pipeline);

        if input.partitions.is_none() {
            let first_success = upstream.and_then(|upstream| upstream.first_success);
            if has_read_pipeline || first_success.is_some_and(|first| first < started) {
                return None;
            }
            let flaw = InputFlaw::NotReady {
                pipeline: input.pipeline.clone(),
                partition: None,
            };
            return Some(BuildSource::new(
                &input.pipeline,
                SourcePart::Flaw(flaw),
                started,
            ));
        }

        if has_read_pipeline && upstream?.reset > build.started.stamp {
            self.source(input, PartitionUse::AssumedInput, started)
        } else if build.inputs.contains(&input) {
            None
        } else {
            self.source(input, PartitionUse::AddedInput, started)
        }
    }

    /// None if the input has no partitions.
    fn source(&self, input: Input, usage: PartitionUse, seen: Stamp) -> Option<BuildSource> {
        // The partitions are numbered as they are now, and all their records are from after a reset.
        let seen = seen.max(self.facts.get(&input.pipeline)?.reset);
        let part = SourcePart::Partitions(usage, input.partitions?);
        Some(BuildSource::new(&input.pipeline, part, seen))
    }
}
