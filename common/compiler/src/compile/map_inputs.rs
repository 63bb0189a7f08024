//! Checks the declared types of the parameters that maps iterate over.

use std::collections::HashMap;

use dagmar_common::graph::ParameterKind;

use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::Spanned;
use crate::spec::{BodySpec, ModeSpec, ParameterSpec, SectionSpec, StepKind, describe_kind};

/// Warns about maps over a parameter whose declared type is neither a list nor a directory.
pub(super) fn check<'s>(
    section: &'s SectionSpec<'_>,
    parameters: &HashMap<&str, &ParameterSpec<'_>>,
    bound: &mut Vec<&'s str>,
    report: &mut Report<'_>,
) {
    for step in &section.steps {
        let StepKind::Composite(composite) = &step.kind else {
            continue;
        };
        // `bound` is a stack of the names that enclosing maps define, which shadow parameters.
        let depth = bound.len();
        if let ModeSpec::Map {
            items,
            sources,
            index_as,
            ..
        } = &composite.mode
        {
            for name in sources.iter() {
                check_list(*name, parameters, bound, report);
            }
            bound.extend(items.item_names());
            bound.extend(index_as.as_deref());
        }

        for branch in &composite.branches {
            if let BodySpec::Section(section) = &branch.body {
                check(section, parameters, bound, report);
            }
        }
        bound.truncate(depth);
    }
}

fn check_list(
    name: Spanned<&str>,
    parameters: &HashMap<&str, &ParameterSpec<'_>>,
    bound: &[&str],
    report: &mut Report<'_>,
) {
    // Inside another map, the name may refer to that map's item.
    if bound.contains(&name.value) {
        return;
    }
    let Some(declared) = parameters.get(name.value) else {
        return;
    };
    if matches!(
        declared.kind,
        ParameterKind::List | ParameterKind::Dir | ParameterKind::Any
    ) {
        return;
    }

    let display_name = sanitize(name.value);
    let kind = describe_kind(declared.kind);
    let message = format!("a map needs a list or a directory, but `{display_name}` is {kind}");
    let help = "the map will fail unless an earlier step returns a list with this name";
    report
        .warning(DiagnosticCode::NotAList, name.span, message)
        .note(declared.name.span, "declared here")
        .help(help);
}
