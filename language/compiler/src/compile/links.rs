//! The links between the steps of a section: `next`, `on_failure` and `needs`, resolved by name.
//!
//! Links point in the order of execution: both `a: {next: b}` and `b: {needs: [a]}` give a link
//! from `a` to `b`. A `when` that reads the state of `a` gives one too.

use dagmar_types::graph::EdgeKind;
use dagmar_types::ids::NodeNo;

use super::node_at;
use super::symbols::SymbolTable;
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::{SourceSpan, Spanned};
use crate::spec::{SectionSpec, StepSpec};

/// Edges grouped by source, each with the reference that created it.
pub(super) struct Links {
    /// For each node, where its links end in `links`. The next node's links start there.
    ends: Vec<usize>,
    links: Vec<Link>,
}

#[derive(Clone, Copy)]
pub(super) struct Link {
    pub(crate) from: NodeNo,
    pub(crate) kind: EdgeKind,
    pub(crate) to: NodeNo,
    pub(crate) span: SourceSpan,
}

impl Links {
    fn group_by_source(mut links: Vec<Link>, node_count: usize) -> Links {
        // The sort is stable, so the links of a node keep their order.
        links.sort_by_key(|link| link.from);
        let mut ends = Vec::with_capacity(node_count);
        let mut end = 0;
        for node in (0..node_count).map(node_at) {
            while links.get(end).is_some_and(|link| link.from == node) {
                end += 1;
            }
            ends.push(end);
        }
        Links { ends, links }
    }

    pub fn outgoing(&self, node: NodeNo) -> &[Link] {
        let index = node.0 as usize;
        let start = if index == 0 { 0 } else { self.ends[index - 1] };
        &self.links[start..self.ends[index]]
    }

    pub fn all(&self) -> &[Link] {
        &self.links
    }

    pub fn node_count(&self) -> usize {
        self.ends.len()
    }
}

/// Resolves all references of a section. Unknown names are reported and left out.
pub(super) fn resolve<'t>(
    spec: &SectionSpec<'t>,
    names: &mut SymbolTable<'t>,
    report: &mut Report<'_>,
) -> Links {
    let mut links = Vec::new();
    for (index, step) in spec.steps.iter().enumerate() {
        let node = node_at(index);
        resolve_successors(step, node, names, &mut links, report);
        resolve_needs(spec, step, node, names, &mut links, report);
        resolve_states(spec, step, node, names, &mut links, report);
    }
    // Resolving may have added implied terminals, so the number of nodes is known only now.
    Links::group_by_source(links, names.count())
}

/// Adds the links for `next` and `on_failure`.
fn resolve_successors<'t>(
    step: &StepSpec<'t>,
    node: NodeNo,
    names: &mut SymbolTable<'t>,
    links: &mut Vec<Link>,
    report: &mut Report<'_>,
) {
    for (kind, reference) in [
        (EdgeKind::Next, step.next),
        (EdgeKind::OnFailure, step.on_failure),
    ] {
        let Some(reference) = reference else { continue };
        match names.find_or_imply(reference.value) {
            Some(to) => links.push(Link {
                from: node,
                kind,
                to,
                span: reference.span,
            }),
            None => {
                let key = kind.keyword();
                let referrer = format!("`{key}` of `{}` refers to", sanitize(step.name.value));
                names.report_unknown(&referrer, reference, report);
            }
        }
    }
}

fn resolve_needs<'t>(
    spec: &SectionSpec<'t>,
    step: &StepSpec<'t>,
    node: NodeNo,
    names: &mut SymbolTable<'t>,
    links: &mut Vec<Link>,
    report: &mut Report<'_>,
) {
    let Some(needs) = &step.needs else { return };
    // A step can have 200,000 needs, so searching the list for duplicates would be too slow.
    let mut seen = std::collections::HashMap::with_capacity(needs.names.len());
    for need in &needs.names {
        let name = sanitize(step.name.value);
        let span = need.span;
        if let Some(first) = seen.insert(need.value, span) {
            let message = format!("step `{name}` needs `{}` twice", sanitize(need.value));
            report
                .error(DiagnosticCode::Needs, span, message)
                .note(first, "first listed here");
            continue;
        }

        if matches!(need.value, "success" | "fail") {
            report_needed_terminal(&name, *need, report);
            continue;
        }

        match names.declared(need.value) {
            Some(from) if from == node => {
                let message = format!("step `{name}` needs itself");
                report.error(DiagnosticCode::Needs, span, message);
            }
            Some(from) if is_terminal(spec, from) => {
                report_needed_terminal(&name, *need, report);
            }
            Some(from) => {
                // A finalizer waits for its dependencies, but runs whatever their final state.
                let kind = if step.is_finalizer() {
                    EdgeKind::State
                } else {
                    EdgeKind::Needs
                };
                links.push(Link {
                    from,
                    kind,
                    to: node,
                    span,
                });
            }
            None => names.report_unknown(&format!("step `{name}` needs"), *need, report),
        }
    }
}

/// Adds a link from every step whose state a condition refers to.
fn resolve_states<'t>(
    spec: &SectionSpec<'t>,
    step: &StepSpec<'t>,
    node: NodeNo,
    names: &mut SymbolTable<'t>,
    links: &mut Vec<Link>,
    report: &mut Report<'_>,
) {
    let Some(condition) = &step.condition else {
        return;
    };
    let span = condition.span;
    for name in &condition.references.steps {
        let referrer = format!("`when` of `{}` refers to", sanitize(step.name.value));
        match names
            .declared(name)
            .filter(|from| !is_terminal(spec, *from))
        {
            None => names.report_unknown(&referrer, Spanned { value: name, span }, report),
            Some(from) if from == node => {
                let message = format!("{referrer} its own state");
                report.error(DiagnosticCode::Condition, span, message);
            }
            Some(from) => {
                // The link exists already if a finalizer also lists the step in `needs`.
                // `resolve_needs` has just run for this node, so its links are the last in the list.
                let mut own_links = links.iter().rev().take_while(|link| link.to == node);
                if !own_links.any(|link| link.from == from && link.kind == EdgeKind::State) {
                    links.push(Link {
                        from,
                        kind: EdgeKind::State,
                        to: node,
                        span,
                    });
                }
            }
        }
    }
}

/// Whether a node is a declared terminal, or an implied one, which is not in `spec.steps`.
fn is_terminal(spec: &SectionSpec<'_>, node: NodeNo) -> bool {
    spec.steps
        .get(node.0 as usize)
        .is_none_or(|step| step.kind.is_terminal())
}

fn report_needed_terminal(step: &str, need: Spanned<&str>, report: &mut Report<'_>) {
    let message = format!(
        "step `{step}` cannot need the terminal step `{}`",
        sanitize(need.value)
    );
    let help = "a terminal step ends the section; list the step before it instead";
    report
        .error(DiagnosticCode::Needs, need.span, message)
        .help(help);
}

/// True for the links that make chains: `next` and `on_failure`.
pub(super) fn is_chain_link(link: &Link) -> bool {
    matches!(link.kind, EdgeKind::Next | EdgeKind::OnFailure)
}
