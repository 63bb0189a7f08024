//! Warnings about unordered steps that return the same name.
//!
//! If `a` and `b` both return `rows` and `b` depends on `a`, then `b` deliberately replaces the
//! value. Without such a dependency, one of the values is probably lost by accident.

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::CompositeMode;
use dagmar_types::ids::NodeNo;

use super::links::Links;
use super::node_at;
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::Spanned;
use crate::spec::{BodySpec, CompositeSpec, StepKind, StepSpec};

/// Compares the steps that return the same name. `order` is a topological order. Steps of the same
/// chain do not conflict: either one follows the other, or only one of them runs.
pub(super) fn check(
    steps: &[StepSpec<'_>],
    links: &Links,
    order: &[NodeNo],
    are_in_same_chain: impl Fn(NodeNo, NodeNo) -> bool,
    report: &mut Report<'_>,
) {
    let mut writers = unconditional_writers(steps);
    writers.retain(|_, nodes| nodes.len() > 1);
    if writers.is_empty() {
        return;
    }
    let mut positions = vec![0; links.node_count()];
    for (index, node) in order.iter().enumerate() {
        positions[node.0 as usize] = index;
    }

    for (name, nodes) in writers {
        let mut nodes: Vec<NodeNo> = nodes.into_iter().collect();
        nodes.sort_by_key(|node| positions[node.0 as usize]);
        let conflicts = |pair: &&[NodeNo]| {
            !are_in_same_chain(pair[0], pair[1]) && !leads_to(links, &positions, pair[0], pair[1])
        };
        // Compare only neighbours in topological order: if each writer leads to the next, all of
        // them are ordered.
        let Some(pair) = nodes.windows(2).find(conflicts) else {
            continue;
        };
        // The message names the two steps in the order of their declaration.
        let earlier = pair[0].min(pair[1]);
        let later = pair[0].max(pair[1]);
        let name_of = |node: NodeNo| steps[node.0 as usize].name;
        warn(name, name_of(earlier), name_of(later), report);
    }
}

/// For each returned name, the steps without a condition that return it.
fn unconditional_writers<'s>(steps: &'s [StepSpec<'_>]) -> SortedMap<&'s str, SortedSet<NodeNo>> {
    let mut writers: SortedMap<&str, SortedSet<NodeNo>> = SortedMap::new();
    for (index, step) in steps.iter().enumerate() {
        // A step with a condition may be one arm of an either/or, which is not a conflict.
        if step.condition.is_some() {
            continue;
        }
        let mut names = SortedSet::new();
        collect_returned(&step.kind, &mut names);
        for name in names {
            writers.entry(name).or_default().insert(node_at(index));
        }
    }
    writers
}

/// Warns about two branches of a parallel step that return the same name.
pub(super) fn check_branches(spec: &CompositeSpec<'_>, report: &mut Report<'_>) {
    if !matches!(spec.composite.mode, CompositeMode::Parallel { .. }) {
        return;
    }
    let mut writers: SortedMap<&str, Spanned<&str>> = SortedMap::new();
    for (branch, body) in spec.composite.branches().iter().zip(&spec.bodies) {
        let BodySpec::Section(section) = body else {
            continue;
        };
        let mut names = SortedSet::new();
        for step in section.steps.iter() {
            collect_returned(&step.kind, &mut names);
        }

        let current = Spanned {
            value: branch.name.as_str(),
            span: section.span,
        };
        for name in names {
            match writers.get(name) {
                Some(first) => warn(name, *first, current, report),
                None => {
                    writers.insert(name, current);
                }
            }
        }
    }
}

fn warn(name: &str, earlier: Spanned<&str>, later: Spanned<&str>, report: &mut Report<'_>) {
    let first = sanitize(earlier.value);
    let second = sanitize(later.value);
    let message = format!(
        "`{first}` and `{second}` both return `{}`, and neither depends on the other",
        sanitize(name)
    );
    let help = "later steps see only one of the values; use different names to keep both";
    report
        .warning(DiagnosticCode::ConflictingReturns, later.span, message)
        .note(earlier.span, "also returned here")
        .help(help);
}

/// Whether there is a path from `from` to `to`. `positions` gives each step's topological index.
fn leads_to(links: &Links, positions: &[usize], from: NodeNo, to: NodeNo) -> bool {
    let mut stack = vec![from];
    let mut seen = SortedSet::new();
    while let Some(node) = stack.pop() {
        for link in links.outgoing(node) {
            if link.to == to {
                return true;
            }
            // A node that sorts after `to` cannot lead to it.
            if positions[link.to.0 as usize] < positions[to.0 as usize] && seen.insert(link.to) {
                stack.push(link.to);
            }
        }
    }
    false
}

/// Adds the names that a step returns, including those of nested steps.
fn collect_returned<'s>(kind: &'s StepKind<'_>, names: &mut SortedSet<&'s str>) {
    match kind {
        StepKind::Task(task) => names.extend(task.returns.iter().map(|value| value.name.as_str())),
        StepKind::Wait(wait) => names.extend(wait.output()),
        StepKind::Composite(composite) => {
            for body in &composite.bodies {
                match body {
                    BodySpec::Section(section) => {
                        for step in section.steps.iter() {
                            collect_returned(&step.kind, names);
                        }
                    }
                    BodySpec::File(graph) => {
                        let tasks = graph.tasks.iter().flat_map(|task| &task.returns);
                        names.extend(tasks.map(|value| value.name.as_str()));
                    }
                }
            }
        }
        _ => {}
    }
}
