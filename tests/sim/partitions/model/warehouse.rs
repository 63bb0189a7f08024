//! The data that builds write, which shows whether "done" is true without asking what is stale.
//!
//! The value of a build is a hash of its version, its partition and all the values that it has read.
//! A partition may be shown as done only if it has the value that a build from scratch would give it.

use std::hash::{DefaultHasher, Hash, Hasher};

use dagmar_types::collections::SortedMap;

use super::{Build, BuildNo, Data, Model, Outcome};
use crate::partitions::definition::Partition;

pub type Value = u64;

/// Builds partitions from nothing, each with the version and the references that were recorded.
pub struct FromScratch<'a> {
    model: &'a Model,
    /// None for what cannot be built: it lacks an input, or needs bad code or a bad result.
    values: SortedMap<BuildNo, Option<Value>>,
}

impl Model {
    /// What a build writes when it succeeds.
    pub(super) fn value_of(&self, build: &Build) -> Value {
        let sources = build.sources().chain(build.forgotten.iter().copied());
        let mut read = Vec::from_iter(sources.map(|source| self.builds[source].value));
        if build.lacked_input {
            read.push(None);
        }
        compute(build, build.inputs.arrivals, read)
    }

    /// The build whose data a partition has.
    fn last_success(&self, partition: Partition) -> Option<BuildNo> {
        let mut builds = self.builds_of(Data::Partition(partition)).iter().copied();
        let adoption = self
            .pipelines
            .get(partition.pipeline)?
            .adopted
            .get(&partition);
        // The invalidation of a repetition says nothing about the build before it, once a third
        // has taken its place.
        let latest = builds.clone().next_back();
        let is_dismissed = |number: BuildNo| {
            let build = &self.builds[number];
            build.is_child
                && build.extract != number
                && build.outcome == Outcome::Invalidated
                && Some(number) != latest
        };
        builds
            .rfind(|build| self.builds[*build].value.is_some() && !is_dismissed(*build))
            .or(adoption.copied())
            .filter(|build| !self.builds[*build].is_overwritten)
    }
}

impl<'a> FromScratch<'a> {
    pub fn new(model: &'a Model) -> Self {
        FromScratch {
            model,
            values: SortedMap::new(),
        }
    }

    pub fn equals_warehouse(&mut self, partition: Partition) -> bool {
        let build = self.model.last_success(partition);
        build.is_some_and(|build| self.repeat(build) == self.model.builds[build].value)
    }

    fn partition(&mut self, partition: Partition) -> Option<Value> {
        self.repeat(self.model.last_success(partition)?)
    }

    fn repeat(&mut self, number: BuildNo) -> Option<Value> {
        if let Some(value) = self.values.get(&number) {
            return *value;
        }
        // A build that needs its own data finds none.
        self.values.insert(number, None);
        let model = self.model;
        let value = self.build(&model.builds[number]);
        self.values.insert(number, value);
        value
    }

    fn build(&mut self, build: &Build) -> Option<Value> {
        let model = self.model;
        if build.outcome != Outcome::Succeeded || model.is_rolled_back(build) {
            return None;
        }

        if build.is_adoption() {
            return build.value;
        }

        let mut read = Vec::new();
        for (input, _) in model.needed_by(build) {
            read.push(self.partition(input));
        }
        for result in &build.results {
            read.push(self.repeat(*result));
        }
        for child in &build.children {
            read.push(match model.builds[*child].data {
                Data::Partition(partition) => self.partition(partition),
                Data::Whole(_) => self.repeat(*child),
            });
        }
        // Nothing can build these again, so they count as given.
        for source in &build.forgotten {
            read.push(model.builds[*source].value);
        }
        if read.contains(&None) {
            return None;
        }

        let arrivals = match build.data {
            Data::Partition(partition) => model.arrivals(partition).len(),
            Data::Whole(_) => 0,
        };
        Some(compute(build, arrivals, read))
    }
}

fn compute(build: &Build, arrivals: usize, mut read: Vec<Option<Value>>) -> Value {
    read.sort_unstable();
    let mut hasher = DefaultHasher::new();
    (build.version, build.extract, arrivals, read).hash(&mut hasher);
    hasher.finish()
}
