//! What identifies a partition within its pipeline: the number of its period, and its key.
//!
//! In `2026-12-01/acme`, the period is a day, and the optional key is a customer.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bincode::{Decode, Encode};

use crate::context::Partition;
use crate::limits::{PARTITION_KEY_BYTES_MAX, RANGE_PERIODS_MAX};

/// The rule of [`PartitionKey::new`], for messages.
pub const PARTITION_KEY_RULE: &str =
    "use at most 40 letters, digits, `-`, `_` and `.`, and start with a letter or digit";

/// The number of periods since 1970. A date has the same number in every time zone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct PartitionNo(pub i32);

impl PartitionNo {
    pub fn next(self) -> Self {
        self.plus(1)
    }

    pub fn previous(self) -> Self {
        self.plus(-1)
    }

    pub fn plus(self, periods: i32) -> Self {
        PartitionNo(self.0.saturating_add(periods))
    }

    /// The numbers in a range, in ascending order.
    pub fn each(range: RangeInclusive<Self>) -> impl DoubleEndedIterator<Item = Self> + Clone {
        (range.start().0..=range.end().0).map(PartitionNo)
    }
}

/// One of the keys that a pipeline lists under `partition`, such as a customer. Clones are cheap.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct PartitionKey(Arc<str>);

impl PartitionKey {
    /// Returns None for a text that would not be safe in a run id, a path or a URL.
    pub fn new(text: &str) -> Option<Self> {
        let is_valid = text.len() <= PARTITION_KEY_BYTES_MAX
            && text.starts_with(|first: char| first.is_ascii_alphanumeric())
            && text
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        is_valid.then(|| PartitionKey(text.into()))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for PartitionKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

/// One partition of a pipeline. Ids are ordered by period, and within a period by key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct PartitionId {
    pub number: PartitionNo,
    /// None if the pipeline has no keys.
    pub key: Option<PartitionKey>,
}

impl PartitionId {
    /// The partitions of one key in these periods.
    pub fn each(
        numbers: RangeInclusive<PartitionNo>,
        key: Option<PartitionKey>,
    ) -> impl DoubleEndedIterator<Item = PartitionId> {
        PartitionNo::each(numbers).map(move |number| PartitionId {
            number,
            key: key.clone(),
        })
    }
}

impl From<PartitionNo> for PartitionId {
    fn from(number: PartitionNo) -> Self {
        PartitionId { number, key: None }
    }
}

/// Consecutive partitions of one key. There is at least one.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PartitionRange {
    pub key: Option<PartitionKey>,
    pub first: PartitionNo,
    pub last: PartitionNo,
}

impl PartitionRange {
    pub fn numbers(&self) -> RangeInclusive<PartitionNo> {
        self.first..=self.last
    }

    pub fn count(&self) -> usize {
        self.last.0.abs_diff(self.first.0) as usize + 1
    }

    pub fn ids(&self) -> impl DoubleEndedIterator<Item = PartitionId> + use<> {
        PartitionId::each(self.numbers(), self.key.clone())
    }

    /// None if it has several partitions.
    pub fn to_single(&self) -> Option<PartitionId> {
        self.ids().next().filter(|id| id.number == self.last)
    }

    pub fn contains(&self, id: &PartitionId) -> bool {
        self.key == id.key && self.numbers().contains(&id.number)
    }

    pub fn overlaps(&self, other: &PartitionRange) -> bool {
        self.key == other.key && self.first <= other.last && other.first <= self.last
    }
}

impl From<PartitionId> for PartitionRange {
    fn from(id: PartitionId) -> Self {
        PartitionRange {
            key: id.key,
            first: id.number,
            last: id.number,
        }
    }
}

impl Partition {
    /// The partitions that the run is for.
    pub fn range(&self) -> PartitionRange {
        let first = PartitionNo(self.number);
        // A submission can have any number here.
        let further = self.further_periods.min(RANGE_PERIODS_MAX - 1);
        PartitionRange {
            key: self.dimension_key.as_deref().and_then(PartitionKey::new),
            first,
            last: first.plus(further as i32),
        }
    }

    /// None if the run is for several periods.
    pub fn single(&self) -> Option<PartitionId> {
        self.range().to_single()
    }

    /// The name that people see: `2026-12-01`, or with a key `2026-12-01/acme`.
    pub fn name(&self) -> String {
        match &self.dimension_key {
            Some(key) => format!("{}/{key}", self.key),
            None => self.key.clone(),
        }
    }
}
