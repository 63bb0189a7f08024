//! The critical path: from the step that ended last or is still running, backwards through the
//! dependency that ended last.

use crate::graph::Graph;
use crate::ids::{LogIndex, NodeNo, SectionNo};
use crate::record::{NodeRecord, NodeStatus};
use crate::time::WallTime;

/// How late a step ends. The log index decides first, since waits have no times and the clocks of
/// workers differ.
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
    pub lateness: Option<Lateness>,
    pub is_skipped: bool,
}

/// For each node of one frame, whether it is on the critical path of that frame.
pub(super) fn critical_nodes(graph: &Graph, number: SectionNo, ends: &[NodeEnd]) -> Vec<bool> {
    let section = graph.section(number);
    let end = |node: NodeNo| ends[node.0 as usize];
    let ranked = |node: NodeNo| Some((end(node).lateness?, section.rank(node), node));
    let ends_section = |node: NodeNo| {
        graph
            .condition(number, node)
            .is_some_and(|condition| condition.ends_section)
    };

    let reached = || section.nodes().filter(|node| !end(*node).is_skipped);
    // A finalizer depends on all other steps, without edges.
    let before_finalizers = reached()
        .filter(|node| !ends_section(*node))
        .filter_map(ranked)
        .max();
    let mut latest_dependency: Vec<_> = section
        .nodes()
        .map(|node| {
            if ends_section(node) {
                before_finalizers
            } else {
                None
            }
        })
        .collect();
    for node in section.nodes() {
        for target in section.edges(node).targets {
            let latest = &mut latest_dependency[target.0 as usize];
            *latest = (*latest).max(ranked(node));
        }
    }

    let mut is_critical = vec![false; ends.len()];
    let mut next = reached().filter_map(ranked).max();
    while let Some((.., node)) = next {
        // A chain continues through a step that its own condition skips.
        is_critical[node.0 as usize] = !end(node).is_skipped;
        next = latest_dependency[node.0 as usize].take();
    }
    is_critical
}
