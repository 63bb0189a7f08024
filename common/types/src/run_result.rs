//! The `result` of a pipeline: a value that may contain expressions of a run's final parameters.
//!
//! `sdk/python/src/dagmar/runtime/values.py` defines the encoding.
//!
//! For example, `{"dagmar_expression": "parameter", "of": ["score"]}` stands for the final value of
//! `score`. [`preview`] evaluates simple expressions, so that a result can be shown without Python.

use std::sync::Arc;

use serde_json::{Value as Json, json};

use crate::data::DataRef;
use crate::formatting::format_data;
use crate::python_objects::{EXPRESSION_KEY, OBJECT_KEY};
use crate::tagged::{RESERVED_PREFIX, Tag};
use crate::value::Value;

/// The expression for the final value of a parameter.
pub fn parameter(name: &str) -> Value {
    Value::from_json(&json!({ EXPRESSION_KEY: "parameter", "of": [name] }))
}

/// Whether a whole value is a pickled Python object.
pub fn is_pickle(value: &Value) -> bool {
    value.tag() == Some(Tag::Object)
        || matches!(DataRef::from_value(value), Some(DataRef::Object { .. }))
}

/// The result of a run for display, with descriptions in place of stored data. None if it is
/// longer than `max_bytes`, or if it takes Python to compute it.
pub fn preview(
    result: &Value,
    parameters: &[(Arc<str>, Value)],
    max_bytes: usize,
) -> Option<Value> {
    // Each element takes a byte at least, so this also bounds the work for a hostile result.
    let mut evaluator = Evaluator {
        parameters,
        remaining: max_bytes,
    };
    let value = Value::from_json(&evaluator.evaluate(&result.to_json())?);
    (value.raw_json().len() <= max_bytes).then_some(value)
}

struct Evaluator<'a> {
    parameters: &'a [(Arc<str>, Value)],
    /// How many more elements may be visited.
    remaining: usize,
}

impl Evaluator<'_> {
    fn evaluate(&mut self, json: &Json) -> Option<Json> {
        self.remaining = self.remaining.checked_sub(1)?;
        let fields = match json {
            Json::Array(items) => return items.iter().map(|item| self.evaluate(item)).collect(),
            Json::Object(fields) => fields,
            scalar => return Some(scalar.clone()),
        };

        // An expression that comes from another run has a view, and is shown like an object.
        if let Some(operation) = fields.get(EXPRESSION_KEY)
            && !fields.contains_key(OBJECT_KEY)
        {
            let Json::Array(operands) = self.evaluate(fields.get("of")?)? else {
                return None;
            };
            return self.apply(operation.as_str()?, &operands);
        }

        // A Python object is shown as its view, the closest JSON. Its `links` are parts that were
        // left out of its pickle, and only Python can put those back.
        if let Some(view) = fields.get(OBJECT_KEY) {
            return (!fields.contains_key("links")).then(|| view.clone());
        }
        if let Some(reference) = DataRef::from_json(json) {
            return Some(format_data(&reference).into());
        }

        let mut evaluated = serde_json::Map::new();
        for (key, item) in fields {
            // This is another of Dagmar's encodings, such as a reference to a large value. Give up,
            // so that users do not see its internal fields.
            if key.starts_with(RESERVED_PREFIX) {
                return None;
            }
            evaluated.insert(key.clone(), self.evaluate(item)?);
        }
        Some(Json::Object(evaluated))
    }

    fn apply(&mut self, operation: &str, operands: &[Json]) -> Option<Json> {
        match (operation, operands) {
            ("parameter", [Json::String(name)]) => {
                let (_, value) = self
                    .parameters
                    .iter()
                    .find(|(other, _)| **other == **name)?;
                self.evaluate(&value.to_json())
            }
            ("tuple", items) => Some(items.into()),
            ("optional", [value]) => Some(value.clone()),
            ("getitem" | "getattr", [owner, Json::String(key)]) => owner.get(key).cloned(),
            ("getitem", [owner, index]) => {
                owner.get(usize::try_from(index.as_u64()?).ok()?).cloned()
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn previewed(result: &Json) -> Option<String> {
        let parameters = [
            ("n", json!(3)),
            (
                "best",
                json!({ "dagmar_object": { "score": 0.5 }, "pickle": "" }),
            ),
            ("large", json!({ "dagmar_value": "00", "bytes": 20_000 })),
            ("cycle", parameter("cycle").to_json()),
        ];
        let parameters = parameters.map(|(name, json)| (name.into(), Value::from_json(&json)));
        let preview = preview(&Value::from_json(result), &parameters, 40);
        preview.map(|value| value.raw_json().to_owned())
    }

    #[test]
    fn parameters_and_their_fields_are_evaluated() {
        let [n, best] = ["n", "best"].map(|name| parameter(name).to_json());
        let score = json!({ "dagmar_expression": "getattr", "of": [best, "score"] });
        let result = json!({ "n": n, "scores": [score, null] });
        assert_eq!(
            previewed(&result).unwrap(),
            r#"{"n": 3, "scores": [0.5, null]}"#
        );
    }

    #[test]
    fn other_results_have_no_preview() {
        for name in ["missing", "large", "cycle"] {
            assert_eq!(previewed(&parameter(name).to_json()), None, "{name}");
        }
        assert_eq!(
            previewed(&json!({ "dagmar_expression": "add", "of": [1, 2] })),
            None
        );
        assert_eq!(previewed(&json!("x".repeat(40))), None);
    }
}
