//! History that was built outside Dagmar, and that a user has marked as built.
//!
//! An adoption is no build: it has no run and no result, and the build of a partition always takes
//! precedence, so an adoption that replaces a build discards it. It is stored as a range for each
//! key, because it can span years of hours.

use std::ops::RangeInclusive;
use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_types::collections::SortedMap;
use dagmar_types::partition::{PartitionId, PartitionKey, PartitionNo, PartitionRange};

use super::build::{Build, InputKeys, InputPartitions, Moment, Stamp};
use super::partition_rows::PartitionRows;
use super::pipeline::DeployedPipeline;
use super::stamped_ranges::{StampedRange, StampedRanges};

/// Marks partitions as built, or takes that back.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct AdoptionChange {
    /// The latest change that the proposer had seen.
    pub seen: Stamp,
    /// At most one for each key.
    pub ranges: Vec<PartitionRange>,
    /// Partitions that lose their build or their earlier adoption, and are adopted anew.
    pub replaced: Vec<PartitionRange>,
    pub action: AdoptionAction,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum AdoptionAction {
    /// A partition that is adopted already keeps its earlier adoption.
    Adopt {
        author: String,
        reason: String,
    },
    Undo,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Adoption {
    pub author: String,
    pub reason: String,
    pub moment: Moment,
}

/// A range that one adoption has for each of these keys, which are none for a pipeline without keys.
pub struct ListedAdoption<'a> {
    pub periods: RangeInclusive<PartitionNo>,
    pub keys: Vec<PartitionKey>,
    pub adoption: &'a Adoption,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Adoptions {
    /// The latest adoption or undo.
    pub(crate) changed: Stamp,
    adopted: StampedRanges,
    /// The latest undo of each partition. What has read one before that is stale.
    undone: StampedRanges,
    /// The latest replacement of each partition. What has used one before that is stale.
    replaced: StampedRanges,
    by_stamp: Arc<SortedMap<Stamp, Adoption>>,
    /// The partitions in `adopted`.
    partition_count: usize,
    footprint: u64,
}

impl Adoptions {
    pub fn is_empty(&self) -> bool {
        self.partition_count == 0
    }

    /// Each range with its adoption, oldest period first. Equal ranges of several keys are one.
    pub fn list(&self) -> Vec<ListedAdoption<'_>> {
        let mut keys_by_range = SortedMap::<StampedRange, Vec<PartitionKey>>::new();
        for (key, range) in self.adopted.iter() {
            keys_by_range.entry(range).or_default().extend(key.clone());
        }

        let mut listed = Vec::new();
        for (range, keys) in keys_by_range {
            listed.push(ListedAdoption {
                periods: range.first..=range.last,
                keys,
                adoption: &self.by_stamp[&range.stamp],
            });
        }
        listed
    }

    /// The periods in which any key is adopted, in order.
    pub fn periods(&self) -> Vec<PartitionNo> {
        self.adopted.periods()
    }

    /// The periods in which any key was adopted, or its adoption undone, after `stamp`.
    pub fn periods_changed_since(&self, stamp: Stamp) -> Vec<PartitionNo> {
        let mut periods = self.adopted.after(stamp).periods();
        periods.extend(self.undone.after(stamp).periods());
        periods
    }

    /// The adoptions that still have a range.
    pub fn iter(&self) -> impl Iterator<Item = &Adoption> {
        self.by_stamp.values()
    }

    /// One of these partitions that has lost its adoption after `stamp`, and has no build in `rows`.
    pub fn first_undone(
        &self,
        partitions: &InputPartitions,
        rows: &PartitionRows,
        stamp: Stamp,
    ) -> Option<PartitionId> {
        self.first_unbuilt(&self.undone, partitions, rows, stamp)
    }

    /// One of these partitions that was adopted after `stamp`, and has no build in `rows`.
    pub fn first_adopted(
        &self,
        partitions: &InputPartitions,
        rows: &PartitionRows,
        stamp: Stamp,
    ) -> Option<PartitionId> {
        self.first_unbuilt(&self.adopted, partitions, rows, stamp)
    }

    /// One of these partitions that was replaced after `stamp`, and has no build in `rows`.
    pub(super) fn first_replaced(
        &self,
        partitions: &InputPartitions,
        rows: &PartitionRows,
        stamp: Stamp,
    ) -> Option<PartitionId> {
        self.first_unbuilt(&self.replaced, partitions, rows, stamp)
    }

    /// Whether an adoption has replaced this build of a partition, or a later one.
    pub(super) fn has_replaced(&self, id: &PartitionId, build: &Build) -> bool {
        let mut ranges = self.replaced.within(id.key.clone(), id.number..=id.number);
        ranges.any(|range| range.stamp > build.started.stamp)
    }

    fn first_unbuilt(
        &self,
        ranges: &StampedRanges,
        partitions: &InputPartitions,
        rows: &PartitionRows,
        stamp: Stamp,
    ) -> Option<PartitionId> {
        if self.changed <= stamp {
            return None;
        }
        let keys = match &partitions.keys {
            InputKeys::One(key) => vec![key.clone()],
            InputKeys::All => ranges.keys().cloned().map(Some).collect(),
        };
        keys.into_iter().find_map(|key| {
            ranges
                .within(key.clone(), partitions.numbers())
                .filter(|range| range.stamp > stamp)
                .flat_map(|range| range.partitions(&key))
                .find(|id| rows.build(id).is_none())
        })
    }

    /// The adoptions after an undo of these partitions at `stamp`.
    pub fn without(&self, removed: &[PartitionRange], stamp: Stamp) -> Adoptions {
        let mut remaining = self.clone();
        for periods in removed {
            let key = &periods.key;
            let parts = Vec::from_iter(self.adopted.within(key.clone(), periods.numbers()));
            if let (Some(latest), Some(oldest)) = (parts.first(), parts.last()) {
                let numbers = oldest.first..=latest.last;
                remaining.adopted.remove(key, numbers.clone());
                remaining.undone.remove(key, numbers.clone());
                remaining.undone.insert(key, numbers, stamp);
            }
        }
        remaining.finish_change(&self.by_stamp, stamp);
        remaining
    }

    /// These adoptions, with a new one for the `replaced` partitions and the gaps among the `added`.
    pub fn with(
        &self,
        added: &[PartitionRange],
        replaced: &[PartitionRange],
        adoption: Adoption,
    ) -> Adoptions {
        let stamp = adoption.moment.stamp;
        let mut extended = self.clone();
        for periods in replaced {
            for ranges in [&mut extended.adopted, &mut extended.replaced] {
                ranges.remove(&periods.key, periods.numbers());
                ranges.insert(&periods.key, periods.numbers(), stamp);
            }
        }
        for PartitionRange { key, first, last } in added {
            let mut end_of_gap = *last;
            for range in Vec::from_iter(extended.adopted.within(key.clone(), *first..=*last)) {
                let gap = range.last.next()..=end_of_gap;
                extended.adopted.insert(key, gap, stamp);
                end_of_gap = range.first.previous();
            }
            extended.adopted.insert(key, *first..=end_of_gap, stamp);
        }

        let mut known = SortedMap::clone(&self.by_stamp);
        known.insert(stamp, adoption);
        extended.finish_change(&known, stamp);
        extended
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &PartitionKey> {
        self.adopted.keys()
    }

    /// The partitions of one key in some periods that are in an adopted range, in any order.
    pub(super) fn partitions_of_key(
        &self,
        key: &Option<PartitionKey>,
        numbers: RangeInclusive<PartitionNo>,
    ) -> impl Iterator<Item = PartitionId> {
        let ranges = self.adopted.within(key.clone(), numbers);
        ranges.flat_map(move |range| range.partitions(key))
    }

    pub(crate) fn partition_count(&self) -> usize {
        self.partition_count
    }

    pub(crate) fn range_count(&self) -> usize {
        self.adopted.iter().count() + self.undone.iter().count() + self.replaced.iter().count()
    }

    pub(crate) fn footprint(&self) -> u64 {
        self.footprint
    }

    fn covering(&self, id: &PartitionId) -> Option<&Adoption> {
        if self.is_empty() {
            return None;
        }
        let mut ranges = self.adopted.within(id.key.clone(), id.number..=id.number);
        self.by_stamp.get(&ranges.next()?.stamp)
    }

    /// Keeps those of the `known` adoptions that still have a range, and updates the sizes.
    fn finish_change(&mut self, known: &SortedMap<Stamp, Adoption>, stamp: Stamp) {
        let mut used = SortedMap::new();
        self.partition_count = 0;
        for (_, range) in self.adopted.iter() {
            self.partition_count += range.count();
            used.entry(range.stamp)
                .or_insert_with(|| known[&range.stamp].clone());
        }
        self.by_stamp = Arc::new(used);
        self.changed = stamp;
        let stored = (&self.adopted, &self.undone, &self.replaced, &self.by_stamp);
        self.footprint = dagmar_types::footprint::of_stored(&stored);
    }
}

impl DeployedPipeline {
    /// None if the partition has a build, whatever its outcome.
    pub fn adoption(&self, id: &PartitionId) -> Option<&Adoption> {
        let adoption = self.adoptions.covering(id)?;
        self.partitions.build(id).is_none().then_some(adoption)
    }

    /// Whether the partition has a build, whatever its outcome, or is adopted.
    pub fn is_built(&self, id: &PartitionId) -> bool {
        self.partitions.build(id).is_some() || self.adoptions.covering(id).is_some()
    }

    /// Whether others may build on the partition. It may still be stale.
    pub fn has_data(&self, id: &PartitionId) -> bool {
        match self.partitions.build(id) {
            Some(build) => build.has_succeeded(),
            None => self.adoptions.covering(id).is_some(),
        }
    }

    /// Whether these partitions are as they were at `seen`, and none of them is being built.
    pub(crate) fn may_replace(&self, periods: &PartitionRange, seen: Stamp) -> bool {
        let rows = self
            .partitions
            .of_key(periods.key.clone(), periods.numbers(), None);
        let mut builds = rows.filter_map(|(_, row)| row.build.as_ref());
        self.adoptions.changed <= seen
            && builds.all(|build| build.ended.is_some() && build.last_change() <= seen)
    }

    /// Takes other adoptions, and discards the builds that those have replaced since.
    pub(crate) fn set_adoptions(&mut self, adoptions: Adoptions) {
        let mut discarded = Vec::new();
        for (key, range) in adoptions.replaced.after(self.adoptions.changed).iter() {
            for (id, row) in self
                .partitions
                .of_key(key.clone(), range.first..=range.last, None)
            {
                // Only a restore finds a running one. It will be the last to write the data.
                if let Some(build) = &row.build
                    && build.ended.is_some()
                    && build.started.stamp < range.stamp
                {
                    discarded.push(id);
                }
            }
        }
        for id in discarded {
            let row = self.row_mut(&id);
            row.previous_run = row.build.take().map(|build| build.run);
        }
        self.adoptions = adoptions;
    }

    /// How many of these partitions have a build, and how many others are adopted.
    pub fn count_built_and_adopted(&self, periods: &PartitionRange) -> (usize, usize) {
        let key = &periods.key;
        let ranges = self
            .adoptions
            .adopted
            .within(key.clone(), periods.numbers());
        let mut adopted: usize = ranges.map(StampedRange::count).sum();
        let mut built = 0;
        for (id, row) in self.partitions.of_key(key.clone(), periods.numbers(), None) {
            if row.build.is_some() {
                built += 1;
                adopted -= usize::from(self.adoptions.covering(&id).is_some());
            }
        }
        (built, adopted)
    }
}
