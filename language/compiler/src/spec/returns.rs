//! The key `returns`: names and kinds of the values that a task returns.
//!
//! Later steps receive these values as parameters. The `kind` of an entry says how its value is
//! stored, for example as JSON or as a pickled object, and its `type` says how text is parsed.

use std::collections::HashMap;

use dagmar_types::graph::{Function, PythonFunction, Return, ReturnKind, TaskCommand};
use dagmar_types::parameter_kind::ParameterKind;

use super::field_reader::{Field, Fields};
use super::{key_tables, parameter};
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::{SourceSpan, Spanned};
use crate::suggest::did_you_mean;
use crate::yaml::View;

pub(crate) fn read(field: Field<'_>, report: &mut Report<'_>) -> Vec<Return> {
    let mut returns = Vec::new();
    let mut first_seen = HashMap::new();
    for item in field.elements(report) {
        let Some((name, value)) = read_return(item, report) else {
            continue;
        };
        if check_name(name, &mut first_seen, report) {
            returns.push(value);
        }
    }
    returns
}

/// Checks the entries of `kind: object`, which need Python code and a valid Python name.
pub(crate) fn check_objects(
    returns: &[Return],
    field: Option<Field<'_>>,
    function: &Function,
    report: &mut Report<'_>,
) {
    let Some(field) = field else { return };
    for Return { name, kind, .. } in returns {
        if *kind != ReturnKind::Object {
            continue;
        }
        let is_python = matches!(
            function,
            Function::Process(TaskCommand::Python(_) | TaskCommand::Notebook(_))
        );
        if !is_python {
            let message = format!(
                "a shell command cannot return the Python object `{}`",
                sanitize(name)
            );
            let help = "write it to a file and list the file under `catalog`";
            report
                .error(DiagnosticCode::WrongType, field.key.span, message)
                .help(help);
        } else if !PythonFunction::is_identifier(name) {
            let message = format!("invalid Python argument name `{}`", sanitize(name));
            report.error(DiagnosticCode::Declaration, field.key.span, message);
        }
    }
}

/// Reads `rows`, or `{name: rows, kind: json, type: integer}`.
fn read_return<'t>(item: Field<'t>, report: &mut Report<'_>) -> Option<(Spanned<&'t str>, Return)> {
    let View::Map(map) = item.value.view() else {
        return item
            .text(report)
            .map(|name| (name, Return::named(name.value)));
    };

    let fields = Fields::read(map, key_tables::RETURN, "`returns`", report);
    // An invalid kind is None. Reading continues, so that the other keys are checked too.
    let kind = fields
        .get("kind")
        .map_or(Some(ReturnKind::default()), |kind| read_kind(kind, report));
    let name = fields.required("name", "an entry of `returns`", map.span, None, report)?;

    let declared_type = match fields.get("type") {
        Some(field) if kind == Some(ReturnKind::Object) => {
            let message = "`type` cannot be combined with `kind: object`";
            report.error(DiagnosticCode::SynonymousKeys, field.key.span, message);
            return None;
        }
        Some(field) => {
            let declared_type = parameter::read_kind(field, report)?;
            if declared_type.is_data() && kind == Some(ReturnKind::Metric) {
                let message = format!("a metric cannot have `type: {}`", declared_type.as_str());
                report.error(DiagnosticCode::WrongType, field.span(), message);
                return None;
            }
            declared_type
        }
        None => ParameterKind::Any,
    };

    let name = name.text(report)?;
    Some((
        name,
        Return {
            kind: kind?,
            declared_type,
            ..Return::named(name.value)
        },
    ))
}

fn read_kind(field: Field<'_>, report: &mut Report<'_>) -> Option<ReturnKind> {
    let kind = field.text(report)?;
    let known = [
        ReturnKind::Value,
        ReturnKind::Json,
        ReturnKind::Metric,
        ReturnKind::Object,
    ];
    if let Some(known) = known.into_iter().find(|known| known.as_str() == kind.value) {
        return Some(known);
    }

    let message = format!("unknown kind `{}`", sanitize(kind.value));
    let help = did_you_mean(kind.value, known.map(ReturnKind::as_str))
        .unwrap_or_else(|| "omit `kind` to pass on any value".to_owned());
    report
        .error(DiagnosticCode::UnknownType, kind.span, message)
        .help(help);
    None
}

/// Returns whether a name is valid and not yet listed, and reports an error if not.
fn check_name<'t>(
    name: Spanned<&'t str>,
    first_seen: &mut HashMap<&'t str, SourceSpan>,
    report: &mut Report<'_>,
) -> bool {
    if !parameter::check_parameter_name(name, report) {
        return false;
    }
    if let Some(first) = first_seen.insert(name.value, name.span) {
        let message = format!("`returns` lists `{}` twice", sanitize(name.value));
        report
            .error(DiagnosticCode::Declaration, name.span, message)
            .note(first, "first listed here");
        return false;
    }
    true
}
