//! Duplicate detection for the names of one section.

use std::hash::{BuildHasher as _, RandomState};

use super::Section;
use crate::ids::NodeNo;

/// Approximate number of names in one bucket, small enough to fit in the CPU cache.
pub(super) const BUCKET_NAMES: usize = 4_096;
/// Leaves headroom for an uneven distribution.
const BUCKET_CAPACITY: usize = BUCKET_NAMES + BUCKET_NAMES / 16;

/// Hashes of names in buckets: eight bytes a node, where a set of names takes forty and misses the
/// cache at every lookup. The hash is seeded, so that nobody can construct collisions; the result
/// does not depend on the seed.
#[derive(Debug, Default)]
pub(super) struct DuplicateNameFinder {
    buckets: Vec<Vec<(u32, NodeNo)>>,
    compared: usize,
    first_duplicate: Option<NodeNo>,
    hasher: RandomState,
}

impl DuplicateNameFinder {
    pub fn new(nodes: usize) -> Self {
        let bucket = || Vec::with_capacity(nodes.min(BUCKET_CAPACITY));
        let buckets = (0..nodes.div_ceil(BUCKET_NAMES))
            .map(|_| bucket())
            .collect();
        DuplicateNameFinder {
            buckets,
            ..DuplicateNameFinder::default()
        }
    }

    pub fn add(&mut self, section: &Section, node: NodeNo) {
        let hash = self.hasher.hash_one(section.name(node));
        let bucket = (hash >> 32) as usize % self.buckets.len();
        self.buckets[bucket].push((hash as u32, node));
    }

    /// Compares the names in the first `buckets` buckets, after all names were added.
    pub fn compare(&mut self, section: &Section, buckets: usize) {
        let until = buckets.min(self.buckets.len());
        for bucket in &mut self.buckets[self.compared.min(until)..until] {
            let found = duplicate_in(section, std::mem::take(bucket));
            self.first_duplicate = self.first_duplicate.into_iter().chain(found).min();
        }
        self.compared = self.compared.max(until);
    }

    /// The first node, in order of declaration, whose name is a duplicate, among the buckets
    /// compared.
    pub fn first_duplicate(&self) -> Option<NodeNo> {
        self.first_duplicate
    }
}

fn duplicate_in(section: &Section, mut bucket: Vec<(u32, NodeNo)>) -> Option<NodeNo> {
    bucket.sort_unstable();
    let same_hash = bucket.chunk_by(|a, b| a.0 == b.0);
    let duplicates = same_hash.filter_map(|same_hash| {
        let is_duplicate = |index: &usize| {
            let name = section.name(same_hash[*index].1);
            same_hash[..*index]
                .iter()
                .any(|(_, earlier)| section.name(*earlier) == name)
        };
        (1..same_hash.len())
            .find(is_duplicate)
            .map(|index| same_hash[index].1)
    });
    duplicates.min()
}
