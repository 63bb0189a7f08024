//! Checks the names in `with` and in `${name}` placeholders.
//!
//! An unknown name is an error only if nothing could supply it at run time. If an earlier step
//! might write it without declaring it in `returns`, it is a warning.

use dagmar_types::collections::SortedSet;
use dagmar_types::graph::{Graph, Wait};
use dagmar_types::ids::{NodeNo, SectionNo};

use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::Spanned;
use crate::suggest::did_you_mean;

/// The names that one step takes from its scope.
pub(super) struct StepReferences {
    pub(crate) section: SectionNo,
    pub(crate) node: NodeNo,
    pub(crate) names: Vec<Spanned<String>>,
}

/// What can give values to a step, besides the parameters of the run.
#[derive(Default)]
struct Providers<'g> {
    /// The names that enclosing composites define for their bodies, such as a map's `iterate_as`.
    frame_names: Vec<&'g str>,
    /// Whether any other step can end before this step starts.
    has_upstream: bool,
}

pub(super) fn check(graph: &Graph, steps: &[StepReferences], report: &mut Report<'_>) {
    // A nested or generated pipeline is not checked, because it also sees its parent's scope.
    let is_nested = report.files.as_ref().is_some_and(|files| files.is_nested());
    if steps.is_empty() || is_nested || report.is_dynamic || report.has_errors() {
        return;
    }
    let declared: SortedSet<&str> = graph
        .parameters
        .iter()
        .map(|parameter| parameter.name.as_str())
        .collect();
    let returned = returned_names(graph);
    // A pipeline that declares no parameters of its own can be started with any.
    let accepts_any_parameter = graph
        .parameters
        .iter()
        .all(|parameter| parameter.is_implicit);

    for step in steps {
        let Providers {
            frame_names,
            has_upstream,
        } = providers(graph, step.section, step.node);
        for reference in &step.names {
            let name = reference.value.as_str();
            let is_returned = returned.contains(name);
            let may_come_from_upstream = is_returned && has_upstream;
            if declared.contains(name) || frame_names.contains(&name) || may_come_from_upstream {
                continue;
            }

            let known = frame_names
                .iter()
                .chain(&declared)
                .chain(&returned)
                .copied();
            let suggestion = if is_returned {
                Some("add the step that returns it to `needs`".to_owned())
            } else if report.is_full() {
                // The diagnostic will only be counted, so skip the search for a suggestion.
                None
            } else {
                did_you_mean(name, known)
            };

            let name = sanitize(name);
            if has_upstream || accepts_any_parameter {
                let message = format!("`{name}` is not a declared parameter or upstream output");
                let help = "declare it under `parameters`, or under `returns` in the step that \
                            writes it";
                report
                    .warning(DiagnosticCode::UndeclaredReference, reference.span, message)
                    .help(suggestion.unwrap_or_else(|| help.to_owned()));
            } else {
                let message = format!("unknown parameter `{name}`");
                let help = "declare it under `parameters`; environment variables are not \
                            substituted, and `$${` is a literal `${`";
                report
                    .error(DiagnosticCode::UnknownReference, reference.span, message)
                    .help(suggestion.unwrap_or_else(|| help.to_owned()));
            }
        }
    }
}

/// Checks the name in `result: $name`.
pub(super) fn check_result(graph: &Graph, name: &Spanned<String>, report: &mut Report<'_>) {
    let mut known = returned_names(graph);
    known.extend(
        graph
            .parameters
            .iter()
            .map(|parameter| parameter.name.as_str()),
    );
    if known.contains(name.value.as_str()) || report.has_errors() {
        return;
    }

    let message = format!(
        "`{}` is not a declared parameter or output",
        sanitize(&name.value)
    );
    let help = did_you_mean(&name.value, known)
        .unwrap_or_else(|| "declare it under `returns` in the step that writes it".to_owned());
    report
        .warning(DiagnosticCode::UndeclaredReference, name.span, message)
        .help(help);
}

/// The names in all `returns`, and those under which maps list the failures that they allow.
fn returned_names(graph: &Graph) -> SortedSet<&str> {
    let returns = graph.tasks.iter().flat_map(|task| &task.returns);
    let allowances = graph
        .composites
        .iter()
        .filter_map(|composite| composite.allowance());
    let failures = allowances.map(|allowance| allowance.failures_as.as_str());
    returns
        .map(|returned| returned.name.as_str())
        .chain(failures)
        .chain(graph.waits.iter().filter_map(Wait::output))
        .collect()
}

/// Walks from a step outwards, through the composites that enclose it.
fn providers(graph: &Graph, mut section: SectionNo, mut node: NodeNo) -> Providers<'_> {
    let mut providers = Providers::default();
    loop {
        let ends_section = graph.ends_section(section, node);
        providers.has_upstream |= ends_section || graph.section(section).incoming(node) > 0;
        let Some(parent) = graph.section(section).parent() else {
            return providers;
        };

        (section, node) = parent;
        if let Some(composite) = graph.composite_of(section, node) {
            providers.frame_names.extend(composite.frame_names());
            // Even the first step of a loop sees the outputs of the previous iteration.
            providers.has_upstream |= composite.is_loop();
        }
    }
}
