//! The JSON Schema of pipeline files, for editors. Its keys come from the tables that the compiler
//! reads, and its descriptions from the documentation.

use serde_json::{Map, Value as Json, json};

use crate::doc_tables::describe;
use crate::spec::key_tables::{self, Keys};

/// The definitions of steps, each with its types.
const STEPS: [(&str, Keys, &[&str]); 10] = [
    ("task", key_tables::TASK, &["task"]),
    ("map", key_tables::MAP, &["map"]),
    ("parallel", key_tables::PARALLEL, &["parallel"]),
    ("conditional", key_tables::CONDITIONAL, &["conditional"]),
    ("loop", key_tables::LOOP, &["loop"]),
    ("file", key_tables::FILE, &["dag"]),
    ("use", key_tables::USE, &["section"]),
    ("stub", key_tables::STUB, &["stub", "as-is"]),
    ("approval", key_tables::APPROVAL, &["approval"]),
    ("terminal", key_tables::TERMINAL, &["success", "fail"]),
];

/// Returns the schema in draft 7, which all editors support.
pub fn schema() -> Json {
    let mut definitions = Map::new();
    let mut types: Vec<Json> = Vec::new();
    for (name, keys, kinds) in STEPS {
        definitions.insert(name.to_owned(), mapping_schema(name, keys));
        let is_type = json!({"properties": {"type": {"enum": kinds}}});
        // Without a type, a step is a task.
        let condition = match name {
            "task" => is_type,
            _ => json!({"required": ["type"], "properties": is_type["properties"]}),
        };
        types.push(json!({"if": condition, "then": reference(name)}));
    }
    let names: Vec<&str> = key_tables::TYPES.iter().copied().chain(["as-is"]).collect();
    definitions.insert(
        "step".to_owned(),
        json!({"type": "object", "properties": {"type": {"enum": names}}, "allOf": types}),
    );
    let steps = json!({
        "type": "object",
        "minProperties": 1,
        "patternProperties": {"^x-": true},
        "additionalProperties": reference("step"),
    });
    definitions.insert("steps".to_owned(), steps);
    for (name, keys) in [
        ("pipeline", key_tables::PIPELINE),
        ("section", key_tables::SECTION),
        ("retry", key_tables::RETRY),
        ("backoff", key_tables::BACKOFF),
        ("resources", key_tables::RESOURCES),
        ("source", key_tables::SECRETS),
        ("return", key_tables::RETURN),
        ("schedule", key_tables::SCHEDULE),
        ("catalog", key_tables::CATALOG),
        ("python", key_tables::PYTHON),
    ] {
        definitions.insert(name.to_owned(), mapping_schema(name, keys));
    }
    json!({
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": "A pipeline of Dagmar",
        "type": "object",
        "if": {"required": ["dag"]},
        "then": {"properties": {"dag": reference("pipeline")}},
        "else": reference("pipeline"),
        "definitions": definitions,
    })
}

fn reference(name: &str) -> Json {
    json!({"$ref": format!("#/definitions/{name}")})
}

/// A mapping with the keys of one table.
fn mapping_schema(name: &str, keys: Keys) -> Json {
    let is_step = keys.known.contains(&"next");
    let foreign = key_tables::EXECUTOR_OVERRIDE_KEYS.iter().filter(|_| is_step);
    let properties = keys.known.iter().chain(foreign).map(|key| {
        let mut value = value_schema(name, key);
        if let (Some(fields), Some(text)) =
            (value.as_object_mut(), describe(key, name == "pipeline"))
        {
            fields.insert("description".to_owned(), text.into());
        }
        ((*key).to_owned(), value)
    });
    let required: &[&str] = match name {
        "pipeline" | "section" => &["steps"],
        "task" => &["command"],
        "map" => &["iterate_on", "iterate_as", "branch"],
        _ => &[],
    };
    json!({
        "type": "object",
        "properties": properties.collect::<Map<_, _>>(),
        "required": required,
        "patternProperties": {"^x-": true},
        "additionalProperties": keys.allows_unknown,
    })
}

/// The schema of a key's value. Unlisted keys accept anything, so a new key needs no entry here.
fn value_schema(owner: &str, key: &str) -> Json {
    let text = || json!({"type": ["string", "number", "boolean"]});
    let texts = || json!({"type": "array", "items": text()});
    let either = |a: Json, b: Json| json!({"anyOf": [a, b]});
    let groups = || json!({"type": "object", "additionalProperties": reference("section")});
    match (owner, key) {
        ("pipeline", "schedule") => either(text(), reference("schedule")),
        ("pipeline", "secrets") => annotatable_reference("source"),
        ("task", "secrets") => texts(),
        ("task", "command") => either(text(), texts()),
        ("task", "catalog") => annotatable_reference("catalog"),
        ("task", "resources") => annotatable_reference("resources"),
        ("task", "retry") => either(json!({"type": "integer"}), reference("retry")),
        ("task", "returns") => {
            json!({"type": "array", "items": either(text(), reference("return"))})
        }
        ("retry", "backoff") => either(text(), reference("backoff")),
        ("return", "type") | ("python", "lockfile") => text(),
        ("python", "requirements") => either(text(), texts()),
        (_, "python") => either(text(), reference("python")),
        ("return", "kind") => json!({"enum": ["json", "object", "metric"]}),
        ("conditional", "default") => either(reference("section"), json!({"type": "null"})),
        (_, "warm") => either(json!({"type": "boolean"}), texts()),
        (_, "steps") => annotatable_reference("steps"),
        (_, "branch") => annotatable_reference("section"),
        (_, "branches" | "sections") => groups(),
        (_, "env" | "with" | "parameters" | "requires") => json!({"type": "object"}),
        (_, "needs" | "get" | "put" | "varies" | "keep" | "reads") => texts(),
        (_, "enabled" | "fail_fast" | "exclusive" | "idempotent") => json!({"type": "boolean"}),
        (_, "optional" | "store_copy" | "cache") => json!({"type": "boolean"}),
        (_, "max_attempts" | "max_parallel" | "max_iterations") => {
            json!({"type": "integer", "minimum": 1})
        }
        (_, "priority") => json!({"type": "integer"}),
        (_, "container") => either(text(), json!({"type": "null"})),
        (
            _,
            "name" | "description" | "start_at" | "next" | "on_failure" | "when" | "working_dir"
            | "version" | "timeout" | "max_time" | "time_limit" | "mutex" | "iterate_on"
            | "iterate_as" | "index_as" | "parameter" | "break_on" | "use" | "dag_definition",
        ) => text(),
        _ => json!({}),
    }
}

/// A reference that can carry a description; editors ignore one that is next to `$ref`.
fn annotatable_reference(name: &str) -> Json {
    json!({"allOf": [reference(name)]})
}

#[cfg(test)]
mod tests;
