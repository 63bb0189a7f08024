//! Checks the sections with `calls: true`, which run the tasks that a dynamic function waits for.

use std::collections::BTreeSet;

use dagmar_common::graph::Graph;
use dagmar_common::ids::{NodeNo, SectionNo};

use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::SourceSpan;

/// A section with `calls`, and where the file names it.
pub(super) struct CallsStep {
    pub section: SectionNo,
    pub node: NodeNo,
    pub span: SourceSpan,
}

pub(super) fn check(graph: &Graph, steps: &[CallsStep], report: &mut Report<'_>) {
    // After an error, steps and edges can be missing.
    if steps.is_empty() || report.has_errors() {
        return;
    }

    let mut with_function = BTreeSet::new();
    for (number, section) in (0..).map(SectionNo).zip(&graph.sections) {
        for owner in section.nodes() {
            if let Some(node) = graph.calls_section(number, owner) {
                with_function.insert((number, node));
            }
        }
    }

    for step in steps {
        if with_function.contains(&(step.section, step.node)) {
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
