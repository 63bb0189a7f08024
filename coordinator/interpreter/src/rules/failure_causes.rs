//! Finds the failures whose handlers still led to `fail`.
//!
//! For example, `train` fails, its `on_failure` step `clean_up` succeeds, and the next node is
//! `fail`. The failure was handled, but `train` is still the reason why the section failed.

use dagmar_run_log::NodeStatus;
use dagmar_types::collections::SortedSet;
use dagmar_types::graph::{EdgeKind, NodeKind, Section};
use dagmar_types::ids::NodeNo;

/// A node that its own condition skips still takes its `next`, but other skipped nodes do not. The
/// status does not tell them apart, so a search has to assume one or the other.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SkippedNodes {
    EndPath,
    ContinuePath,
}

/// The nearest failed nodes upstream of each `fail`, following taken edges backwards. Paths through
/// skipped nodes count only if no other path leads to a failure.
pub(crate) fn failure_causes(
    section: &Section,
    status: impl Fn(NodeNo) -> NodeStatus,
) -> SortedSet<NodeNo> {
    let fail_nodes: Vec<NodeNo> = section
        .nodes()
        .filter(|node| section.kind(*node) == NodeKind::Fail)
        .collect();
    if fail_nodes.is_empty() {
        return SortedSet::new();
    }
    let status: Vec<NodeStatus> = section.nodes().map(status).collect();
    let causes = search(section, &status, &fail_nodes, SkippedNodes::EndPath);
    if causes.is_empty() {
        search(section, &status, &fail_nodes, SkippedNodes::ContinuePath)
    } else {
        causes
    }
}

fn search(
    section: &Section,
    status: &[NodeStatus],
    fail_nodes: &[NodeNo],
    skipped: SkippedNodes,
) -> SortedSet<NodeNo> {
    // A section stores only outgoing edges, so reverse the ones that were taken.
    let mut taken_from: Vec<Vec<NodeNo>> = vec![Vec::new(); section.len() as usize];
    for node in section.nodes() {
        let status = status[node.0 as usize];
        for (kind, target) in section.edges(node).iter() {
            let is_taken = match kind {
                EdgeKind::Next | EdgeKind::Needs => {
                    status == NodeStatus::Succeeded
                        || (skipped == SkippedNodes::ContinuePath && status == NodeStatus::Skipped)
                }
                EdgeKind::OnFailure => status == NodeStatus::Failed,
                EdgeKind::State => false,
            };
            if is_taken {
                taken_from[target.0 as usize].push(node);
            }
        }
    }

    let mut causes = SortedSet::new();
    let mut visited = SortedSet::new();
    let mut stack = fail_nodes.to_vec();
    while let Some(node) = stack.pop() {
        for source in &taken_from[node.0 as usize] {
            if status[source.0 as usize] == NodeStatus::Failed {
                causes.insert(*source);
            } else if visited.insert(*source) {
                stack.push(*source);
            }
        }
    }
    causes
}
