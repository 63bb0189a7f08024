//! The key `with`, and the parameters that a step refers to by name.
//!
//! In `with: {df: $train, n: 3}`, `df` takes the value of `train`, and `n` is a literal. References
//! are only collected here; `compile::references` checks them once all steps are known.

use std::collections::HashMap;

use dagmar_types::collections::SortedSet;
use dagmar_types::graph::{CompositeMode, StepArgument};
use dagmar_types::template::{Template, is_reference_name};
use dagmar_types::value::Value;

use super::StepKind;
use super::field_reader::{Field, Fields};
use super::parameter::check_parameter_name;
use crate::diagnostic::{DiagnosticCode, Report};
use crate::source::{SourceSpan, Spanned};
use crate::yaml::{View, Yaml, to_value};

/// The keys that can refer to parameters.
const REFERRING_KEYS: [&str; 6] = ["with", "catalog", "env", "message", "show", "at"];
/// How far below such a key a reference can be: `catalog: {put: [NAME]}`.
const REFERENCE_DEPTH_MAX: u32 = 2;

/// Reads `with`, sorted by name. `$name` refers to a parameter, and `$$` escapes the dollar sign.
pub(super) fn read(fields: &Fields<'_>, report: &mut Report<'_>) -> Option<Vec<StepArgument>> {
    let map = fields.get("with")?.map(report)?;
    let mut arguments = Vec::new();
    for (name, value) in map.iter() {
        if !check_parameter_name(name, report) {
            continue;
        }
        arguments.extend(read_entry("with", Field { key: name, value }, report));
    }
    arguments.sort_by(|a, b| a.name().cmp(b.name()));
    Some(arguments)
}

/// Reads a literal or a `$name`. `key` names the enclosing mapping in warnings, such as `with`.
pub(super) fn read_entry(
    key: &str,
    entry: Field<'_>,
    report: &mut Report<'_>,
) -> Option<StepArgument> {
    if !is_reference_or_escape(entry.value) {
        warn_about_literals(key, entry.value, report);
    }
    let value = to_value(entry.value, report)?;
    let name = entry.key.value.to_owned();
    let text = value.as_text().unwrap_or_default();
    Some(match (referenced_name(&text), text.strip_prefix("$$")) {
        (Some(from), _) => StepArgument::Parameter {
            name,
            from: from.to_owned(),
        },
        (None, Some(rest)) => StepArgument::Value {
            name,
            value: Value::text(&format!("${rest}")),
        },
        (None, None) => StepArgument::Value { name, value },
    })
}

fn is_reference_or_escape(value: Yaml<'_>) -> bool {
    let View::Scalar(scalar) = value.view() else {
        return false;
    };
    referenced_name(scalar.text).is_some() || scalar.text.starts_with("$$")
}

/// Warns about text that its author probably expects to be substituted.
fn warn_about_literals(key: &str, yaml: Yaml<'_>, report: &mut Report<'_>) {
    match yaml.view() {
        View::Scalar(scalar) => {
            let text = scalar.text;
            let starts_with_name = text
                .strip_prefix('$')
                .is_some_and(|rest| rest.starts_with(char::is_alphabetic));
            if starts_with_name || Template(text).placeholders().next().is_some() {
                report
                    .warning(
                        DiagnosticCode::LiteralReference,
                        scalar.span,
                        "this text is passed unchanged".to_owned(),
                    )
                    .help(format!(
                        "in `{key}`, only a whole value such as `$name` refers to a parameter"
                    ));
            }
        }
        View::List(list) => {
            for element in list.iter() {
                warn_about_literals(key, element, report);
            }
        }
        View::Map(map) => {
            for (_, member) in map.iter() {
                warn_about_literals(key, member, report);
            }
        }
        View::Invalid => {}
    }
}

/// The name in `$name` or `${name}`, if that is the whole text.
fn referenced_name(text: &str) -> Option<&str> {
    let rest = text.strip_prefix('$')?;
    let braced = rest
        .strip_prefix('{')
        .and_then(|rest| rest.strip_suffix('}'));
    Some(braced.unwrap_or(rest)).filter(|name| is_reference_name(name))
}

/// The names that a step takes from its scope, each with a place where it is written. A name from
/// the file's top-level `env` gets the span `step`.
pub(super) fn references(
    kind: &StepKind<'_>,
    fields: &Fields<'_>,
    step: SourceSpan,
) -> Vec<Spanned<String>> {
    let names: SortedSet<&str> = match kind {
        StepKind::Task(task) => task.referenced_names().collect(),
        StepKind::Wait(wait) => wait.referenced_names().collect(),
        StepKind::Composite(spec) => match &spec.composite.mode {
            CompositeMode::Nested { arguments, .. } | CompositeMode::Dynamic { arguments, .. } => {
                arguments.iter().filter_map(StepArgument::source).collect()
            }
            _ => SortedSet::new(),
        },
        _ => SortedSet::new(),
    };

    if names.is_empty() {
        return Vec::new();
    }
    let mut spans = HashMap::new();
    for field in REFERRING_KEYS.iter().filter_map(|key| fields.get(key)) {
        collect_reference_spans(field.value, REFERENCE_DEPTH_MAX, &mut spans);
    }

    let located = |name: &str| Spanned {
        value: name.to_owned(),
        span: spans.get(name).copied().unwrap_or(step),
    };
    names.into_iter().map(located).collect()
}

/// Records where each name is first referred to, at most `depth` levels below `yaml`.
fn collect_reference_spans<'t>(
    yaml: Yaml<'t>,
    depth: u32,
    spans: &mut HashMap<&'t str, SourceSpan>,
) {
    match yaml.view() {
        View::Scalar(scalar) => {
            let names = Template(scalar.text)
                .placeholders()
                .map(|placeholder| placeholder.name());
            for name in names.chain(referenced_name(scalar.text)) {
                spans.entry(name).or_insert(scalar.span);
            }
        }
        View::List(list) if depth > 0 => {
            for element in list.iter() {
                collect_reference_spans(element, depth - 1, spans);
            }
        }
        View::Map(map) if depth > 0 => {
            for (_, member) in map.iter() {
                collect_reference_spans(member, depth - 1, spans);
            }
        }
        _ => {}
    }
}
