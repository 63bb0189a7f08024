//! The edges along which a retry does not discard results.
//!
//! Whatever follows a step that runs again normally starts from scratch. The calls of a function
//! and the items of a stream are an exception. They have keys, so the step that has added them
//! (`owner`) finds them again. That holds only while the owner runs again for a reason of its own.
//! If it follows another step that runs again, its calls and items follow that step too.

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::NodeNo;

/// The edges from owners to their composites in one section.
#[derive(Debug, Default)]
pub(super) struct OwnerEdges {
    /// The owner of each composite.
    owners: SortedMap<NodeNo, NodeNo>,
    /// The composites that the search for steps to rerun has reached from their owners.
    followed: SortedSet<NodeNo>,
}

impl OwnerEdges {
    pub fn add(&mut self, owner: NodeNo, composite: NodeNo) {
        self.owners.insert(composite, owner);
    }

    pub fn contains(&self, source: NodeNo, target: NodeNo) -> bool {
        self.owners.get(&target) == Some(&source)
    }

    /// Notes that a search has come to a composite from its owner. Returns true the first time.
    pub fn follow(&mut self, composite: NodeNo) -> bool {
        self.followed.insert(composite)
    }

    pub fn followed(&self) -> impl Iterator<Item = NodeNo> {
        self.followed.iter().copied()
    }
}
