//! Checks the declared types of the parameters that maps iterate over.

use std::collections::HashMap;

use dagmar_types::parameter_kind::ParameterKind;

use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::Spanned;
use crate::spec::{BodySpec, ParameterSpec, SectionSpec, StepKind, describe_kind};

/// Warns about maps over a parameter whose declared type is neither a list nor a directory.
pub(super) fn check(
    root: &SectionSpec<'_>,
    parameters: &[ParameterSpec<'_>],
    report: &mut Report<'_>,
) {
    let by_name: HashMap<_, _> = parameters
        .iter()
        .map(|parameter| (parameter.name.value, parameter))
        .collect();
    let mut shadowed = Vec::new();
    check_section(root, &by_name, &mut shadowed, report);
}

/// `shadowed` is a stack of the names that enclosing maps define, which hide parameters.
fn check_section<'s>(
    section: &'s SectionSpec<'_>,
    parameters: &HashMap<&str, &ParameterSpec<'_>>,
    shadowed: &mut Vec<&'s str>,
    report: &mut Report<'_>,
) {
    for step in &section.steps {
        let StepKind::Composite(spec) = &step.kind else {
            continue;
        };
        let outer_len = shadowed.len();
        for name in &spec.sources {
            check_list(*name, parameters, shadowed, report);
        }
        if spec.composite.is_map() {
            shadowed.extend(spec.composite.frame_names());
        }

        for body in &spec.bodies {
            if let BodySpec::Section(section) = body {
                check_section(section, parameters, shadowed, report);
            }
        }
        shadowed.truncate(outer_len);
    }
}

fn check_list(
    name: Spanned<&str>,
    parameters: &HashMap<&str, &ParameterSpec<'_>>,
    shadowed: &[&str],
    report: &mut Report<'_>,
) {
    // Inside another map, the name may refer to that map's item.
    if shadowed.contains(&name.value) {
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
