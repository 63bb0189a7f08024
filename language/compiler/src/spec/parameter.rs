//! Declared parameters: either a plain value, or a mapping with type, default and description.
//!
//! `n: 3` is short for `n: {type: integer, default: 3}`. A plain value can itself be a mapping, so
//! the keys of a mapping decide which form it is.

use dagmar_types::parameter_kind::ParameterKind;
use dagmar_types::value::Value;
use dagmar_types::{parameter, reference};
use serde_json::json;

use super::field_reader::{Field, Fields, describe_value};
use super::{confusables, foreign_templates, key_tables};
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::Spanned;
use crate::suggest::{did_you_mean, nearest};
use crate::yaml::{Map, View, Yaml, to_value};

#[derive(Debug)]
pub(crate) struct ParameterSpec<'t> {
    pub(crate) name: Spanned<&'t str>,
    pub(crate) kind: ParameterKind,
    pub(crate) default: Option<Value>,
    pub(crate) description: String,
    pub(crate) choices: Vec<Value>,
}

/// The keys with which a reference selects partitions.
const MAPPING_KEYS: [&str; 2] = ["offset", "window"];

/// The names of types. The first name of each is used in messages; the others are accepted, too.
const KINDS: &[(&str, ParameterKind)] = &[
    ("any", ParameterKind::Any),
    ("boolean", ParameterKind::Boolean),
    ("bool", ParameterKind::Boolean),
    ("integer", ParameterKind::Integer),
    ("int", ParameterKind::Integer),
    ("number", ParameterKind::Number),
    ("float", ParameterKind::Number),
    ("text", ParameterKind::Text),
    ("string", ParameterKind::Text),
    ("str", ParameterKind::Text),
    ("date", ParameterKind::Date),
    ("datetime", ParameterKind::DateTime),
    ("list", ParameterKind::List),
    ("array", ParameterKind::List),
    ("object", ParameterKind::Object),
    ("dict", ParameterKind::Object),
    ("file", ParameterKind::File),
    ("dir", ParameterKind::Dir),
];

/// The type with its article, for messages: `an integer`
pub(crate) fn describe_kind(kind: ParameterKind) -> &'static str {
    match kind {
        ParameterKind::Any => "anything",
        ParameterKind::Boolean => "a boolean",
        ParameterKind::Integer => "an integer",
        ParameterKind::Number => "a number",
        ParameterKind::Text => "a string",
        ParameterKind::Date => "a date such as 2026-12-01",
        ParameterKind::DateTime => "a time such as 2026-12-01T06:00:00Z",
        ParameterKind::List => "a list",
        ParameterKind::Object => "an object",
        ParameterKind::File => "the path of a file",
        ParameterKind::Dir => "the path of a directory",
    }
}

/// Whether a user may give this value. A `file` or a `dir` may be a path or a URL, which the client
/// replaces by a reference when it submits a run.
pub(crate) fn accepts_input(kind: ParameterKind, value: &Value) -> bool {
    // The type of another run's result is checked when the reference to it is resolved.
    if kind.accepts(value) || reference::is_reference(value) {
        return true;
    }
    kind.is_data() && value.as_text().is_some_and(|path| !path.is_empty())
}

/// Reads a text from a user as this type; None if it does not fit.
pub(crate) fn parse_input(kind: ParameterKind, text: &str) -> Option<Value> {
    if !kind.is_data() {
        return kind.parse(text);
    }
    // The values of an earlier run, and those from the API, come as JSON.
    let value = if text.starts_with(['{', '"']) {
        Value::parse(text).unwrap_or_else(|_| Value::text(text))
    } else {
        Value::text(text)
    };
    accepts_input(kind, &value).then_some(value)
}

/// Reads a value as its declared type; None if it does not match. The type also disambiguates plain
/// scalars: `1.10` can be a string, and `1e5` a number. `value` is `yaml` as read without a type.
pub(crate) fn read_typed(kind: ParameterKind, yaml: Yaml<'_>, value: Value) -> Option<Value> {
    match yaml.view() {
        _ if accepts_input(kind, &value) => Some(value),
        View::Scalar(scalar) if scalar.is_plain && !scalar.is_null() => {
            parse_input(kind, scalar.text)
        }
        _ => None,
    }
}

pub(crate) fn read<'t>(field: Field<'t>, report: &mut Report<'_>) -> Vec<ParameterSpec<'t>> {
    let Some(map) = field.map(report) else {
        return Vec::new();
    };
    let mut parameters = Vec::with_capacity(map.len());
    for (name, value) in map.iter() {
        check_templates(value, report);
        if !check_parameter_name(name, report) {
            continue;
        }
        warn_if_reserved(name, report);

        parameters.extend(match value.view() {
            // Read `{defualt: 3}` as a declaration too, so that the typo is reported instead of
            // becoming the value.
            View::Map(map) if is_declaration(map) || is_misspelled(map) => {
                read_declaration(name, map, report)
            }
            // A plain default implies the type: if it is a string, so is `-p version=1.10`.
            _ => to_value(value, report).map(|default| ParameterSpec {
                name,
                kind: ParameterKind::of(&default),
                default: Some(default),
                description: String::new(),
                choices: Vec::new(),
            }),
        });
    }
    confusables::check(parameters.iter().map(|parameter| parameter.name), report);
    parameters
}

fn warn_if_reserved(name: Spanned<&str>, report: &mut Report<'_>) {
    if parameter::is_reserved(name.value) {
        let message = format!(
            "parameter `{}` is not exported to steps because the variable name is reserved",
            name.value
        );
        let help = format!(
            "read it from `DAGMAR_PRM_{}` or from the file `$DAGMAR_PARAMETERS`",
            name.value
        );
        report
            .warning(DiagnosticCode::HiddenParameter, name.span, message)
            .help(help);
    }
}

pub(super) fn check_parameter_name(name: Spanned<&str>, report: &mut Report<'_>) -> bool {
    let is_name = parameter::is_name(name.value);
    if !is_name {
        report.invalid(
            DiagnosticCode::Declaration,
            "parameter name",
            name,
            parameter::NAME_RULE,
        );
    }
    is_name
}

/// True for a declaration, false for a mapping that is itself the value.
fn is_declaration(map: Map<'_>) -> bool {
    let has_default_or_type = map.iter().any(|(key, value)| match key.value {
        "default" => true,
        "type" => is_type_name(value),
        _ => false,
    });
    if has_default_or_type {
        return true;
    }
    let keys: Vec<&str> = map.iter().map(|(key, _)| key.value).collect();
    // Without `ref`, a mapping such as `{window: 7}` is a plain value.
    let is_known = |key: &&str| {
        key_tables::PARAMETER.has(key) && (keys.contains(&"ref") || !MAPPING_KEYS.contains(key))
    };
    !keys.is_empty() && keys.iter().all(is_known)
}

/// True if a mapping has almost the keys of a declaration, which suggests a typo.
fn is_misspelled(map: Map<'_>) -> bool {
    map.iter().any(
        |(key, value)| match nearest(key.value, key_tables::PARAMETER.names()) {
            Some("type") => is_type_name(value),
            Some("default") => true,
            Some("offset" | "window") => map.iter().any(|(key, _)| key.value == "ref"),
            _ => false,
        },
    )
}

fn check_templates(default: Yaml<'_>, report: &mut Report<'_>) {
    if let View::Scalar(scalar) = default.view() {
        foreign_templates::check(scalar, report);
    }
}

fn is_type_name(value: Yaml<'_>) -> bool {
    let scalar = value.as_scalar();
    scalar.is_some_and(|scalar| KINDS.iter().any(|(word, _)| *word == scalar.text))
}

fn read_declaration<'t>(
    name: Spanned<&'t str>,
    map: Map<'t>,
    report: &mut Report<'_>,
) -> Option<ParameterSpec<'t>> {
    let fields = Fields::read(map, key_tables::PARAMETER, "a parameter", report);
    // The type may have to be inferred from the default or the choices, so read those without a type
    // first, and convert them once it is known.
    let untyped_default = match fields.get("default") {
        Some(field) => {
            check_templates(field.value, report);
            Some((field, to_value(field.value, report)?))
        }
        // The typo was reported. Drop the parameter, or its value would be reported as missing too.
        None if fields.has_misspelling_of("default") => return None,
        None => None,
    };

    let untyped_choices = match fields.get("choices") {
        Some(field) => read_choices(field, report)?,
        None => Vec::new(),
    };
    let kind = match (fields.get("type"), &untyped_default) {
        (Some(field), _) => read_kind(field, report)?,
        // The default of a reference, such as `0` or `""`, says little about the results to come.
        (None, _) if fields.get("ref").is_some() => ParameterKind::Any,
        (None, Some((_, value))) => ParameterKind::of(value),
        (None, None) => common_kind(&untyped_choices),
    };

    let choices = untyped_choices
        .into_iter()
        .map(|(yaml, value)| typed_choice(name.value, kind, yaml, value, report))
        .collect::<Option<Vec<Value>>>()?;
    let default = match untyped_default {
        Some((field, value)) => Some(typed_default(
            name.value, kind, field, value, &choices, report,
        )?),
        None => None,
    };

    let default = match fields.get("ref") {
        Some(source) => Some(read_reference(source, &fields, kind, default, report)?),
        None => {
            reject_mapping_keys(&fields, report);
            default
        }
    };

    let description = fields.text("description", report);
    Some(ParameterSpec {
        name,
        kind,
        default,
        description: description.map_or_else(String::new, |text| text.value.to_owned()),
        choices,
    })
}

/// The reference as a value. `compile::result_references` checks it once the partitions are known.
fn read_reference(
    source: Field<'_>,
    fields: &Fields<'_>,
    kind: ParameterKind,
    default: Option<Value>,
    report: &mut Report<'_>,
) -> Option<Value> {
    let mut json = reference::value_for(source.text(report)?.value).to_json();
    for key in MAPPING_KEYS {
        if let Some(field) = fields.get(key) {
            json[key] = to_value(field.value, report)?.to_json();
        }
    }
    if let Some(default) = default {
        json["default"] = match default.as_text() {
            // Inside another value, a path needs this marker to be uploaded.
            Some(path) if kind.is_data() => json!({ "dagmar_path": path, "kind": kind.as_str() }),
            _ => default.to_json(),
        };
    }
    Some(Value::from_json(&json))
}

fn reject_mapping_keys(fields: &Fields<'_>, report: &mut Report<'_>) {
    for field in MAPPING_KEYS.iter().filter_map(|key| fields.get(key)) {
        let message = format!("`{}` needs `ref`", field.key.value);
        report
            .error(DiagnosticCode::Declaration, field.key.span, message)
            .help("name the pipeline whose partitions it selects: `ref: NAME`");
    }
}

/// The type that all choices have, if they agree.
fn common_kind(choices: &[(Yaml<'_>, Value)]) -> ParameterKind {
    let mut kinds = choices.iter().map(|(_, value)| ParameterKind::of(value));
    let first = kinds.next().unwrap_or_default();
    if kinds.all(|kind| kind == first) {
        first
    } else {
        ParameterKind::default()
    }
}

fn typed_choice(
    name: &str,
    kind: ParameterKind,
    yaml: Yaml<'_>,
    value: Value,
    report: &mut Report<'_>,
) -> Option<Value> {
    if kind.is_data() {
        let message = format!("a `{}` parameter cannot have `choices`", kind.as_str());
        report.error(DiagnosticCode::ParameterType, yaml.span(), message);
        return None;
    }

    let typed = read_typed(kind, yaml, value);
    if typed.is_none() {
        let expected = describe_kind(kind);
        let found = describe_value(yaml);
        let message = format!("the choices of parameter {name} must be {expected}, found {found}");
        report.error(DiagnosticCode::ParameterType, yaml.span(), message);
    }
    typed
}

fn typed_default(
    name: &str,
    kind: ParameterKind,
    field: Field<'_>,
    value: Value,
    choices: &[Value],
    report: &mut Report<'_>,
) -> Option<Value> {
    let Some(typed) = read_typed(kind, field.value, value) else {
        let is_time = matches!(kind, ParameterKind::Date | ParameterKind::DateTime);
        let found = if is_time {
            describe_value(field.value)
        } else {
            field.value.kind().into()
        };
        let expected = describe_kind(kind);
        let message = format!("the default of parameter {name} must be {expected}, found {found}");
        report.error(DiagnosticCode::ParameterType, field.span(), message);
        return None;
    };

    if let Some(problem) = check_choice(choices, &typed) {
        let message = format!("the default of parameter {name} {problem}");
        report.error(DiagnosticCode::ParameterType, field.span(), message);
        return None;
    }
    Some(typed)
}

fn read_choices<'t>(field: Field<'t>, report: &mut Report<'_>) -> Option<Vec<(Yaml<'t>, Value)>> {
    let list = field.list(report)?;
    if list.is_empty() {
        report.error(DiagnosticCode::Empty, field.key.span, "`choices` is empty");
        return None;
    }
    list.iter()
        .map(|yaml| Some((yaml, to_value(yaml, report)?)))
        .collect()
}

/// The end of a message, if `choices` does not allow the value: `must be one of a, b, found "c"`.
pub(crate) fn check_choice(choices: &[Value], value: &Value) -> Option<String> {
    if reference::is_reference(value) {
        return None;
    }
    if choices.is_empty() || choices.iter().any(|choice| is_same_choice(choice, value)) {
        return None;
    }
    let all: Vec<String> = choices
        .iter()
        .map(|choice| sanitize(&choice.unquoted()))
        .collect();
    Some(format!(
        "must be one of {}, found {}",
        all.join(", "),
        sanitize(value.raw_json())
    ))
}

/// `1` and `1.0` are the same choice. Two integers are compared exactly.
fn is_same_choice(a: &Value, b: &Value) -> bool {
    if a == b {
        return true;
    }
    if ParameterKind::of(a) == ParameterKind::Integer
        && ParameterKind::of(b) == ParameterKind::Integer
    {
        return false;
    }
    match (a.raw_json().parse::<f64>(), b.raw_json().parse::<f64>()) {
        (Ok(a), Ok(b)) => a == b,
        _ => false,
    }
}

pub(super) fn read_kind(field: Field<'_>, report: &mut Report<'_>) -> Option<ParameterKind> {
    let word = field.text(report)?;
    if let Some((_, kind)) = KINDS.iter().find(|(known, _)| *known == word.value) {
        return Some(*kind);
    }
    let message = format!("unknown parameter type `{}`", sanitize(word.value));
    let help = did_you_mean(word.value, KINDS.iter().map(|(known, _)| *known));
    let all =
        "expected one of: any, boolean, integer, number, text, date, datetime, list, object, file, dir".to_owned();
    report
        .error(DiagnosticCode::Declaration, word.span, message)
        .help(help.unwrap_or(all));
    None
}
