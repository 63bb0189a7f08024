//! Turns the references among the defaults of parameters into dependencies of the pipeline.
//!
//! A partition that takes the result of another one, as with `orders: {ref: orders}`, must wait for
//! it, and become stale with it. So the reference has the effect of `on: {success: orders}`, and
//! users need not write both.

use dagmar_types::graph::Graph;
use dagmar_types::limits::REFERENCES_MAX;
use dagmar_types::partition::Dependency;
use dagmar_types::reference::{self, InvalidReference, ResultReference};
use dagmar_types::value::Value;

use crate::diagnostic::{DiagnosticCode, Report};
use crate::source::Spanned;

/// Sets `graph.settings.referenced`, and reports invalid references. `names` has the locations of
/// the parameters that this file declares.
pub(super) fn declare(graph: &mut Graph, names: &[Spanned<&str>], report: &mut Report<'_>) {
    // The parameters of an included file become those of its parent, which has the partitions.
    if report.files.as_ref().is_some_and(|files| files.is_nested()) {
        return;
    }

    let mut dependencies = Vec::new();
    for parameter in &graph.parameters {
        let default = parameter.default.as_ref();
        let Some(value) = default.filter(|value| reference::is_reference(value)) else {
            continue;
        };
        let name = names.iter().find(|name| name.value == parameter.name);
        let span = name.map(|name| name.span);

        match dependency_of(value, graph) {
            Ok(Some(own)) if own.pipeline == graph.name && !own.mapping.is_in_past() => {
                let message = "a partition can only refer to earlier partitions of its pipeline";
                report
                    .error(DiagnosticCode::Declaration, span, message)
                    .help("add `offset: -1` for the previous one");
            }
            Ok(dependency) => dependencies.extend(dependency),
            Err(invalid) => {
                report.error(DiagnosticCode::Declaration, span, invalid.to_string());
            }
        }
    }
    dependencies.sort();
    dependencies.dedup();
    if dependencies.len() > REFERENCES_MAX {
        let message = format!("a pipeline can have at most {REFERENCES_MAX} references");
        report.error(DiagnosticCode::TooLarge, None, message);
    }
    graph.settings.referenced = dependencies;
}

fn dependency_of(value: &Value, graph: &Graph) -> Result<Option<Dependency>, InvalidReference> {
    ResultReference::from_value(value)?.dependency(graph.settings.period())
}
