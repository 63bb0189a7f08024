//! Tests of the schema: it accepts every example, and rejects what the compiler rejects.

use std::path::Path;

use serde_json::{Value as Json, json};

use super::schema;
use crate::diagnostic::Report;
use crate::source::Source;
use crate::yaml;

/// Finds the first violation in a value. Supports only the keywords that [`schema`] uses.
fn violation(root: &Json, schema: &Json, value: &Json, place: &str) -> Option<String> {
    let Some(schema) = schema.as_object() else {
        return (schema == &json!(false)).then(|| format!("{place} is not allowed"));
    };
    let holds = |schema: &Json| violation(root, schema, value, place).is_none();
    let is_of = |name: &Json| is_of(value, name.as_str().unwrap_or_default());
    for (keyword, rule) in schema {
        let found = match keyword.as_str() {
            "$ref" => {
                let path = rule.as_str().and_then(|path| path.strip_prefix('#'));
                let target = path.and_then(|path| root.pointer(path)).expect("it is defined");
                violation(root, target, value, place)
            }
            "type" => {
                let is_one =
                    rule.as_array().map_or_else(|| is_of(rule), |all| all.iter().any(is_of));
                (!is_one).then(|| format!("{place} is no {rule}"))
            }
            "enum" => {
                let is_one = rule.as_array().is_some_and(|all| all.contains(value));
                (!is_one).then(|| format!("{place} is none of {rule}"))
            }
            "minimum" => {
                let is_less = value.as_f64() < rule.as_f64() && value.is_number();
                is_less.then(|| format!("{place} is less than {rule}"))
            }
            "minProperties" => {
                let is_empty = value.as_object().is_some_and(serde_json::Map::is_empty);
                is_empty.then(|| format!("{place} is empty"))
            }
            "required" => value.as_object().and_then(|fields| {
                let mut keys = rule.as_array()?.iter().filter_map(Json::as_str);
                let key = keys.find(|key| !fields.contains_key(*key))?;
                Some(format!("{place} has no {key}"))
            }),
            "allOf" => {
                rule.as_array()?.iter().find_map(|schema| violation(root, schema, value, place))
            }
            "anyOf" => {
                let is_any = rule.as_array().is_some_and(|all| all.iter().any(holds));
                (!is_any).then(|| format!("{place} fits nothing"))
            }
            "if" => {
                let branch = if holds(rule) { schema.get("then") } else { schema.get("else") };
                branch.and_then(|branch| violation(root, branch, value, place))
            }
            "items" => value.as_array().and_then(|items| {
                items.iter().find_map(|item| violation(root, rule, item, &format!("{place}[]")))
            }),
            "properties" => properties(root, schema, value, place),
            "then"
            | "else"
            | "patternProperties"
            | "additionalProperties"
            | "description"
            | "title"
            | "$schema"
            | "definitions" => None,
            other => panic!("unknown keyword {other}"),
        };
        if found.is_some() {
            return found;
        }
    }
    // A mapping with user-defined keys has no `properties`.
    let allows_unknown =
        !schema.contains_key("properties") && schema.contains_key("additionalProperties");
    if allows_unknown { properties(root, schema, value, place) } else { None }
}

fn is_of(value: &Json, name: &str) -> bool {
    match name {
        "integer" => value.is_u64() || value.is_i64(),
        "number" => value.is_number(),
        "string" => value.is_string(),
        "boolean" => value.is_boolean(),
        "array" => value.is_array(),
        "object" => value.is_object(),
        "null" => value.is_null(),
        other => panic!("unknown type {other}"),
    }
}

fn properties(
    root: &Json,
    schema: &serde_json::Map<String, Json>,
    value: &Json,
    place: &str,
) -> Option<String> {
    value.as_object()?.iter().find_map(|(key, value)| {
        let known = schema.get("properties").and_then(|all| all.get(key));
        let rule = match known {
            Some(rule) => rule,
            None if key.starts_with("x-") => return None,
            None => schema.get("additionalProperties")?,
        };
        violation(root, rule, value, &format!("{place}.{key}"))
    })
}

fn check(text: &str) -> Option<String> {
    let source = Source::new("p.yaml", text);
    let mut report = Report::new(&source);
    let tree = yaml::load(text, &mut report).expect("it is YAML");
    let value = yaml::to_value(tree.root(), &mut report).expect("it is a value").to_json();
    let schema = schema();
    violation(&schema, &schema, &value, "file")
}

#[test]
fn every_example_fits_the_schema() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples");
    let entries = std::fs::read_dir(folder).expect("there are examples").flatten();
    let mut count = 0;
    for path in entries.map(|entry| entry.path()).filter(|path| path.is_file()) {
        let text = std::fs::read_to_string(&path).expect("it can be read");
        assert_eq!(check(&text), None, "{}", path.display());
        count += 1;
    }
    assert!(count >= 8, "only {count} examples");
}

#[test]
fn invalid_pipelines_violate_the_schema() {
    #[track_caller]
    fn refused(text: &str, expected: &str) {
        let found = check(text).unwrap_or_default();
        assert!(found.contains(expected), "{found}");
        assert!(crate::lint("p.yaml", text).has_errors(), "the compiler accepts {text}");
    }
    refused("steps: {a: {command: x, retrys: 3}}", "file.steps.a.retrys is not allowed");
    refused("dag: {steps: {a: {command: x, retrys: 3}}}", "file.dag.steps.a.retrys is not allowed");
    refused("steps: {a: {type: map, iterate_on: l, iterate_as: i}}", "has no branch");
    refused("steps: {a: {command: x, needs: b}, b: {command: x}}", "file.steps.a.needs is no");
    refused("steps: {a: {type: taks}}", "file.steps.a.type is none of");
    refused("steps: {}", "file.steps is empty");
    refused("step: {}", "");
}
