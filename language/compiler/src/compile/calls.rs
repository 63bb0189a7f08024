//! Checks that each step with `calls: true` is correctly attached to its dynamic function.
//!
//! The step with `calls: true` holds the tasks that the function calls. It starts before the
//! function has ended, so it must depend on nothing else. [`Graph::calls_section`] has the exact
//! rule.

use dagmar_types::collections::SortedSet;
use dagmar_types::graph::Graph;
use dagmar_types::ids::{NodeNo, SectionNo};

use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::SourceSpan;

/// A section with `calls`, and where the file names it.
pub(super) struct CallsStep {
    pub(crate) section: SectionNo,
    pub(crate) node: NodeNo,
    pub(crate) span: SourceSpan,
}

pub(super) fn check(graph: &Graph, steps: &[CallsStep], report: &mut Report<'_>) {
    // After an error, steps and edges can be missing.
    if steps.is_empty() || report.has_errors() {
        return;
    }

    let valid = valid_calls_sections(graph);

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

/// The nodes that are the calls section of some task.
fn valid_calls_sections(graph: &Graph) -> SortedSet<(SectionNo, NodeNo)> {
    let mut valid = SortedSet::new();
    for (number, section) in (0..).map(SectionNo).zip(&graph.sections) {
        for owner in section.nodes() {
            if let Some(node) = graph.calls_section(number, owner) {
                valid.insert((number, node));
            }
        }
    }
    valid
}
