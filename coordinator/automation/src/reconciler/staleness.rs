//! Which partitions are stale, by the rule in [`stale_reason`].
//!
//! The sources of each partition come from `required_sources`, and the time does not matter.
//! The rule is recursive, and a chain of builds can be thousands long, so the results
//! are kept in a set and spread with a work list. That ends, because staleness passes only from a
//! build to one that ended later, and from a child to the runs above it.

use std::sync::Arc;

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::partition::{PartitionId, PartitionNo};

use super::facts::{Difference, Facts, recorded_periods};
use super::required_sources::RequiredSources;
use crate::deployment::{
    BuildSource, InputKeys, InputPartitions, PartitionUse, SourcePart, StaleReason, stale_reason,
};

/// Some periods of some pipelines.
pub(super) type Periods = SortedMap<Arc<str>, SortedSet<PartitionNo>>;

/// Stands for the latest build of a pipeline without partitions, among [`Periods`].
const ONLY_PERIOD: PartitionNo = PartitionNo(0);

#[derive(Debug, Default)]
pub(super) struct Staleness {
    /// For each pipeline, the partitions whose latest build is out of date, whatever its outcome.
    outdated: SortedMap<Arc<str>, SortedSet<PartitionId>>,
    /// By the pipeline that was read, and then by the pipeline whose builds have read it.
    reads: SortedMap<Arc<str>, SortedMap<Arc<str>, Reads>>,
    /// By pipeline, and then by the number of the version.
    versions: SortedMap<Arc<str>, SortedMap<u32, VersionUsers>>,
}

/// The periods that have a version among their sources.
#[derive(Debug, Default)]
struct VersionUsers {
    was_rolled_back: bool,
    periods: Periods,
}

/// Finds the periods of one pipeline whose builds have read a given period of another. Entries of
/// replaced builds stay, which only costs a needless check.
#[derive(Debug, Default)]
struct Reads {
    ranges: SortedSet<Read>,
    /// The greatest distance from `first` to `last`, which bounds a search.
    longest: i32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Read {
    first: PartitionNo,
    last: PartitionNo,
    reader: PartitionNo,
}

impl Reads {
    fn insert(&mut self, read: Read) {
        self.longest = self.longest.max(read.last.0.saturating_sub(read.first.0));
        self.ranges.insert(read);
    }

    fn readers_of(&self, number: PartitionNo) -> impl Iterator<Item = PartitionNo> {
        let lower_bound = Read {
            first: number.plus(-self.longest),
            last: number,
            reader: PartitionNo(i32::MIN),
        };
        self.ranges
            .range(lower_bound..)
            .take_while(move |read| read.first <= number)
            .filter(move |read| number <= read.last)
            .map(|read| read.reader)
    }
}

impl Staleness {
    /// Whether the latest build of a partition is out of date, whatever its outcome.
    pub fn contains(&self, name: &str, id: &PartitionId) -> bool {
        self.outdated.get(name).is_some_and(|ids| ids.contains(id))
    }

    pub fn of_pipeline(&self, name: &str) -> impl Iterator<Item = &PartitionId> + use<'_> {
        self.outdated.get(name).into_iter().flatten()
    }

    pub fn reason(&self, facts: &Facts, sources: Vec<BuildSource>) -> Option<StaleReason> {
        stale_reason(sources, &facts.pipelines, &mut |name, partitions| {
            self.first_among(name, partitions)
        })
    }

    /// Why the latest build or the adoption of a partition is out of date.
    pub fn reason_of(&self, facts: &Facts, name: &str, id: &PartitionId) -> Option<StaleReason> {
        // Almost all are done, and finding their sources takes calendars.
        if !self.contains(name, id) {
            return None;
        }
        self.reason(facts, RequiredSources::new(facts, name, id.number)?.of(id)?)
    }

    fn first_among(&self, name: &str, partitions: &InputPartitions) -> Option<PartitionId> {
        let outdated = self.outdated.get(name)?;
        let mut from = PartitionId::from(partitions.first);
        let InputKeys::One(key) = &partitions.keys else {
            let later = outdated.range(from..);
            let mut within = later.take_while(|id| id.number <= partitions.last);
            return within.find(|id| partitions.contains(id)).cloned();
        };
        loop {
            let id = outdated.range(&from..).next()?;
            if id.number > partitions.last {
                return None;
            }
            if partitions.contains(id) {
                return Some(id.clone());
            }
            // Skip the other keys, of which each period can have a thousand.
            let number = if id.key < *key {
                id.number
            } else {
                id.number.next()
            };
            from = PartitionId {
                number,
                key: key.clone(),
            };
        }
    }

    /// Catches up with the facts. Returns the periods whose records or sources have changed.
    pub fn update(&mut self, facts: &Facts, differences: &[Difference]) -> Periods {
        let mut pending = Periods::new();
        self.forget_replaced(differences, &mut pending);
        for difference in differences {
            self.add_users_of_changed_versions(facts, &difference.name, &mut pending);
        }
        self.follow_new_requirements(facts, differences, &mut pending);
        for difference in differences {
            let name = &difference.name;
            for number in &difference.changed_periods {
                self.index_sources(facts, name, *number);
                pending.entry(name.clone()).or_default().insert(*number);
                self.add_readers(name, *number, &mut pending);
            }
            if difference.has_new_result {
                self.index_result(facts, name);
                pending.entry(name.clone()).or_default().insert(ONLY_PERIOD);
            }
        }

        let mut checked = Periods::new();
        while let Some((name, numbers)) = pending.pop_first() {
            for number in &numbers {
                let has_changed = self.check_period(facts, &name, *number);
                if has_changed {
                    self.add_readers(&name, *number, &mut pending);
                }
            }
            checked.entry(name).or_default().extend(numbers);
        }
        checked
    }

    /// Drops what is known of pipelines that have lost their records, and queues their readers.
    fn forget_replaced(&mut self, differences: &[Difference], pending: &mut Periods) {
        let replaced: SortedSet<&Arc<str>> = differences
            .iter()
            .filter(|difference| difference.is_replaced)
            .map(|difference| &difference.name)
            .collect();
        if replaced.is_empty() {
            return;
        }

        for readers in self.reads.values_mut() {
            readers.retain(|reader, _| !replaced.contains(reader));
        }
        for name in replaced {
            self.outdated.remove(name);
            for (reader, reads) in self.reads.remove(name).unwrap_or_default() {
                let numbers = reads.ranges.iter().map(|read| read.reader);
                pending.entry(reader).or_default().extend(numbers);
            }
            // A reset keeps the versions, so their users stay in the index.
            for (_, users) in self.versions.get(name).into_iter().flatten() {
                add_periods(pending, &users.periods);
            }
        }
    }

    fn add_users_of_changed_versions(&mut self, facts: &Facts, name: &str, pending: &mut Periods) {
        let Some(pipeline) = facts.get(name) else {
            self.versions.remove(name);
            return;
        };
        let Some(versions) = self.versions.get_mut(name) else {
            return;
        };
        for (version, users) in versions.iter_mut() {
            let is_rolled_back = pipeline.is_rolled_back(*version);
            if is_rolled_back != users.was_rolled_back {
                users.was_rolled_back = is_rolled_back;
                add_periods(pending, &users.periods);
            }
        }
    }

    /// Queues all partitions that may need other inputs after a deploy.
    fn follow_new_requirements(
        &mut self,
        facts: &Facts,
        differences: &[Difference],
        pending: &mut Periods,
    ) {
        let mut affected = SortedSet::new();
        for difference in differences {
            if !difference.has_new_requirements {
                continue;
            }
            let name = &difference.name;
            affected.extend(facts.dependants(name).chain([name]));
            for (reader, reads) in self.reads.get(name).into_iter().flatten() {
                let numbers = reads.ranges.iter().map(|read| read.reader);
                pending.entry(reader.clone()).or_default().extend(numbers);
            }
        }

        for name in affected {
            for number in facts.get(name).map(recorded_periods).unwrap_or_default() {
                self.index_sources(facts, name, number);
                pending.entry(name.clone()).or_default().insert(number);
            }
        }
    }

    fn index_sources(&mut self, facts: &Facts, name: &Arc<str>, number: PartitionNo) {
        for (_, sources) in sources_in(facts, name, number) {
            for source in sources {
                self.index_source(facts, name, number, &source);
            }
        }
    }

    /// Indexes the latest build of a pipeline without partitions, in place of the one before.
    fn index_result(&mut self, facts: &Facts, name: &Arc<str>) {
        let Some(pipeline) = facts.get(name) else {
            return;
        };
        for source in &pipeline.built_from {
            if let Some(readers) = self.reads.get_mut(source) {
                readers.remove(name);
            }
        }
        if let Some(build) = &pipeline.last_build {
            for source in build.sources(name, None) {
                self.index_source(facts, name, ONLY_PERIOD, &source);
            }
        }
    }

    fn index_source(
        &mut self,
        facts: &Facts,
        reader: &Arc<str>,
        number: PartitionNo,
        source: &BuildSource,
    ) {
        let name = &source.pipeline;
        match &source.part {
            SourcePart::Version(version) => {
                let versions = self.versions.entry(name.clone()).or_default();
                let users = versions.entry(*version).or_default();
                let pipeline = facts.get(name);
                users.was_rolled_back = pipeline.is_some_and(|own| own.is_rolled_back(*version));
                let periods = users.periods.entry(reader.clone()).or_default();
                periods.insert(number);
            }
            // A period is checked anyway when its own objects change.
            SourcePart::Partitions(PartitionUse::Objects, _) if source.through.is_none() => {}
            SourcePart::Partitions(_, partitions) => {
                let readers = self.reads.entry(name.clone()).or_default();
                readers.entry(reader.clone()).or_default().insert(Read {
                    first: partitions.first,
                    last: partitions.last,
                    reader: number,
                });
            }
            SourcePart::Flaw(_) => {}
        }
    }

    fn add_readers(&self, name: &str, number: PartitionNo, pending: &mut Periods) {
        for (reader, reads) in self.reads.get(name).into_iter().flatten() {
            for period in reads.readers_of(number) {
                pending.entry(reader.clone()).or_default().insert(period);
            }
        }
    }

    /// Drops the partitions of a period whose adoption was undone, and returns whether there were any.
    fn forget_unbuilt(&mut self, facts: &Facts, name: &str, number: PartitionNo) -> bool {
        let (Some(pipeline), Some(outdated)) = (facts.get(name), self.outdated.get_mut(name))
        else {
            return false;
        };
        let unbuilt: Vec<PartitionId> = outdated
            .range(PartitionId::from(number)..PartitionId::from(number.next()))
            .filter(|id| !pipeline.is_built(id))
            .cloned()
            .collect();
        for id in &unbuilt {
            outdated.remove(id);
        }
        !unbuilt.is_empty()
    }

    /// Returns whether a partition of this period has become out of date, or has ceased to be.
    fn check_period(&mut self, facts: &Facts, name: &Arc<str>, number: PartitionNo) -> bool {
        let mut has_changed = self.forget_unbuilt(facts, name, number);
        for (id, sources) in sources_in(facts, name, number) {
            has_changed |= if self.reason(facts, sources).is_some() {
                self.outdated.entry(name.clone()).or_default().insert(id)
            } else {
                let outdated = self.outdated.get_mut(name);
                outdated.is_some_and(|ids| ids.remove(&id))
            };
        }
        has_changed
    }
}

fn add_periods(periods: &mut Periods, added: &Periods) {
    for (name, numbers) in added {
        periods.entry(name.clone()).or_default().extend(numbers);
    }
}

/// The sources of each partition of one period that is built or adopted.
fn sources_in(
    facts: &Facts,
    name: &Arc<str>,
    number: PartitionNo,
) -> Vec<(PartitionId, Vec<BuildSource>)> {
    let (Some(pipeline), Some(required)) =
        (facts.get(name), RequiredSources::new(facts, name, number))
    else {
        return Vec::new();
    };
    let rows = pipeline.partitions.in_periods(number..=number);
    let mut ids = SortedSet::from_iter(rows.map(|(id, _)| id));
    if !pipeline.adoptions.is_empty() {
        let keys = pipeline.known_keys().into_iter();
        ids.extend(keys.map(|key| PartitionId { number, key }));
    }

    let mut found = Vec::new();
    for id in ids {
        found.extend(required.of(&id).map(|sources| (id, sources)));
    }
    found
}
