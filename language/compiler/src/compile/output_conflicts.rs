//! Warnings about unordered steps that return the same name, or put the same path.
//!
//! If `a` and `b` both return `rows` and `b` depends on `a`, then `b` deliberately replaces the
//! value. Without such a dependency, one of the values is probably lost by accident. The same
//! holds for files, and in a directory that steps share, each also stores what the other has written.

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::{CompositeMode, Task};
use dagmar_types::ids::NodeNo;
use dagmar_types::template::Template;

use super::links::Links;
use super::node_at;
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::Spanned;
use crate::spec::{BodySpec, CompositeSpec, StepKind, StepSpec};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Output<'s> {
    Value(&'s str),
    /// An entry of `catalog.put`.
    Path(&'s str),
}

const PATH_HELP: &str = "later steps can get the wrong version of a file; put only paths that no \
                         other step or item writes, or return each file as a value";

/// Compares the steps that have the same output. `order` is a topological order. Steps of the same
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

    for (output, nodes) in writers {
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
        warn(output, name_of(earlier), name_of(later), report);
    }
}

/// For each output, the steps without a condition that have it.
fn unconditional_writers<'s>(
    steps: &'s [StepSpec<'_>],
) -> SortedMap<Output<'s>, SortedSet<NodeNo>> {
    let mut writers: SortedMap<Output<'_>, SortedSet<NodeNo>> = SortedMap::new();
    for (index, step) in steps.iter().enumerate() {
        // A step with a condition may be one arm of an either/or, which is not a conflict.
        if step.condition.is_some() {
            continue;
        }
        let mut outputs = SortedSet::new();
        collect_outputs(&step.kind, &mut outputs);
        for output in outputs {
            writers.entry(output).or_default().insert(node_at(index));
        }
    }
    writers
}

/// Warns about two branches of a parallel step that have the same output.
pub(super) fn check_branches(spec: &CompositeSpec<'_>, report: &mut Report<'_>) {
    if !matches!(spec.composite.mode, CompositeMode::Parallel { .. }) {
        return;
    }
    let mut writers: SortedMap<Output<'_>, Spanned<&str>> = SortedMap::new();
    for (branch, body) in spec.composite.branches().iter().zip(&spec.bodies) {
        let BodySpec::Section(section) = body else {
            continue;
        };
        let mut outputs = SortedSet::new();
        for step in section.steps.iter() {
            collect_outputs(&step.kind, &mut outputs);
        }

        let current = Spanned {
            value: branch.name.as_str(),
            span: section.span,
        };
        for output in outputs {
            match writers.get(&output) {
                Some(first) => warn(output, *first, current, report),
                None => {
                    writers.insert(output, current);
                }
            }
        }
    }
}

/// Warns about a path that all items of a map put.
pub(super) fn check_items(spec: &CompositeSpec<'_>, report: &mut Report<'_>) {
    let (true, Some(BodySpec::Section(body))) = (spec.composite.is_map(), spec.bodies.first())
    else {
        return;
    };
    for step in &body.steps {
        let mut outputs = SortedSet::new();
        // A nested map has had its own warning, and a condition may select a single item.
        let is_map = matches!(&step.kind, StepKind::Composite(inner) if inner.composite.is_map());
        if !is_map && step.condition.is_none() {
            collect_outputs(&step.kind, &mut outputs);
        }
        for output in outputs {
            if let Output::Path(path) = output {
                let message = format!("every item of the map puts `{}`", sanitize(path));
                report
                    .warning(DiagnosticCode::ConflictingOutputs, step.name.span, message)
                    .help(PATH_HELP);
            }
        }
    }
}

fn warn(output: Output<'_>, earlier: Spanned<&str>, later: Spanned<&str>, report: &mut Report<'_>) {
    let (verb, name, note, help) = match output {
        Output::Value(name) => {
            let help = "later steps see only one of the values; use different names to keep both";
            ("return", name, "also returned here", help)
        }
        Output::Path(path) => ("put", path, "also put here", PATH_HELP),
    };
    let first = sanitize(earlier.value);
    let second = sanitize(later.value);
    let message = format!(
        "`{first}` and `{second}` both {verb} `{}`, and neither depends on the other",
        sanitize(name)
    );
    report
        .warning(DiagnosticCode::ConflictingOutputs, later.span, message)
        .note(earlier.span, note)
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

/// Adds the outputs of a step, including those of nested steps.
fn collect_outputs<'s>(kind: &'s StepKind<'_>, outputs: &mut SortedSet<Output<'s>>) {
    match kind {
        StepKind::Task(task) => collect_of_task(task, outputs),
        StepKind::Wait(wait) => outputs.extend(wait.output().map(Output::Value)),
        StepKind::Composite(composite) => {
            for body in &composite.bodies {
                match body {
                    BodySpec::Section(section) => {
                        for step in section.steps.iter() {
                            collect_outputs(&step.kind, outputs);
                        }
                    }
                    BodySpec::File(graph) => {
                        for task in &graph.tasks {
                            collect_of_task(task, outputs);
                        }
                    }
                }
            }
        }
        _ => {}
    }
}

fn collect_of_task<'s>(task: &'s Task, outputs: &mut SortedSet<Output<'s>>) {
    outputs.extend(task.returns.iter().map(|value| Output::Value(&value.name)));
    for path in &task.catalog.put {
        // A placeholder can give each step its own path.
        if Template(path).is_plain() {
            outputs.insert(Output::Path(path.trim_end_matches('/')));
        }
    }
}
