//! Which partitions a pipeline has as its keys come and go, and which of them a build needs.

use dagmar_types::collections::{SortedMap, SortedSet};

use super::{Build, Data, Model, Outcome, Version, is_success};
use crate::partitions::calendar::Interval;
use crate::partitions::definition::{Name, Partition};

#[derive(Clone, Debug, Default)]
pub struct Inputs {
    pub(super) upstream: SortedMap<Data, Option<Version>>,
    /// How often an object of the partition had arrived or been replaced.
    pub(super) arrivals: usize,
    /// What it depends on, including the partitions that do not exist.
    selections: Vec<Selection>,
}

/// One period of an upstream pipeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Selection {
    One(Partition),
    AllKeys(Name, Interval),
}

impl Model {
    /// Whether its key is listed, and has started.
    pub fn is_required(&self, partition: Partition) -> bool {
        let pipeline = &self.pipelines[partition.pipeline];
        let definition = &pipeline.definition;
        if !definition.lists(partition.key) {
            return false;
        }
        match definition.key_from {
            Some((key, from)) if Some(key) == partition.key => from < partition.period.end,
            _ => pipeline.key_starts[&partition.key] <= partition.period.start,
        }
    }

    /// Whether dependants need it. A removed key keeps all but the partitions that never succeeded.
    pub(super) fn exists(&self, partition: Partition) -> bool {
        if self.is_required(partition) {
            return true;
        }
        let Some(latest) = self.latest(partition) else {
            return false;
        };
        let definition = &self.pipelines[partition.pipeline].definition;
        let is_removed_key = partition.key.is_some() && !definition.keys.is_empty();
        let has_data = latest.outcome == Outcome::Running || self.was_delivered(partition);
        definition.lists(partition.key) || (is_removed_key && has_data)
    }

    /// Whether a run for it can count. One before the start of its key can.
    pub(super) fn can_be_built(&self, partition: Partition) -> bool {
        let definition = &self.pipelines[partition.pipeline].definition;
        definition.lists(partition.key) || self.exists(partition)
    }

    /// The partitions of one period, for all the keys that a pipeline has ever had.
    pub(super) fn with_each_key(&self, pipeline: Name, period: Interval) -> Vec<Partition> {
        let keys = self.pipelines[pipeline].known_keys.iter().copied();
        keys.map(|key| Partition {
            pipeline,
            period,
            key,
        })
        .collect()
    }

    fn selected(&self, selection: Selection) -> Vec<Partition> {
        match selection {
            Selection::One(partition) => vec![partition],
            Selection::AllKeys(pipeline, period) => {
                let mut partitions = self.with_each_key(pipeline, period);
                partitions.retain(|partition| partition.key.is_some());
                partitions
            }
        }
    }

    /// What a build of this partition would read if it started now.
    pub fn inputs(&self, partition: Partition) -> Inputs {
        let definition = &self.pipelines[partition.pipeline].definition;
        let periods = definition.periods.expect("it has partitions");
        let mut inputs = Inputs {
            arrivals: self.arrivals(partition).len(),
            ..Inputs::default()
        };
        for entry in &definition.upstream {
            let pipeline = entry.pipeline;
            let other = self.definition(pipeline);
            let Some(other) = other.filter(|other| other.periods.is_some()) else {
                let version = self.latest_result(pipeline, partition.period.end);
                inputs.upstream.insert(Data::Whole(pipeline), version);
                continue;
            };

            let last = periods.shift(partition.period, entry.offset);
            let first = periods.shift(last, 1 - entry.window);
            for period in other.periods_in(first.start, last.end) {
                inputs.selections.push(match partition.key {
                    _ if other.keys.is_empty() => Selection::One(Partition {
                        pipeline,
                        period,
                        key: None,
                    }),
                    None => Selection::AllKeys(pipeline, period),
                    key => Selection::One(Partition {
                        pipeline,
                        period,
                        key,
                    }),
                });
            }
        }

        for selection in &inputs.selections {
            for input in self.selected(*selection) {
                if self.exists(input) {
                    inputs
                        .upstream
                        .insert(Data::Partition(input), self.latest(input));
                }
            }
        }
        inputs
    }

    /// What the first build of a partition waits for. Before the start of its key, that includes the
    /// upstream partitions of that key in its own period, although they are not required.
    pub(super) fn awaited_inputs(&self, partition: Partition) -> Inputs {
        let mut inputs = self.inputs(partition);
        for selection in &inputs.selections {
            if let Selection::One(input) = *selection
                && input.key.is_some()
                && input.period.overlaps(partition.period)
            {
                let is_listed = self.pipelines[input.pipeline].definition.lists(input.key);
                if !is_listed || !self.is_required(partition) {
                    inputs
                        .upstream
                        .entry(Data::Partition(input))
                        .or_insert(None);
                }
            }
        }
        inputs
    }

    /// The partitions that a build has read, and those that have come into existence since because
    /// somebody has built them. Adoption adds none.
    pub(super) fn needed_by(&self, build: &Build) -> SortedMap<Partition, Option<Version>> {
        let mut needed = SortedMap::from_iter(build.inputs.partitions());
        for (input, other) in self.not_read_by(build) {
            if other.started.order > build.started.order {
                needed.insert(input, None);
            }
        }
        needed
    }

    /// The partitions that a build depends on, and that were adopted after its start.
    pub(super) fn adopted_after(&self, build: &Build) -> Vec<Partition> {
        let mut inputs = self.selected_by(&build.inputs);
        inputs.retain(|input| {
            let adopted = self.pipelines[input.pipeline].adopted_at.get(input);
            adopted.is_some_and(|moment| moment.order > build.started.order)
        });
        inputs
    }

    /// The partitions that a build depends on, whether or not they exist.
    pub(super) fn selected_by(&self, inputs: &Inputs) -> Vec<Partition> {
        let selections = inputs.selections.iter();
        Vec::from_iter(selections.flat_map(|selection| self.selected(*selection)))
    }

    /// The builds of partitions that a build depends on, but that did not exist at its start.
    pub(super) fn not_read_by(&self, build: &Build) -> Vec<(Partition, &Build)> {
        let mut found = Vec::new();
        for selection in &build.inputs.selections {
            for input in self.selected(*selection) {
                let data = Data::Partition(input);
                if !build.inputs.upstream.contains_key(&data)
                    && let Some(latest) = self.builds_of(data).last()
                {
                    found.push((input, &self.builds[*latest]));
                }
            }
        }
        found
    }

    /// Whether a build of this partition would read exactly what its latest build has read.
    pub fn would_repeat(&self, partition: Partition) -> bool {
        let Some(latest) = self.latest(partition) else {
            return false;
        };
        let build = &self.builds[latest.build];
        let inputs = self.inputs(partition);
        !build.is_adoption()
            && build.inputs.upstream == inputs.upstream
            && build.inputs.arrivals == inputs.arrivals
            && self.not_read_by(build).is_empty()
    }

    /// The upstream pipelines from which something is needed that will not be built by itself.
    pub(super) fn never_complete(&self, inputs: &Inputs) -> SortedSet<Name> {
        let mut names = SortedSet::new();
        for (data, version) in &inputs.upstream {
            let name = data.pipeline();
            let is_gone = !self.pipelines.contains_key(name) || self.is_withdrawn(name);
            let never_comes = match data {
                Data::Whole(_) => is_gone && !is_success(*version),
                Data::Partition(input) => {
                    version.is_none() && (is_gone || !self.is_expected(*input))
                }
            };
            if never_comes {
                names.insert(name);
            }
        }
        names
    }

    /// The upstream pipelines to whose results a build would refer in vain, because they were
    /// adopted, or their runs have been removed.
    pub fn without_results(&self, partition: Partition) -> SortedSet<Name> {
        let mut names = SortedSet::new();
        if self.pipelines[partition.pipeline]
            .definition
            .reads_upstream_results
        {
            for (data, version) in self.inputs(partition).upstream {
                let lacks_result =
                    version.is_some_and(|version| !self.builds[version.build].has_run);
                if is_success(version) && lacks_result {
                    names.insert(data.pipeline());
                }
            }
        }
        names
    }
}

impl Inputs {
    pub fn have_succeeded(&self) -> bool {
        self.upstream.values().copied().all(is_success)
    }

    pub(super) fn partitions(&self) -> impl Iterator<Item = (Partition, Option<Version>)> {
        self.upstream.iter().filter_map(|(data, read)| match data {
            Data::Partition(partition) => Some((*partition, *read)),
            Data::Whole(_) => None,
        })
    }

    /// Whether these depend on something else than the `other` ones.
    pub(super) fn differs_from(&self, other: &Inputs) -> bool {
        self.selections != other.selections || self.pipelines() != other.pipelines()
    }

    pub(super) fn pipelines(&self) -> SortedSet<Name> {
        let mut names = SortedSet::from_iter(self.upstream.keys().map(|data| data.pipeline()));
        names.extend(self.selections.iter().map(|selection| match selection {
            Selection::One(partition) => partition.pipeline,
            Selection::AllKeys(pipeline, _) => *pipeline,
        }));
        names
    }

    pub(super) fn forget(&mut self, name: Name) {
        self.upstream
            .retain(|data, _| matches!(data, Data::Whole(_)) || data.pipeline() != name);
        self.selections.retain(|selection| match selection {
            Selection::One(partition) => partition.pipeline != name,
            Selection::AllKeys(pipeline, _) => *pipeline != name,
        });
    }
}
