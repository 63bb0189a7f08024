//! Node ranks: the topological order of a section that decides whose output is visible.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Range;

use super::Section;
use crate::ids::NodeNo;
use crate::view::Rank;

/// Computes ranks in steps: the next rank goes to the earliest declared node whose predecessors all
/// have one. Nodes on a cycle, which a verified graph does not have, keep rank 0.
#[derive(Debug, Default)]
pub(super) struct Ranking {
    pub ranks: Vec<Rank>,
    taken: Rank,
    /// For each node, its incoming edges whose source has a rank.
    arrived: Vec<u32>,
    /// The next candidate among nodes without incoming edges, in order of declaration.
    root: usize,
    /// Nodes whose predecessors all have a rank.
    free: BinaryHeap<Reverse<NodeNo>>,
    /// Edges of the node ranked last that are still to be followed.
    edges: Range<usize>,
}

impl Ranking {
    pub fn new(nodes: usize) -> Self {
        Ranking { ranks: vec![0; nodes], arrived: vec![0; nodes], ..Ranking::default() }
    }

    /// Processes up to `left` nodes and edges; true once every node has its rank.
    pub fn work(&mut self, section: &Section, incoming: &[u32], left: &mut u64) -> bool {
        while *left > 0 {
            let scratch = piece(&self.edges, *left);
            self.edges.start = scratch.end;
            *left -= scratch.len() as u64;
            for target in &section.targets[scratch] {
                let arrived = &mut self.arrived[target.0 as usize];
                *arrived += 1;
                if *arrived == incoming[target.0 as usize] {
                    self.free.push(Reverse(*target));
                }
            }
            if *left == 0 {
                return false;
            }
            *left -= 1;
            if incoming.get(self.root).is_some_and(|count| *count > 0) {
                self.root += 1;
                continue;
            }
            let Some(node) = self.next(incoming.len()) else { return true };
            self.taken += 1;
            self.ranks[node.0 as usize] = self.taken;
            self.edges = section.edge_range(node);
        }
        false
    }

    fn next(&mut self, nodes: usize) -> Option<NodeNo> {
        let root = (self.root < nodes).then_some(NodeNo(self.root as u32));
        let free = self.free.peek().map(|Reverse(node)| *node);
        if root.is_some() && free.is_none_or(|free| root < Some(free)) {
            self.root += 1;
            return root;
        }
        self.free.pop().map(|Reverse(node)| node)
    }
}

/// The first part of `range`, at most `left` long.
pub(super) fn piece(range: &Range<usize>, left: u64) -> Range<usize> {
    let length = range.len().min(usize::try_from(left).unwrap_or(usize::MAX));
    range.start..range.start + length
}
