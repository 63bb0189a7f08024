//! Node ranks: the topological order of a section that decides whose output is visible.
//!
//! If a step sees two outputs with the same name, the one from the node with the higher rank wins,
//! whichever finished first. Ranks come from Kahn's algorithm, with ties broken by the order of
//! declaration. It can pause after any node or edge, because the verifier works on a budget.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Range;

use super::Section;
use crate::ids::NodeNo;
use crate::scope::Rank;

/// Computes ranks in steps: the next rank goes to the earliest declared node whose predecessors all
/// have one. Nodes on a cycle, which a verified graph does not have, keep rank 0.
#[derive(Debug, Default)]
pub(super) struct Ranking {
    pub(crate) ranks: Vec<Rank>,
    last_rank: Rank,
    /// For each node, its incoming edges whose source has a rank.
    ranked_predecessors: Vec<u32>,
    /// Where the search for the next node without incoming edges continues. All such nodes before
    /// this one have a rank.
    root_cursor: usize,
    /// Unranked nodes, other than roots, whose predecessors all have a rank.
    ready: BinaryHeap<Reverse<NodeNo>>,
    /// Edges of the node ranked last that are still to be followed.
    pending_edges: Range<usize>,
}

impl Ranking {
    pub fn new(nodes: usize) -> Self {
        Ranking {
            ranks: vec![0; nodes],
            ranked_predecessors: vec![0; nodes],
            ..Ranking::default()
        }
    }

    /// Processes up to `budget` nodes and edges, and deducts them from it. Returns true once no
    /// node is left that can be ranked. `incoming` holds the number of edges into each node.
    pub fn advance(&mut self, section: &Section, incoming: &[u32], budget: &mut u64) -> bool {
        while *budget > 0 {
            // Finish the edges of the last ranked node first: they may make an earlier node ready.
            self.follow_pending_edges(section, incoming, budget);
            if *budget == 0 {
                return false;
            }

            *budget -= 1;
            // Search for the next root, one node at a time, so that the search is paid for too.
            if incoming
                .get(self.root_cursor)
                .is_some_and(|count| *count > 0)
            {
                self.root_cursor += 1;
                continue;
            }
            let Some(node) = self.take_next_node(incoming.len()) else {
                return true;
            };

            self.last_rank += 1;
            self.ranks[node.0 as usize] = self.last_rank;
            self.pending_edges = section.edge_range(node);
        }
        false
    }

    /// Follows as many pending edges as the budget allows, and queues the nodes that become ready.
    fn follow_pending_edges(&mut self, section: &Section, incoming: &[u32], budget: &mut u64) {
        let batch = next_batch(&self.pending_edges, *budget);
        self.pending_edges.start = batch.end;
        *budget -= batch.len() as u64;
        for target in &section.targets[batch] {
            let ranked = &mut self.ranked_predecessors[target.0 as usize];
            *ranked += 1;
            if *ranked == incoming[target.0 as usize] {
                self.ready.push(Reverse(*target));
            }
        }
    }

    /// Takes the next root or the first ready node, whichever was declared earlier. The cursor must
    /// be at a root, or past the last node.
    fn take_next_node(&mut self, nodes: usize) -> Option<NodeNo> {
        let root = NodeNo(self.root_cursor as u32);
        let ready = self.ready.peek().map(|Reverse(node)| *node);
        if self.root_cursor < nodes && ready.is_none_or(|ready| root < ready) {
            self.root_cursor += 1;
            return Some(root);
        }
        self.ready.pop().map(|Reverse(node)| node)
    }
}

/// The first part of `range`, at most `budget` long.
pub(super) fn next_batch(range: &Range<usize>, budget: u64) -> Range<usize> {
    let length = range
        .len()
        .min(usize::try_from(budget).unwrap_or(usize::MAX));
    range.start..range.start + length
}
