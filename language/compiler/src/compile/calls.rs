//! Checks that each step with `calls: true` is correctly attached to its dynamic function.
//!
//! The step with `calls: true` holds the tasks that the function calls. It starts before the
//! function has ended, so it must depend on nothing else. [`Graph::calls_section`] has the exact
//! rule.

use dagmar_types::collections::SortedSet;
use dagmar_types::graph::Graph;

use super::LocatedStep;
use crate::diagnostic::{DiagnosticCode, Report, sanitize};

pub(super) fn check(graph: &Graph, steps: &[LocatedStep], report: &mut Report<'_>) {
    // After an error, steps and edges can be missing.
    if steps.is_empty() || report.has_errors() {
        return;
    }

    let valid: SortedSet<_> = graph
        .nodes()
        .filter_map(|(section, owner)| Some((section, graph.calls_section(section, owner)?)))
        .collect();

    for step in steps {
        if valid.contains(&(step.section, step.node)) {
            continue;
        }
        let name = sanitize(graph.section(step.section).name(step.node));
        let message = format!(
            "`{name}` has `calls`, so it must depend only on the task that returns its `from`"
        );
        report
            .error(DiagnosticCode::Calls, step.span, message)
            .help("calls start while that task runs; move other `needs`, `when` and `with` to it");
    }
}
