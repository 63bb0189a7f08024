//! A map from partitions to stamps, which is stored as ranges of periods for each key.

use std::ops::RangeInclusive;
use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::partition::{PartitionId, PartitionKey, PartitionNo};

use super::build::Stamp;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(super) struct StampedRange {
    pub(crate) first: PartitionNo,
    pub(crate) last: PartitionNo,
    pub(crate) stamp: Stamp,
}

/// By key and first period. The ranges do not overlap, and a clone shares them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct StampedRanges(Arc<SortedMap<(Option<PartitionKey>, PartitionNo), StampedRange>>);

impl StampedRange {
    pub fn count(self) -> usize {
        self.last.0.abs_diff(self.first.0) as usize + 1
    }

    pub fn partitions(self, key: &Option<PartitionKey>) -> impl Iterator<Item = PartitionId> {
        PartitionId::each(self.first..=self.last, key.clone())
    }
}

impl StampedRanges {
    pub fn iter(&self) -> impl Iterator<Item = (&Option<PartitionKey>, StampedRange)> {
        self.0.iter().map(|((key, _), range)| (key, *range))
    }

    pub fn keys(&self) -> impl Iterator<Item = &PartitionKey> {
        SortedSet::from_iter(self.0.keys().filter_map(|(key, _)| key.as_ref())).into_iter()
    }

    /// The ranges with a later stamp.
    pub fn after(&self, stamp: Stamp) -> StampedRanges {
        let mut later = SortedMap::clone(&self.0);
        later.retain(|_, range| range.stamp > stamp);
        StampedRanges(Arc::new(later))
    }

    /// The periods in which any key has a range, in order.
    pub fn periods(&self) -> Vec<PartitionNo> {
        let mut ranges = Vec::from_iter(self.0.values());
        ranges.sort();
        let mut periods: Vec<PartitionNo> = Vec::new();
        for range in ranges {
            let unlisted = periods.last().map_or(range.first, |last| last.next());
            periods.extend(PartitionNo::each(unlisted.max(range.first)..=range.last));
        }
        periods
    }

    /// The parts of the ranges of one key that lie in these periods, latest first.
    pub fn within(
        &self,
        key: Option<PartitionKey>,
        numbers: RangeInclusive<PartitionNo>,
    ) -> impl Iterator<Item = StampedRange> + use<'_> {
        let (first, last) = numbers.into_inner();
        self.overlapping(key, first..=last)
            .map(move |range| StampedRange {
                first: range.first.max(first),
                last: range.last.min(last),
                stamp: range.stamp,
            })
            .filter(|part| part.first <= part.last)
    }

    /// Adds periods that are in no range yet. There need not be any.
    pub fn insert(
        &mut self,
        key: &Option<PartitionKey>,
        numbers: RangeInclusive<PartitionNo>,
        stamp: Stamp,
    ) {
        let (first, last) = numbers.into_inner();
        if first <= last {
            let range = StampedRange { first, last, stamp };
            Arc::make_mut(&mut self.0).insert((key.clone(), first), range);
        }
    }

    pub fn remove(&mut self, key: &Option<PartitionKey>, numbers: RangeInclusive<PartitionNo>) {
        let (first, last) = numbers.into_inner();
        for range in Vec::from_iter(self.overlapping(key.clone(), first..=last)) {
            Arc::make_mut(&mut self.0).remove(&(key.clone(), range.first));
            self.insert(key, range.first..=first.previous(), range.stamp);
            self.insert(key, last.next()..=range.last, range.stamp);
        }
    }

    fn overlapping(
        &self,
        key: Option<PartitionKey>,
        numbers: RangeInclusive<PartitionNo>,
    ) -> impl Iterator<Item = StampedRange> + use<'_> {
        let (first, last) = numbers.into_inner();
        let earlier = self.0.range(..=(key.clone(), last)).rev();
        earlier
            .take_while(move |((other, _), range)| *other == key && range.last >= first)
            .map(|(_, range)| *range)
    }
}
