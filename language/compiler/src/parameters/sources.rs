//! The sources of parameters: a file, an earlier run, the environment, arguments.
//!
//! `initial_values` calls these functions from the lowest precedence to the highest, and each
//! overwrites the values so far. They skip "converted" parameters, whose text a Python pipeline has
//! already parsed; those arrive through `from_program`.

use std::collections::HashMap;
use std::sync::Arc;

use dagmar_types::collections::SortedMap;
use dagmar_types::markers::has_markers;
use dagmar_types::parameter::{self, PREFIXES};
use dagmar_types::parameter_kind::ParameterKind;
use dagmar_types::reference::{self, ARGUMENT_PREFIX};
use dagmar_types::value::Value;
use serde_json::{Map, Value as Json};

use super::DeclarationIndex;
use super::given_data::named_data;
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::spec::{accepts_input, parse_input, read_typed};
use crate::yaml::{self, View, to_value};

type Values = SortedMap<Arc<str>, Value>;

/// Reads a mapping from names to values, in YAML or JSON.
pub(super) fn from_file(
    text: &str,
    declared: &DeclarationIndex<'_>,
    values: &mut Values,
    report: &mut Report<'_>,
) {
    let Some(tree) = yaml::load(text, report) else {
        return;
    };
    let root = tree.root();
    let map = match root.view() {
        View::Map(map) => map,
        View::Invalid => return,
        View::Scalar(scalar) if scalar.is_null() => return,
        View::List(_) | View::Scalar(_) => {
            let found = root.kind();
            let message =
                format!("a parameters file must be a mapping of names to values, found {found}");
            report.error(DiagnosticCode::WrongType, root.span(), message);
            return;
        }
    };

    // Prefer the JSON reading if the file is JSON: there `1e5` is a number, in YAML a string.
    let json: Map<String, Json> = serde_json::from_str(text).unwrap_or_default();
    for (name, value) in map.iter() {
        if !parameter::is_name(name.value) {
            let message = format!("invalid parameter name `{}`", sanitize(name.value));
            report.error(DiagnosticCode::Declaration, name.span, message);
            continue;
        }

        if declared.is_converted(name.value) {
            continue;
        }
        let exact = json.get(name.value).map(Value::from_json);
        let Some(found) = exact.or_else(|| to_value(value, report)) else {
            continue;
        };

        let typed = read_typed(declared.kind_of(name.value), value, found.clone());
        if let Some(typed) = typed {
            values.insert(name.value.into(), typed);
        } else {
            let message = declared.mismatch_message(name.value, &sanitize(found.raw_json()));
            report.error(DiagnosticCode::ParameterType, value.span(), message);
        }
    }
}

/// Takes recorded values. The declared type may have changed since.
pub(super) fn from_earlier_run(
    inherited: &[(Arc<str>, Value)],
    declared: &DeclarationIndex<'_>,
    values: &mut Values,
    report: &mut Report<'_>,
) {
    for (name, recorded) in inherited {
        // A value that will be replaced must not cause an error, since `-p` is how to fix one.
        if declared.is_converted(name) || declared.is_set_by_caller(name) {
            continue;
        }
        // The new run derives these from its own partition.
        if declared.period_of_bound(name).is_some() {
            continue;
        }
        let kind = declared.kind_of(name);
        let typed = if accepts_input(kind, recorded) {
            Some(recorded.clone())
        } else {
            parse_input(kind, recorded.raw_json())
        };

        match typed {
            // Check the converted value: for a `file` parameter, even a number becomes a path.
            Some(value) if !named_data(kind, &value).is_empty() => {
                report_untrusted_upload(name, report);
            }
            Some(value) => {
                values.insert(name.clone(), value);
            }
            None => {
                let message = declared.mismatch_message(name, &sanitize(recorded.raw_json()));
                let help =
                    format!("the value comes from the earlier run; replace it with `-p {name}=…`");
                report
                    .error(DiagnosticCode::ParameterType, None, message)
                    .help(help);
            }
        }
    }
}

/// Refuses to upload a file that the user did not name: another user may have written the values of
/// an earlier run, and a step may have set the environment.
fn report_untrusted_upload(name: &str, report: &mut Report<'_>) {
    let message = format!(
        "parameter {name} names a local file to upload, which a value from an earlier run or from \
         the environment may not do"
    );
    let help = format!("pass the value yourself, with `-p {name}=…`");
    report
        .error(DiagnosticCode::ParameterType, None, message)
        .help(help);
}

/// Reads `DAGMAR_PRM_name`, and the variables of Magnus and runnable, whose names are lowercased.
pub(super) fn from_environment(
    environment: &[(String, String)],
    declared: &DeclarationIndex<'_>,
    values: &mut Values,
    report: &mut Report<'_>,
) {
    for prefix in PREFIXES {
        for (variable, text) in environment {
            let is_known = |name: &str| declared.find(name).is_some();
            let name = parameter::name_after_prefix(prefix, variable, is_known)
                .filter(|name| parameter::is_name(name) && !declared.is_converted(name));
            let Some(name) = name else { continue };
            let kind = declared.kind_of(&name);
            match kind
                .parse_variable(text)
                .or_else(|| parse_input(kind, text))
            {
                // A marker asks for an upload, so the value is never used. That is an error unless
                // the caller replaces the value anyway.
                Some(value) if has_markers(&value) => {
                    if !declared.is_set_by_caller(&name) {
                        report_untrusted_upload(&name, report);
                    }
                }
                Some(value) => {
                    values.insert(name.into(), value);
                }
                None => {
                    let message =
                        declared.mismatch_message(&name, &format!("\"{}\"", sanitize(text)));
                    let help = format!("the value comes from the environment variable {variable}");
                    report
                        .error(DiagnosticCode::ParameterType, None, message)
                        .help(help);
                }
            }
        }
    }
}

/// Reads `name=value` arguments; a name may occur only once.
pub(super) fn from_arguments(
    arguments: &[String],
    declared: &DeclarationIndex<'_>,
    values: &mut Values,
    report: &mut Report<'_>,
) {
    let mut seen: HashMap<&str, &str> = HashMap::new();
    for argument in arguments {
        let pair = argument.split_once('=');
        let Some((name, text)) = pair.filter(|(name, _)| parameter::is_name(name)) else {
            let message = format!("-p {}: expected name=value", sanitize(argument));
            let help = (pair.is_none() && parameter::is_name(argument))
                .then(|| format!("for example, `-p {argument}=1`"));
            report
                .error(DiagnosticCode::ParameterArgument, None, message)
                .help_if(help);
            continue;
        };

        if let Some(first) = seen.insert(name, text) {
            let first = sanitize(first);
            let text = sanitize(text);
            let message = format!("-p {name} is given twice: {name}={first} and {name}={text}");
            report.error(DiagnosticCode::ParameterArgument, None, message);
            continue;
        }

        if parameter::is_hidden(name) {
            let message = format!(
                "-p {}: names that start with `_` are reserved",
                sanitize(name)
            );
            report.error(DiagnosticCode::ParameterArgument, None, message);
            continue;
        }

        if declared.is_converted(name) {
            continue;
        }
        declared.check_declared(name, report);
        match parse_argument(declared.kind_of(name), text) {
            Some(value) => {
                values.insert(name.into(), value);
            }
            None => {
                let message = declared.mismatch_message(name, &format!("\"{}\"", sanitize(text)));
                report.error(DiagnosticCode::ParameterType, None, message);
            }
        }
    }
}

/// Reads a value, or a reference such as `ref:churn@prod`. `ref::x` stands for the text `ref:x`.
fn parse_argument(kind: ParameterKind, text: &str) -> Option<Value> {
    // Programs, and `run --from` for a deployed pipeline, pass a reference as JSON.
    if reference::is_reference_json(text) {
        return Value::parse(text).ok();
    }
    let Some(rest) = text.strip_prefix(ARGUMENT_PREFIX) else {
        return parse_input(kind, text);
    };
    match rest.strip_prefix(':') {
        Some(literal) => parse_input(kind, &format!("{ARGUMENT_PREFIX}{literal}")),
        None => Some(reference::value_for(rest)),
    }
}

/// Takes typed values from a program. The only coercion is from a number to a string.
pub(super) fn from_program(
    supplied: Option<&Map<String, Json>>,
    declared: &DeclarationIndex<'_>,
    values: &mut Values,
    report: &mut Report<'_>,
) {
    for (name, json) in supplied.into_iter().flatten() {
        if !parameter::is_name(name) {
            let message = format!("invalid parameter name `{}`", sanitize(name));
            report
                .error(DiagnosticCode::ParameterArgument, None, message)
                .help(parameter::NAME_RULE);
            continue;
        }

        declared.check_declared(name, report);
        let kind = declared.kind_of(name);
        let value = Value::from_json(json);
        let typed = match json {
            _ if accepts_input(kind, &value) => Some(value.clone()),
            Json::Number(number) => kind.parse(&number.to_string()),
            _ => None,
        };

        match typed {
            Some(typed) => {
                values.insert(name.as_str().into(), typed);
            }
            None => {
                let message = declared.mismatch_message(name, &sanitize(value.raw_json()));
                report.error(DiagnosticCode::ParameterType, None, message);
            }
        }
    }
}
