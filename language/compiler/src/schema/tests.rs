//! Tests of the schema: it accepts every example, and rejects what the compiler rejects.

use std::path::Path;

use serde_json::{Value as Json, json};

use super::schema;
use crate::diagnostic::Report;
use crate::yaml;

/// Finds the first violation in a value. Supports only the keywords that [`schema`] uses.
fn violation(root: &Json, schema: &Json, value: &Json, location: &str) -> Option<String> {
    let Some(schema) = schema.as_object() else {
        return (schema == &json!(false)).then(|| format!("{location} is not allowed"));
    };
    let is_satisfied = |schema: &Json| violation(root, schema, value, location).is_none();
    let matches_type = |name: &Json| has_type(value, name.as_str().unwrap_or_default());
    for (keyword, rule) in schema {
        let found = match keyword.as_str() {
            "$ref" => {
                let path = rule.as_str().and_then(|path| path.strip_prefix('#'));
                let target = path
                    .and_then(|path| root.pointer(path))
                    .expect("the reference resolves");
                violation(root, target, value, location)
            }
            "type" => {
                let is_match = rule
                    .as_array()
                    .map_or_else(|| matches_type(rule), |all| all.iter().any(matches_type));
                (!is_match).then(|| format!("{location} is no {rule}"))
            }
            "enum" => {
                let is_match = rule.as_array().is_some_and(|all| all.contains(value));
                (!is_match).then(|| format!("{location} is none of {rule}"))
            }
            "minimum" => {
                let is_less = value.as_f64() < rule.as_f64() && value.is_number();
                is_less.then(|| format!("{location} is less than {rule}"))
            }
            "minProperties" => {
                let is_empty = value.as_object().is_some_and(serde_json::Map::is_empty);
                is_empty.then(|| format!("{location} is empty"))
            }
            "required" => value.as_object().and_then(|fields| {
                let mut keys = rule.as_array()?.iter().filter_map(Json::as_str);
                let key = keys.find(|key| !fields.contains_key(*key))?;
                Some(format!("{location} has no {key}"))
            }),
            "allOf" => rule
                .as_array()?
                .iter()
                .find_map(|schema| violation(root, schema, value, location)),
            "anyOf" => {
                let is_any = rule
                    .as_array()
                    .is_some_and(|all| all.iter().any(is_satisfied));
                (!is_any).then(|| format!("{location} fits nothing"))
            }
            "if" => {
                let branch = if is_satisfied(rule) {
                    schema.get("then")
                } else {
                    schema.get("else")
                };
                branch.and_then(|branch| violation(root, branch, value, location))
            }
            "items" => value.as_array().and_then(|items| {
                items
                    .iter()
                    .find_map(|item| violation(root, rule, item, &format!("{location}[]")))
            }),
            "properties" => properties(root, schema, value, location),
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
    let has_free_keys =
        !schema.contains_key("properties") && schema.contains_key("additionalProperties");
    if has_free_keys {
        properties(root, schema, value, location)
    } else {
        None
    }
}

fn has_type(value: &Json, name: &str) -> bool {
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
    location: &str,
) -> Option<String> {
    value.as_object()?.iter().find_map(|(key, value)| {
        let known = schema.get("properties").and_then(|all| all.get(key));
        let rule = match known {
            Some(rule) => rule,
            None if key.starts_with("x-") => return None,
            None => schema.get("additionalProperties")?,
        };
        violation(root, rule, value, &format!("{location}.{key}"))
    })
}

fn check(text: &str) -> Option<String> {
    let mut report = Report::new("p.yaml", text);
    let tree = yaml::load(text, &mut report).expect("valid YAML");
    let value = yaml::to_value(tree.root(), &mut report)
        .expect("a JSON value")
        .to_json();
    let schema = schema();
    violation(&schema, &schema, &value, "file")
}

#[test]
fn every_example_fits_the_schema() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples");
    let entries = std::fs::read_dir(dir).expect("list the examples").flatten();
    let mut count = 0;
    for path in entries
        .map(|entry| entry.path())
        .filter(|path| path.extension() == Some("yaml".as_ref()))
    {
        let text = std::fs::read_to_string(&path).expect("read the example");
        assert_eq!(check(&text), None, "{}", path.display());
        count += 1;
    }
    assert!(count >= 8, "only {count} examples");
}

#[test]
fn invalid_pipelines_violate_the_schema() {
    #[track_caller]
    fn assert_rejected(text: &str, expected: &str) {
        let found = check(text).unwrap_or_default();
        assert!(found.contains(expected), "{found}");
        assert!(
            crate::lint("p.yaml", text).has_errors(),
            "the compiler accepts {text}"
        );
    }
    assert_rejected(
        "steps: {a: {command: x, retrys: 3}}",
        "file.steps.a.retrys is not allowed",
    );
    assert_rejected(
        "dag: {steps: {a: {command: x, retrys: 3}}}",
        "file.dag.steps.a.retrys is not allowed",
    );
    assert_rejected(
        "steps: {a: {type: map, iterate_on: l, iterate_as: i}}",
        "has no branch",
    );
    assert_rejected(
        "steps: {a: {command: x, needs: b}, b: {command: x}}",
        "file.steps.a.needs is no",
    );
    assert_rejected("steps: {a: {type: taks}}", "file.steps.a.type is none of");
    assert_rejected("steps: {}", "file.steps is empty");
    assert_rejected("step: {}", "");
}
