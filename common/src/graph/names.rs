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
pub(super) struct Names {
    buckets: Vec<Vec<(u32, NodeNo)>>,
    compared: usize,
    first_duplicate: Option<NodeNo>,
    hash: RandomState,
}

impl Names {
    pub fn new(nodes: usize) -> Self {
        let bucket = || Vec::with_capacity(nodes.min(BUCKET_CAPACITY));
        let buckets = (0..nodes.div_ceil(BUCKET_NAMES)).map(|_| bucket()).collect();
        Names { buckets, ..Names::default() }
    }

    pub fn add(&mut self, section: &Section, node: NodeNo) {
        let hash = self.hash.hash_one(section.name(node));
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
    let alike = bucket.chunk_by(|one, next| one.0 == next.0);
    let again = alike.filter_map(|alike| {
        let is_again = |place: &usize| {
            let name = section.name(alike[*place].1);
            alike[..*place].iter().any(|(_, before)| section.name(*before) == name)
        };
        (1..alike.len()).find(is_again).map(|place| alike[place].1)
    });
    again.min()
}
