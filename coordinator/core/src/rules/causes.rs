//! Finds the failures whose handlers still led to `fail`.

use std::collections::BTreeSet;

use dagmar_common::graph::{EdgeKind, NodeKind, Section};
use dagmar_common::ids::NodeNo;
use dagmar_common::record::NodeStatus;

/// The nearest failed nodes upstream of each `fail`, following taken edges backwards. Paths through
/// bypassed nodes count only if there is no other.
pub(crate) fn behind_fail(
    section: &Section,
    status: impl Fn(NodeNo) -> NodeStatus,
) -> BTreeSet<NodeNo> {
    let is_fail = |node: &NodeNo| section.kind(*node) == NodeKind::Fail;
    let fails: Vec<NodeNo> = section.nodes().filter(is_fail).collect();
    if fails.is_empty() {
        return BTreeSet::new();
    }
    let status: Vec<NodeStatus> = section.nodes().map(status).collect();
    let found = search(section, &status, &fails, false);
    if found.is_empty() { search(section, &status, &fails, true) } else { found }
}

fn search(
    section: &Section,
    status: &[NodeStatus],
    fails: &[NodeNo],
    bypasses: bool,
) -> BTreeSet<NodeNo> {
    let mut taken: Vec<Vec<NodeNo>> = vec![Vec::new(); section.len() as usize];
    for node in section.nodes() {
        let status = status[node.0 as usize];
        for (kind, target) in section.edges(node).iter() {
            let is_taken = match kind {
                EdgeKind::Next | EdgeKind::Needs => {
                    status == NodeStatus::Succeeded || (bypasses && status == NodeStatus::Skipped)
                }
                EdgeKind::OnFailure => status == NodeStatus::Failed,
                EdgeKind::State => false,
            };
            if is_taken {
                taken[target.0 as usize].push(node);
            }
        }
    }
    let (mut behind, mut seen, mut open) = (BTreeSet::new(), BTreeSet::new(), fails.to_vec());
    while let Some(node) = open.pop() {
        for source in &taken[node.0 as usize] {
            if status[source.0 as usize] == NodeStatus::Failed {
                behind.insert(*source);
            } else if seen.insert(*source) {
                open.push(*source);
            }
        }
    }
    behind
}
