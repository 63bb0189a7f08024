//! Topological sorting of steps, and cycle reporting.
//!
//! The sort is Kahn's algorithm, which leaves out every node on or after a cycle. A depth-first
//! search over those leftover nodes then finds the cycles to show to the user.

use dagmar_types::ids::NodeNo;

use super::links::Links;
use super::node_at;
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::spec::StepSpec;

/// The maximum number of steps listed for a cycle; a longer cycle is shown by its two ends.
const LISTED_NAMES_MAX: usize = 10;

/// Returns, in topological order, all nodes that are neither on a cycle nor downstream of one.
pub(super) fn topological_order(links: &Links) -> Vec<NodeNo> {
    let mut in_degree = vec![0_u32; links.node_count()];
    for index in 0..links.node_count() {
        for link in links.outgoing(node_at(index)) {
            in_degree[link.to.0 as usize] += 1;
        }
    }

    let mut order: Vec<NodeNo> = (0..links.node_count())
        .filter(|index| in_degree[*index] == 0)
        .map(node_at)
        .collect();
    // `order` is also the work queue: the nodes from `done` on have yet to be visited.
    let mut done = 0;
    while let Some(node) = order.get(done).copied() {
        done += 1;
        for link in links.outgoing(node) {
            let remaining = &mut in_degree[link.to.0 as usize];
            *remaining -= 1;
            if *remaining == 0 {
                order.push(link.to);
            }
        }
    }
    order
}

/// Reports cycles that have no step in common.
pub(super) fn report(
    steps: &[StepSpec<'_>],
    links: &Links,
    order: &[NodeNo],
    report: &mut Report<'_>,
) {
    let mut state = vec![State::Unvisited; links.node_count()];
    for node in order {
        state[node.0 as usize] = State::Done;
    }
    for index in 0..links.node_count() {
        if state[index] == State::Unvisited {
            find_cycles(node_at(index), links, &mut state, &mut |cycle| {
                report_cycle(steps, links, cycle, report);
            });
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Unvisited,
    /// On the path of the current search.
    OnPath,
    Done,
    /// Part of a cycle that was already reported.
    OnCycle,
}

/// A depth-first search without recursion, because a cycle can be as long as the section.
fn find_cycles(
    start: NodeNo,
    links: &Links,
    state: &mut [State],
    on_cycle: &mut dyn FnMut(&[NodeNo]),
) {
    let mut path = vec![start];
    // For each node in `path`, the index of the outgoing link to follow next.
    let mut next_link = vec![0_usize];
    state[start.0 as usize] = State::OnPath;
    while let (Some(node), Some(link_index)) = (path.last().copied(), next_link.last_mut()) {
        let Some(link) = links.outgoing(node).get(*link_index) else {
            if state[node.0 as usize] == State::OnPath {
                state[node.0 as usize] = State::Done;
            }
            path.pop();
            next_link.pop();
            continue;
        };

        *link_index += 1;
        match state[link.to.0 as usize] {
            State::Unvisited => {
                state[link.to.0 as usize] = State::OnPath;
                path.push(link.to);
                next_link.push(0);
            }
            // A link back into the current path closes a cycle.
            State::OnPath => {
                let cycle_start = path
                    .iter()
                    .rposition(|node| *node == link.to)
                    .unwrap_or_default();
                let cycle = &path[cycle_start..];
                // One wrong reference can close many overlapping cycles. Report only the first.
                if cycle
                    .iter()
                    .all(|node| state[node.0 as usize] == State::OnPath)
                {
                    on_cycle(cycle);
                    for node in cycle {
                        state[node.0 as usize] = State::OnCycle;
                    }
                }
            }
            State::Done | State::OnCycle => {}
        }
    }
}

/// Reports a cycle as `a → b → a`, starting with the step that is declared first.
fn report_cycle(steps: &[StepSpec<'_>], links: &Links, cycle: &[NodeNo], report: &mut Report<'_>) {
    let first = cycle.iter().enumerate().min_by_key(|(_, node)| **node);
    let mut cycle = cycle.to_vec();
    cycle.rotate_left(first.map_or(0, |(index, _)| index));
    let name = |node: &NodeNo| sanitize(steps[node.0 as usize].name.value);
    let mut names: Vec<String> = cycle.iter().map(name).collect();
    if names.len() > LISTED_NAMES_MAX {
        let omitted = names.len() - LISTED_NAMES_MAX;
        let last = names.len() - 1;
        names.splice(LISTED_NAMES_MAX - 1..last, [format!("… {omitted} more …")]);
    }

    names.push(name(&cycle[0]));
    let message = format!("dependency cycle: {}", names.join(" → "));
    let back_edge = cycle.last().and_then(|last| {
        links
            .outgoing(*last)
            .iter()
            .find(|link| link.to == cycle[0])
            .map(|link| link.span)
    });
    let start = steps[cycle[0].0 as usize].name.span;
    report
        .error(DiagnosticCode::Cycle, start, message)
        .note(
            back_edge.unwrap_or(start),
            "this reference completes the cycle",
        )
        .help("remove one of these references");
}
