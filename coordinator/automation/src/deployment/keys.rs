//! Which partitions a pipeline has, given that deploys add and remove its keys.
//!
//! It has those of each listed key from the start of that key, and any other that is built or adopted.
//! Dependants need exactly these. A removed key has no stored end, but ends with its last build:
//! nothing would start the partitions that it lacks, so a total would wait for them for ever.

use std::ops::RangeInclusive;

use dagmar_run_log::RunStatus;
use dagmar_types::collections::SortedSet;
use dagmar_types::partition::{PartitionId, PartitionKey, PartitionNo};

use super::build::{InputKeys, InputPartitions};
use super::pipeline::DeployedPipeline;

impl DeployedPipeline {
    /// The first period that a key is required for. None unless the current version lists the key.
    pub fn key_start(&self, key: &Option<PartitionKey>) -> Option<PartitionNo> {
        let partitioning = self.settings.partition.as_ref()?;
        let added = self.expectations.of_key(key)?.added;
        let start = partitioning.given_start(key.as_ref()).or(added);
        Some(start.map_or(partitioning.first, |start| start.max(partitioning.first)))
    }

    /// Whether its key is listed, and has started.
    pub fn is_required(&self, id: &PartitionId) -> bool {
        self.key_start(&id.key)
            .is_some_and(|start| start <= id.number)
    }

    /// Whether it is required and not historical, so that it starts by itself and can be late.
    pub fn is_expected(&self, id: &PartitionId) -> bool {
        let expectation = self.expectations.of_key(&id.key);
        expectation.is_some_and(|expected| expected.first <= id.number) && self.is_required(id)
    }

    /// Whether the partition is shown, and needed by dependants.
    pub fn has_partition(&self, id: &PartitionId) -> bool {
        if self.is_required(id) {
            return true;
        }
        if let Some(partitioning) = &self.settings.partition
            && self.adoption(id).is_some()
        {
            return partitioning.first <= id.number
                && partitioning.dimension.is_some() == id.key.is_some();
        }
        let (Some(partitioning), Some(row)) = (&self.settings.partition, self.partitions.get(id))
        else {
            return false;
        };
        let Some(build) = &row.build else {
            return false;
        };
        if partitioning.contains(id) {
            return true;
        }

        // Removing a key must free the totals that wait for a build of it that can never succeed.
        let has_failed = matches!(build.status, RunStatus::Failed | RunStatus::Cancelled);
        partitioning.first <= id.number
            && partitioning.dimension.is_some()
            && id.key.is_some()
            && (!has_failed || row.first_success.is_some())
    }

    /// Whether a run for the partition can count. One before the start of its key can.
    pub fn can_build(&self, id: &PartitionId) -> bool {
        let partitioning = self.settings.partition.as_ref();
        partitioning.is_some_and(|partitioning| partitioning.contains(id)) || self.has_partition(id)
    }

    /// The listed keys, and the removed ones with records. Without keys, that is a single None.
    pub fn known_keys(&self) -> SortedSet<Option<PartitionKey>> {
        let Some(partitioning) = &self.settings.partition else {
            return SortedSet::new();
        };
        let mut keys = SortedSet::from_iter(partitioning.keys());
        if partitioning.dimension.is_some() {
            keys.extend(self.partitions.keys().cloned().map(Some));
            keys.extend(self.adoptions.keys().cloned().map(Some));
        }
        keys
    }

    /// The keys of this pipeline that `keys` stands for.
    pub fn keys_of(&self, keys: &InputKeys) -> Vec<Option<PartitionKey>> {
        match keys {
            InputKeys::One(key) => vec![key.clone()],
            InputKeys::All => self.known_keys().into_iter().collect(),
        }
    }

    /// The partitions that the pipeline has among those of an input, ordered by key.
    pub fn partitions_in(
        &self,
        input: &InputPartitions,
    ) -> impl Iterator<Item = PartitionId> + use<'_> {
        let numbers = input.numbers();
        let keys = self.keys_of(&input.keys).into_iter();
        keys.flat_map(move |key| self.partitions_of_key(key, numbers.clone()))
    }

    /// The partitions that one key has in some periods, oldest first.
    pub fn partitions_of_key(
        &self,
        key: Option<PartitionKey>,
        numbers: RangeInclusive<PartitionNo>,
    ) -> impl Iterator<Item = PartitionId> + use<'_> {
        let (first, last) = numbers.into_inner();
        let start = self.key_start(&key).unwrap_or(last.next());

        let earlier = first..=last.min(start.previous());
        let rows = self.partitions.of_key(key.clone(), earlier.clone(), None);
        let mut recorded = SortedSet::from_iter(rows.map(|(id, _)| id));
        recorded.extend(self.adoptions.partitions_of_key(&key, earlier));
        let built = recorded.into_iter().filter(|id| self.has_partition(id));
        let required = PartitionId::each(first.max(start)..=last, key);
        built.chain(required)
    }

    /// How many partitions are required in some periods.
    pub fn required_count(&self, numbers: &RangeInclusive<PartitionNo>) -> u32 {
        let Some(partitioning) = &self.settings.partition else {
            return 0;
        };
        let end = numbers.end().next();
        let keys = partitioning.keys();
        keys.iter()
            .filter_map(|key| self.key_start(key))
            .map(|start| end.0.abs_diff(start.max(*numbers.start()).min(end).0))
            .fold(0, u32::saturating_add)
    }
}
