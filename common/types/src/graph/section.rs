//! One section in compressed rows: names, kinds, and edges by offset.
//!
//! A section is the DAG of a pipeline, or of the body of a composite. It is stored as parallel
//! arrays (compressed sparse rows), with no allocation for each node. The edges 0→1, 0→2 and 1→2
//! are `targets = [1, 2, 2]` and `edge_ends = [2, 3, 3]`.
//!
//! Nodes that are linked by `next` and `on_failure` form a chain, whose first node is its head.

use std::ops::Range;

use bincode::{Decode, Encode};

use crate::ids::{CompositeNo, NodeNo, SectionNo, TaskNo, WaitNo};
use crate::scope::Rank;

/// The kind of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeKind {
    Task(TaskNo),
    Composite(CompositeNo),
    /// Waits for a user, a time or another run, without a trial.
    Wait(WaitNo),
    /// Succeeds at once, without a trial.
    Stub,
    /// Terminals decide how their frame ends, and need no trial either.
    Success,
    Fail,
}

impl NodeKind {
    pub fn is_terminal(self) -> bool {
        matches!(self, NodeKind::Success | NodeKind::Fail)
    }
}

/// When an edge is taken, failed or skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[repr(u8)]
pub enum EdgeKind {
    /// Taken when the source succeeds, or is skipped by its own condition.
    Next = 1,
    /// Taken when the source fails; the failure then counts as handled.
    OnFailure = 2,
    /// Taken on success, failed on failure, skipped if the source was skipped or cancelled.
    Needs = 3,
    /// Resolves when its source ends in any state; for a condition that refers to that state.
    State = 4,
}

impl EdgeKind {
    /// The key of a pipeline file that creates such an edge.
    pub fn keyword(self) -> &'static str {
        match self {
            EdgeKind::Next => "next",
            EdgeKind::OnFailure => "on_failure",
            EdgeKind::Needs => "needs",
            EdgeKind::State => "when",
        }
    }
}

/// A subgraph with one entry and one result. Nodes are in order of declaration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Section {
    pub(super) names: String,
    /// The end of each node's name in `names`.
    pub(super) name_ends: Vec<u32>,
    pub(super) kinds: Vec<NodeKind>,
    /// True for the head of a chain. Heads without incoming edges start with their frame.
    pub(super) heads: Vec<bool>,
    /// The end of each node's outgoing edges in `targets`, where the edges of the next node begin.
    pub(super) edge_ends: Vec<u32>,
    pub(super) targets: Vec<NodeNo>,
    pub(super) edge_kinds: Vec<EdgeKind>,
    /// Derived: the number of edges into each node.
    pub(super) incoming: Vec<u32>,
    /// Derived: each node's position in the order that decides whose output is visible.
    pub(super) ranks: Vec<Rank>,
    /// Derived by [`super::Graph::finish`]: the composite node that runs the section; None for the
    /// root.
    pub(super) parent: Option<(SectionNo, NodeNo)>,
}

/// The outgoing edges of one node.
#[derive(Clone, Copy, Debug)]
pub struct Edges<'a> {
    pub kinds: &'a [EdgeKind],
    pub targets: &'a [NodeNo],
}

impl<'a> Edges<'a> {
    pub fn iter(self) -> impl Iterator<Item = (EdgeKind, NodeNo)> + 'a {
        self.kinds.iter().copied().zip(self.targets.iter().copied())
    }
}

impl Section {
    pub fn len(&self) -> u32 {
        self.kinds.len() as u32
    }

    pub fn is_empty(&self) -> bool {
        self.kinds.is_empty()
    }

    pub fn nodes(&self) -> impl Iterator<Item = NodeNo> + use<> {
        (0..self.len()).map(NodeNo)
    }

    /// The nodes other than terminals.
    pub fn steps(&self) -> impl Iterator<Item = NodeNo> {
        self.nodes().filter(|node| !self.kind(*node).is_terminal())
    }

    /// All nodes by rank, and so each after its predecessors.
    pub fn nodes_by_rank(&self) -> Vec<NodeNo> {
        let mut nodes: Vec<NodeNo> = self.nodes().collect();
        nodes.sort_by_key(|node| self.rank(*node));
        nodes
    }

    /// For each node, the edges that lead to it, each with its source.
    pub fn incoming_edges(&self) -> Vec<Vec<(EdgeKind, NodeNo)>> {
        let mut incoming = vec![Vec::new(); self.kinds.len()];
        for source in self.nodes() {
            for (kind, target) in self.edges(source).iter() {
                incoming[target.0 as usize].push((kind, source));
            }
        }
        incoming
    }

    pub fn name(&self, node: NodeNo) -> &str {
        let index = node.0 as usize;
        let start = if index == 0 {
            0
        } else {
            self.name_ends[index - 1] as usize
        };
        &self.names[start..self.name_ends[index] as usize]
    }

    pub fn kind(&self, node: NodeNo) -> NodeKind {
        self.kinds[node.0 as usize]
    }

    pub fn set_kind(&mut self, node: NodeNo, kind: NodeKind) {
        self.kinds[node.0 as usize] = kind;
    }

    /// Replaces the kind of every node, when the section moves to another graph.
    pub fn map_kinds(&mut self, mut map: impl FnMut(NodeKind) -> NodeKind) {
        for kind in self.kinds.iter_mut() {
            *kind = map(*kind);
        }
    }

    /// True if the node starts a chain. Such a node waits for its `needs`, or starts with its frame
    /// if it has none.
    pub fn is_head(&self, node: NodeNo) -> bool {
        self.heads[node.0 as usize]
    }

    pub fn edges(&self, node: NodeNo) -> Edges<'_> {
        let range = self.edge_range(node);
        Edges {
            kinds: &self.edge_kinds[range.clone()],
            targets: &self.targets[range],
        }
    }

    /// The range of the node's outgoing edges in the section's columns.
    pub(super) fn edge_range(&self, node: NodeNo) -> Range<usize> {
        let index = node.0 as usize;
        let start = if index == 0 {
            0
        } else {
            self.edge_ends[index - 1] as usize
        };
        start..self.edge_ends[index] as usize
    }

    /// The number of edges that must end before the node can start or be skipped.
    pub fn incoming(&self, node: NodeNo) -> u32 {
        self.incoming[node.0 as usize]
    }

    pub fn rank(&self, node: NodeNo) -> Rank {
        self.ranks[node.0 as usize]
    }

    /// The composite node that runs this section; None for the root.
    pub fn parent(&self) -> Option<(SectionNo, NodeNo)> {
        self.parent
    }

    /// The target of the node's first edge of this kind.
    pub fn successor(&self, node: NodeNo, kind: EdgeKind) -> Option<NodeNo> {
        let (_, target) = self.edges(node).iter().find(|(found, _)| *found == kind)?;
        Some(target)
    }

    /// The step that runs if this one fails.
    pub fn handler(&self, node: NodeNo) -> Option<NodeNo> {
        self.successor(node, EdgeKind::OnFailure)
    }

    pub fn has_on_failure(&self, node: NodeNo) -> bool {
        self.edges(node).kinds.contains(&EdgeKind::OnFailure)
    }

    pub fn find(&self, name: &str) -> Option<NodeNo> {
        self.nodes().find(|node| self.name(*node) == name)
    }

    /// Counts nodes other than terminals.
    pub fn step_count(&self) -> usize {
        self.kinds.iter().filter(|kind| !kind.is_terminal()).count()
    }
}
