//! Reads and checks `pass_env`, the list of environment variables that steps get from the user who
//! submits the pipeline.
//!
//! Only the names are known here. The values are added to the graph at submission, in clear text,
//! so a variable that holds a secret must not be passed.

use dagmar_types::graph::{Graph, PassedVariables};

use super::field_reader::Field;
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::{SourceSpan, Spanned};

/// Reads `pass_env` of a file or a step, and adds its names to the inherited ones in `passed`.
pub(super) fn read(field: Field<'_>, passed: &mut PassedVariables, report: &mut Report<'_>) {
    let mut names = Vec::new();
    for name in field.text_elements(report) {
        if check_name(name, report) {
            names.push(name.value.to_owned());
            report
                .passed_names
                .entry(name.value.to_owned())
                .or_insert(name.span);
        }
    }

    let own = PassedVariables::named(names);
    if let Err(error) = own.check_size() {
        report.error(DiagnosticCode::Variable, field.key.span, error.to_string());
        return;
    }
    passed.extend(&own);
}

/// Returns whether the variable may be passed, and reports an error if not.
fn check_name(name: Spanned<&str>, report: &mut Report<'_>) -> bool {
    let inherited = report.inherited_variables.as_ref();
    let is_inherited = inherited.is_some_and(|passed| passed.contains(name.value));
    let help = if !PassedVariables::is_exact_name(name.value) {
        "list exact names, such as `MODEL_NAME`; to set a value, use `env`"
    } else if PassedVariables::is_reserved(name.value) {
        "remove it; Dagmar decides which value each step gets"
    } else if report.is_dynamic && !is_inherited {
        "add it to `pass_env` of the top-level pipeline, since variables are read before steps are \
         generated"
    } else {
        return true;
    };

    let message = format!("`pass_env` cannot pass `{}`", sanitize(name.value));
    report
        .error(DiagnosticCode::Variable, name.span, message)
        .help(help);
    false
}

/// Checks the variables of all steps together: no step may pass what another one keeps secret.
pub(crate) fn check(graph: &Graph, report: &mut Report<'_>) {
    let Some(passed) = graph.passed_variables() else {
        return;
    };
    if let Err(error) = passed.check_size() {
        report.error(
            DiagnosticCode::Variable,
            SourceSpan::default(),
            error.to_string(),
        );
    }

    for task in &graph.tasks {
        for secret in task.secrets.exposed() {
            let Some(name) = passed.holder_of(&task.secrets.source, secret) else {
                continue;
            };
            let span = report.passed_names.get(&name).copied().unwrap_or_default();
            let message = format!("`pass_env` cannot pass `{name}`, which holds a secret");
            let help = "passed values are recorded in clear text; list it only under `secrets`";
            report
                .error(DiagnosticCode::Variable, span, message)
                .help(help);
        }
    }
}
