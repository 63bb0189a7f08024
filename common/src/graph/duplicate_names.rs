//! Duplicate detection for the names of one section.
//!
//! The verifier works on a budget, and a section can be very large. So names are first distributed
//! over buckets by their hash, which puts equal names together. Each bucket is then sorted and
//! searched on its own.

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
    buckets: Vec<Vec<HashedName>>,
    compared: usize,
    first_duplicate: Option<NodeNo>,
    hasher: RandomState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct HashedName {
    hash: u32,
    node: NodeNo,
}

impl DuplicateNameFinder {
    pub fn new(nodes: usize) -> Self {
        let buckets = (0..nodes.div_ceil(BUCKET_NAMES))
            .map(|_| Vec::with_capacity(nodes.min(BUCKET_CAPACITY)))
            .collect();
        DuplicateNameFinder {
            buckets,
            ..DuplicateNameFinder::default()
        }
    }

    pub fn add(&mut self, section: &Section, node: NodeNo) {
        let hash = self.hasher.hash_one(section.name(node));
        // One half of the hash selects the bucket, and the other orders the names within it.
        let bucket = (hash >> 32) as usize % self.buckets.len();
        self.buckets[bucket].push(HashedName {
            hash: hash as u32,
            node,
        });
    }

    /// Compares the names in the first `buckets` buckets, after all names were added.
    pub fn compare(&mut self, section: &Section, buckets: usize) {
        let until = buckets.min(self.buckets.len());
        for bucket in &mut self.buckets[self.compared.min(until)..until] {
            let found = duplicate_in(section, std::mem::take(bucket));
            // Buckets differ between replicas. Taking the lowest node makes all report the same.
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

fn duplicate_in(section: &Section, mut bucket: Vec<HashedName>) -> Option<NodeNo> {
    bucket.sort_unstable();
    bucket
        .chunk_by(|a, b| a.hash == b.hash)
        .filter_map(|same_hash| first_repeated_name(section, same_hash))
        .min()
}

/// Compares the names themselves, because different names can have the same hash.
fn first_repeated_name(section: &Section, same_hash: &[HashedName]) -> Option<NodeNo> {
    for (index, entry) in same_hash.iter().enumerate().skip(1) {
        let name = section.name(entry.node);
        let earlier = &same_hash[..index];
        if earlier.iter().any(|other| section.name(other.node) == name) {
            return Some(entry.node);
        }
    }
    None
}
