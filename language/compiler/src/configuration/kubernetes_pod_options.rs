//! Type checks for options that are passed through to Kubernetes and Argo.

use serde_json::Value as Json;

use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::spec::field_reader::{Field, describe_value};
use crate::yaml::to_value;

/// The limit of all numeric options, so that they fit the 32-bit integers of Kubernetes.
const NUMBER_MAX: u64 = i32::MAX as u64;

const TOLERATION_KEYS: [&str; 5] = ["key", "operator", "value", "effect", "tolerationSeconds"];
const RESOURCES_KEYS: [&str; 3] = ["requests", "limits", "claims"];

/// The suffixes of Kubernetes quantities, with their factors.
const UNITS: [(&str, f64); 15] = [
    ("n", 1e-9),
    ("u", 1e-6),
    ("m", 1e-3),
    ("k", 1e3),
    ("M", 1e6),
    ("G", 1e9),
    ("T", 1e12),
    ("P", 1e15),
    ("E", 1e18),
    ("Ki", (1_u64 << 10) as f64),
    ("Mi", (1_u64 << 20) as f64),
    ("Gi", (1_u64 << 30) as f64),
    ("Ti", (1_u64 << 40) as f64),
    ("Pi", (1_u64 << 50) as f64),
    ("Ei", (1_u64 << 60) as f64),
];

/// Parses a Kubernetes quantity such as `250m` or `2Gi`.
pub fn quantity(amount: &Json) -> Option<f64> {
    let Some(text) = amount.as_str() else {
        return amount.as_f64();
    };
    let with_unit = UNITS
        .iter()
        .find_map(|(unit, factor)| Some((text.strip_suffix(unit)?, *factor)));
    let (number, factor) = with_unit.unwrap_or((text, 1.0));
    number
        .parse::<f64>()
        .ok()
        .map(|number| number * factor)
        .filter(|value| value.is_finite())
}

/// Reads an option by its name.
pub(super) fn read(field: Field<'_>, report: &mut Report<'_>) -> Option<Json> {
    match field.key.value {
        "parallelism" => field.unsigned(0, NUMBER_MAX, report).map(Json::from),
        "max_workflow_duration_in_seconds" => field.unsigned(1, NUMBER_MAX, report).map(Json::from),
        "labels" | "annotations" | "node_selector" => read_labels(field, report),
        "resources" => read_mapping(field, read_resources_entry, report),
        "tolerations" => {
            let entries = field.elements(report).into_iter();
            let read = |entry| read_mapping(entry, read_toleration_entry, report);
            Some(entries.filter_map(read).collect())
        }
        _ => read_text(field, report),
    }
}

/// Reads each value of a mapping. Keys without a value are left out.
fn read_mapping(
    field: Field<'_>,
    read_entry: fn(Field<'_>, &mut Report<'_>) -> Option<Json>,
    report: &mut Report<'_>,
) -> Option<Json> {
    let mut object = serde_json::Map::new();
    for entry in field.entries(report)? {
        if !entry.is_empty()
            && let Some(value) = read_entry(entry, report)
        {
            object.insert(entry.key.value.to_owned(), value);
        }
    }
    Some(object.into())
}

/// Reads labels. A label without a value, such as `node-role.kubernetes.io/worker:`, gets the empty
/// string.
fn read_labels(field: Field<'_>, report: &mut Report<'_>) -> Option<Json> {
    let mut labels = serde_json::Map::new();
    for entry in field.entries(report)? {
        let name = entry.key.value.to_owned();
        if entry.is_empty() {
            labels.insert(name, "".into());
        } else if let Some(value) = read_text(entry, report) {
            labels.insert(name, value);
        }
    }
    Some(labels.into())
}

fn read_text(field: Field<'_>, report: &mut Report<'_>) -> Option<Json> {
    Some(field.text(report)?.value.into())
}

fn read_toleration_entry(field: Field<'_>, report: &mut Report<'_>) -> Option<Json> {
    match check_key(field, &TOLERATION_KEYS, report)? {
        "tolerationSeconds" => field.unsigned(0, NUMBER_MAX, report).map(Json::from),
        _ => read_text(field, report),
    }
}

fn read_resources_entry(field: Field<'_>, report: &mut Report<'_>) -> Option<Json> {
    match check_key(field, &RESOURCES_KEYS, report)? {
        "claims" => field
            .list(report)
            .and_then(|_| Some(to_value(field.value, report)?.to_json())),
        _ => read_mapping(field, read_quantity, report),
    }
}

fn read_quantity(field: Field<'_>, report: &mut Report<'_>) -> Option<Json> {
    let amount = to_value(field.value, report)?.to_json();
    if quantity(&amount).is_some() {
        return Some(amount);
    }
    let name = sanitize(field.key.value);
    let found = describe_value(field.value);
    let message = format!("`{name}` must be a Kubernetes quantity, found {found}");
    let help = "for example, `cpu: 250m` or `memory: 2Gi`";
    report
        .error(DiagnosticCode::Number, field.span(), message)
        .help(help);
    None
}

/// The key of a field, if it is one of these.
fn check_key<'t>(field: Field<'t>, keys: &[&str], report: &mut Report<'_>) -> Option<&'t str> {
    if keys.contains(&field.key.value) {
        return Some(field.key.value);
    }
    let message = format!("Kubernetes has no key `{}` here", sanitize(field.key.value));
    let help = format!("keys: {}", keys.join(", "));
    report
        .error(DiagnosticCode::UnknownKey, field.key.span, message)
        .help(help);
    None
}
