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

/// Keeps only the hash of each name, which takes eight bytes for each node. A `HashSet` of names
/// would take forty, and miss the CPU cache at every lookup.
///
/// The hash has a random seed, so that nobody can construct collisions. Once all buckets are
/// compared, the result does not depend on the seed.
#[derive(Debug, Default)]
pub(super) struct DuplicateNameFinder {
    buckets: Vec<Vec<HashedName>>,
    compared_buckets: usize,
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

    /// Continues the search until `bucket_count` buckets have been compared in total. All names must
    /// have been added before.
    pub fn compare(&mut self, section: &Section, bucket_count: usize) {
        while self.compared_buckets < bucket_count.min(self.buckets.len()) {
            let bucket = std::mem::take(&mut self.buckets[self.compared_buckets]);
            self.compared_buckets += 1;
            let found = duplicate_in(section, bucket);
            // Each replica has its own seed, and so finds duplicates in its own order. Keeping the
            // lowest node makes all replicas report the same one.
            self.first_duplicate = self.first_duplicate.into_iter().chain(found).min();
        }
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

/// Compares the names themselves, because different names can have the same hash. The entries are
/// sorted by node, so the first repetition is also the lowest.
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
