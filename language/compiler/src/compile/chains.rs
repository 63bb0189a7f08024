//! Validation of chains: their heads, their members, and unreachable steps.
//!
//! A chain is a set of steps connected by `next` and `on_failure`. A step takes only one of these
//! two links, so the steps of a chain never run concurrently. The head is the step where a chain
//! starts, such as the `start_at` step or a step with `needs`. For example, `a: {next: b}`, `b` and
//! `c: {needs: [a]}` form two chains, with the heads `a` and `c`.

use dagmar_types::graph::EdgeKind;
use dagmar_types::ids::NodeNo;

use super::links::{self, Link, Links, is_chain_link};
use super::symbols::SymbolTable;
use super::{cycle, finalizers, node_at, output_conflicts};
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::Spanned;
use crate::spec::{SectionSpec, StepSpec};

/// The role of each step in its section.
pub(super) struct ChainPlan {
    /// True for the head of a chain, for each declared step.
    pub(crate) heads: Vec<bool>,
    /// True for each node that can never run.
    pub(crate) unreachable: Vec<bool>,
    pub(crate) edges: Vec<(NodeNo, EdgeKind, NodeNo)>,
}

pub(super) fn plan<'t>(
    spec: &SectionSpec<'t>,
    names: &mut SymbolTable<'t>,
    report: &mut Report<'_>,
) -> ChainPlan {
    let links = links::resolve(spec, names, report);
    let start = spec
        .start_at
        .and_then(|name| find_start(spec, name, names, report));
    let steps = &spec.steps;
    let heads = find_heads(spec, start, &links);
    let order = cycle::topological_order(&links);
    cycle::report(steps, &links, &order, report);

    // `order` omits the steps on or after a cycle. If `start_at` is one of them, the link that leads
    // to it needs no error besides that for the cycle.
    let acyclic_start = start.filter(|start| order.contains(start));
    report_reached_heads(steps, acyclic_start, &links, report);
    finalizers::check(steps, &links, report);
    let chains = assign_chains(steps, &heads, &links, &order, report);
    // After an invalid `start_at`, its whole chain would look unreachable. Skip those warnings.
    let unreachable = if spec.start_at.is_none() || start.is_some() {
        find_and_report_unreachable(steps, &chains, &links, &order, report)
    } else {
        vec![false; links.node_count()]
    };

    let are_in_same_chain = |a: NodeNo, b: NodeNo| chains[a.0 as usize] == chains[b.0 as usize];
    output_conflicts::check(steps, &links, &order, are_in_same_chain, report);
    let edges = links
        .all()
        .iter()
        .map(|link| (link.from, link.kind, link.to))
        .collect();
    ChainPlan {
        heads,
        unreachable,
        edges,
    }
}

/// For each declared step, whether it starts a chain. `start` is the step of a valid `start_at`.
fn find_heads(spec: &SectionSpec<'_>, start: Option<NodeNo>, links: &Links) -> Vec<bool> {
    let mut is_reached = vec![false; links.node_count()];
    for link in links.all().iter().filter(|link| is_chain_link(link)) {
        is_reached[link.to.0 as usize] = true;
    }

    let mut heads = Vec::with_capacity(spec.steps.len());
    for (index, step) in spec.steps.iter().enumerate() {
        let is_start = if spec.start_at.is_some() {
            start == Some(node_at(index))
        } else {
            !is_reached[index]
        };
        // A step with `when: steps.a.state == 'failed'` is started by the end of `a`, unless a
        // chain already leads to it.
        let depends_on_states_only = step.states().next().is_some() && !is_reached[index];
        let is_head =
            is_start || step.needs.is_some() || step.is_finalizer() || depends_on_states_only;
        heads.push(is_head && !step.kind.is_terminal());
    }
    heads
}

fn find_start(
    spec: &SectionSpec<'_>,
    start: Spanned<&str>,
    names: &mut SymbolTable<'_>,
    report: &mut Report<'_>,
) -> Option<NodeNo> {
    let steps = &spec.steps;
    let declared = steps.iter().position(|step| step.name.value == start.value);
    let Some(index) = declared else {
        names.report_unknown("`start_at` refers to", start, report);
        return None;
    };

    if steps[index].kind.is_terminal() {
        let message = format!(
            "`start_at` cannot be the terminal step `{}`",
            sanitize(start.value)
        );
        let help = "set `start_at` to the first step to run";
        report
            .error(DiagnosticCode::StartAt, start.span, message)
            .help(help);
        return None;
    }

    if steps[index].is_finalizer() {
        let message = format!(
            "`{}` is a finalizer and cannot be `start_at`",
            sanitize(start.value)
        );
        report.error(DiagnosticCode::Finalizer, start.span, message);
        return None;
    }

    if let Some(needs) = &steps[index].needs {
        let message = format!(
            "the `start_at` step `{}` cannot have `needs`",
            sanitize(start.value)
        );
        report
            .error(DiagnosticCode::StartAt, needs.key, message)
            .note(start.span, "`start_at` is set here");
    }
    Some(node_at(index))
}

/// Reports heads that are the target of `next` or `on_failure`: only `start_at` or `needs` may
/// start a head.
fn report_reached_heads(
    steps: &[StepSpec<'_>],
    start: Option<NodeNo>,
    links: &Links,
    report: &mut Report<'_>,
) {
    for link in links.all().iter().filter(|link| is_chain_link(link)) {
        let Some(step) = steps.get(link.to.0 as usize) else {
            continue;
        };
        if step.is_finalizer() {
            continue;
        }

        let name = sanitize(step.name.value);
        let keyword = link.kind.keyword();
        let from = sanitize(steps[link.from.0 as usize].name.value);
        if let Some(needs) = &step.needs {
            let message =
                format!("`{name}` cannot both have `needs` and be the `{keyword}` of `{from}`");
            let help = format!("remove `{keyword}` and add `{from}` to the `needs` of `{name}`");
            report
                .error(DiagnosticCode::NeedsAndNext, link.span, message)
                .note(needs.key, "`needs` is set here")
                .help(help);
        } else if start == Some(link.to) && link.from != link.to {
            let message =
                format!("the `start_at` step `{name}` cannot be the target of `{keyword}`");
            report.error(DiagnosticCode::StartAt, link.span, message);
        }
    }
}

/// The chain of a step, or the reason why it has none.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Chain {
    /// The chain with this head.
    Of(NodeNo),
    /// Has no predecessors, or only unreachable ones.
    Unreached,
    /// On a cycle or downstream of one; the cycle was already reported.
    Unknown,
}

/// Propagates each head along `next` and `on_failure`, and reports steps that two chains reach.
fn assign_chains(
    steps: &[StepSpec<'_>],
    heads: &[bool],
    links: &Links,
    order: &[NodeNo],
    report: &mut Report<'_>,
) -> Vec<Chain> {
    // `order` omits the nodes on or after a cycle, so only those stay `Unknown`.
    let mut chains = vec![Chain::Unknown; links.node_count()];
    for node in order {
        chains[node.0 as usize] = Chain::Unreached;
    }
    // For each step, the link through which its chain first reached it.
    let mut entry_links: Vec<Option<Link>> = vec![None; links.node_count()];
    for node in order {
        let index = node.0 as usize;
        if heads.get(index) == Some(&true) {
            chains[index] = Chain::Of(*node);
        }
        let chain = chains[index];
        for link in links.outgoing(*node) {
            if !is_chain_link(link) {
                continue;
            }
            let target = link.to.0 as usize;
            // Terminals belong to no chain: any number of chains may end in `success` or `fail`.
            let Some(step) = steps.get(target).filter(|step| !step.kind.is_terminal()) else {
                continue;
            };
            // A link to a head is reported elsewhere, and an unreached step has no chain to pass on.
            if heads[target] || chain == Chain::Unreached || chains[target] == chain {
                continue;
            }

            match (chains[target], entry_links[target]) {
                (Chain::Unreached, _) => {
                    chains[target] = chain;
                    entry_links[target] = Some(*link);
                }
                (Chain::Of(_), Some(first)) => report_two_chains(steps, step, first, *link, report),
                // The target is on or after a cycle.
                _ => {}
            }
        }
    }
    chains
}

fn report_two_chains(
    steps: &[StepSpec<'_>],
    step: &StepSpec<'_>,
    one: Link,
    other: Link,
    report: &mut Report<'_>,
) {
    let (first, second) = if one.from < other.from {
        (one, other)
    } else {
        (other, one)
    };

    let name_of = |link: Link| sanitize(steps[link.from.0 as usize].name.value);
    let a = name_of(first);
    let b = name_of(second);
    let step = sanitize(step.name.value);
    let message = format!("`{step}` follows both `{a}` and `{b}`, so it could start twice");
    let help = match (first.kind, second.kind) {
        (EdgeKind::OnFailure, EdgeKind::OnFailure) => {
            format!("add `when: failure()` to `{step}` and remove both `on_failure` keys")
        }
        _ => format!("use `needs: [{a}, {b}]` in `{step}` instead"),
    };

    report
        .error(DiagnosticCode::TwoChains, second.span, message)
        .note(first.span, "also reached from here")
        .help(help);
}

/// Finds the nodes that can never run, and warns about each.
fn find_and_report_unreachable(
    steps: &[StepSpec<'_>],
    chains: &[Chain],
    links: &Links,
    order: &[NodeNo],
    report: &mut Report<'_>,
) -> Vec<bool> {
    // For each step, its first unreachable predecessor. `order` is topological, so the predecessors
    // and the head of a step are decided before the step itself.
    let mut blocked_by: Vec<Option<NodeNo>> = vec![None; links.node_count()];
    let mut unreachable = vec![false; links.node_count()];
    for node in order {
        let index = node.0 as usize;
        let Some(step) = steps.get(index).filter(|step| !step.kind.is_terminal()) else {
            continue;
        };
        let is_head_unreachable = match chains[index] {
            Chain::Of(head) if head != *node => unreachable[head.0 as usize],
            _ => false,
        };
        // A finalizer, or a step whose `when` reads states, does not need its dependencies to
        // succeed. It can run even if one of them never runs.
        let accepts_any_state = step.is_finalizer() || step.states().next().is_some();
        let needs_unreachable =
            step.needs.is_some() && blocked_by[index].is_some() && !accepts_any_state;
        unreachable[index] =
            chains[index] == Chain::Unreached || needs_unreachable || is_head_unreachable;
        if !unreachable[index] {
            continue;
        }

        let reason = match blocked_by[index] {
            Some(other) => {
                let other = sanitize(steps[other.0 as usize].name.value);
                match step.needs {
                    Some(_) => format!("it needs the unreachable step `{other}`"),
                    None => format!("it only follows the unreachable step `{other}`"),
                }
            }
            None => "it is unreachable from `start_at`".to_owned(),
        };

        let message = format!("`{}` never runs: {reason}", sanitize(step.name.value));
        report.warning(DiagnosticCode::Unreachable, step.name.span, message);
        for link in links.outgoing(*node) {
            blocked_by[link.to.0 as usize].get_or_insert(*node);
        }
    }
    unreachable
}
