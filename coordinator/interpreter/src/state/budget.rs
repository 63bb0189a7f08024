//! Sums up the memory that the runs of each namespace use, and defines the thresholds at which a
//! namespace is too full. `rules::budget` enforces them for running work.
//!
//! Memory is an estimate in bytes, on which all replicas agree.

use dagmar_state_types::per_namespace::{PerNamespace, TrackedPerNamespace};
use dagmar_state_types::ruleset::Ruleset;
use dagmar_types::collections::SortedMap;
use dagmar_types::namespace::Namespace;

use super::footprint;
use super::run::RunRow;
use super::staging::Staging;

/// A namespace rounds the footprint of each run up to a multiple of this size. So most charges to a
/// run leave the namespace's sum as it is, and need not look it up.
const PAGE_BYTES: u64 = 4_096;

/// The sums over the runs of a namespace in the state, including those that await their archive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NamespaceUsage {
    pub(crate) runs: u64,
    pub footprint: u64,
    pub(crate) open_steps: u64,
}

/// What happens as a namespace fills up, in eighths of its state limit. The gaps leave room for the
/// runs in progress to grow, and for the stopped ones to run their finalizers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Threshold {
    RefuseRuns = 6,
    /// Also refuses deploys, pools, and what runs in progress ask for: children, generated sections
    /// and staged data.
    RefuseAll = 7,
    StopRuns = 8,
    AbandonRuns = 9,
}

impl Threshold {
    pub fn bytes(self, ruleset: &Ruleset) -> u64 {
        ruleset.state_limit() / 8 * self as u64
    }
}

impl NamespaceUsage {
    pub fn add(&mut self, run: &RunRow) {
        self.runs += 1;
        self.footprint += run.counted_footprint();
        self.open_steps += run.open_steps;
    }

    pub fn remove(&mut self, run: &RunRow) {
        self.runs -= 1;
        self.footprint -= run.counted_footprint();
        self.open_steps -= run.open_steps;
    }
}

/// Everything besides runs that counts against the state limits of namespaces.
pub struct OtherUsage<'a> {
    pub staging: &'a TrackedPerNamespace<Staging>,
    /// What other parts of the state machine keep for each namespace.
    pub external: &'a PerNamespace<u64>,
    pub pool_sizes: &'a PerNamespace<SortedMap<String, u32>>,
}

impl OtherUsage<'_> {
    pub fn footprint(&self, namespace: &Namespace) -> u64 {
        self.staging[namespace].footprint()
            + self.external[namespace]
            + footprint::POOL * self.pool_sizes[namespace].len() as u64
    }
}

impl RunRow {
    /// The footprint as the namespace counts it.
    pub fn counted_footprint(&self) -> u64 {
        self.footprint.next_multiple_of(PAGE_BYTES)
    }
}
