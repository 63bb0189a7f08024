//! The critical path: from the step that ended last or is still running, backwards through the
//! dependency that ended last.
//!
//! These are the steps that determined how long the run took. The timeline computes the path
//! separately for each frame (the root, or an item or branch), in which a composite counts as one
//! node.

use dagmar_types::graph::Graph;
use dagmar_types::ids::{LogIndex, NodeNo, SectionNo};
use dagmar_types::time::WallTime;

use crate::{NodeRecord, NodeStatus};

/// Orders steps by how late they end, so the order of the variants matters: a step that has not
/// ended is later than all that have. Ended steps are compared by log index first, since waits have
/// no times and the clocks of workers differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lateness {
    Ended(Option<LogIndex>, Option<WallTime>),
    /// Waits for a worker or an event.
    Pending,
    Running,
}

impl Lateness {
    /// None for a step that waits for its dependencies.
    pub fn of(node: &NodeRecord) -> Option<Lateness> {
        match node.status {
            NodeStatus::Waiting if node.reason.is_empty() => None,
            NodeStatus::Waiting | NodeStatus::Ready => Some(Lateness::Pending),
            NodeStatus::Leased => Some(Lateness::Running),
            _ => Some(Lateness::Ended(node.end_index, super::end_time(node))),
        }
    }
}

/// What the critical path needs to know about a node, including the steps inside it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NodeEnd {
    pub(crate) lateness: Option<Lateness>,
    pub(crate) is_skipped: bool,
}

/// A node that may be on the critical path. The greatest ends last; ranks break ties.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    lateness: Lateness,
    rank: dagmar_types::scope::Rank,
    node: NodeNo,
}

/// For each node of one frame, whether it is on the critical path of that frame.
pub(super) fn critical_nodes(graph: &Graph, number: SectionNo, ends: &[NodeEnd]) -> Vec<bool> {
    let section = graph.section(number);
    let candidate = |node: NodeNo| {
        Some(Candidate {
            lateness: ends[node.0 as usize].lateness?,
            rank: section.rank(node),
            node,
        })
    };

    // Find the end of the path.
    let mut last = None;
    let mut last_before_finalizers = None;
    for node in section.nodes() {
        if ends[node.0 as usize].is_skipped {
            continue;
        }
        last = last.max(candidate(node));
        if !graph.ends_section(number, node) {
            last_before_finalizers = last_before_finalizers.max(candidate(node));
        }
    }

    // Edges point forwards, so first note for each node which predecessor held it up longest.
    let mut latest_dependency: Vec<Option<Candidate>> = vec![None; section.len() as usize];
    for node in section.nodes() {
        // A finalizer depends on all other steps, without edges.
        if graph.ends_section(number, node) {
            let latest = &mut latest_dependency[node.0 as usize];
            *latest = (*latest).max(last_before_finalizers);
        }
        for target in section.edges(node).targets {
            let latest = &mut latest_dependency[target.0 as usize];
            *latest = (*latest).max(candidate(node));
        }
    }

    // Follow those predecessors back from the end.
    let mut is_critical = vec![false; ends.len()];
    let mut next = last;
    while let Some(Candidate { node, .. }) = next {
        let index = node.0 as usize;
        // A chain continues through a step that its own condition skips.
        is_critical[index] = !ends[index].is_skipped;
        next = latest_dependency[index].take();
    }
    is_critical
}
