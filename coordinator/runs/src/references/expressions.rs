//! Turns the `result` of a pipeline into a value that means the same in any other run.
//!
//! A result is an expression over the final parameters of its own run, such as `total + count` (see
//! `dagmar_types::run_result`). The parameters are replaced by their values here, and simple
//! operations on plain JSON are carried out. Any other operation stays in the value, and the Python
//! step that receives it carries it out. Like a pickle, it comes with the closest JSON, for steps
//! in other languages.

use std::collections::HashMap;
use std::sync::Arc;

use dagmar_types::error::{Code, Error};
use dagmar_types::limits::REFERENCED_VALUES_BYTES_MAX;
use dagmar_types::python_objects::{self, EXPRESSION_KEY, OBJECT_KEY};
use dagmar_types::run_result;
use dagmar_types::tagged::RESERVED_PREFIX;
use dagmar_types::value::Value;
use serde_json::{Map, Number, Value as Json, json};

/// The JSON form of a value that only Python can compute.
const UNKNOWN_VIEW: &str = "<dagmar: computed in Python>";
/// The keys of all of Dagmar's own encodings start with this.
/// A value must stay well within the depth that JSON parsers accept, also inside a run log.
const DEPTH_MAX: usize = 80;

/// Returns None if the whole result comes from a step that was skipped. A skipped part of a
/// collection becomes null, as it does in `Run.result` in Python.
pub(super) fn evaluate(
    result: &Value,
    parameters: &[(Arc<str>, Value)],
) -> Result<Option<Value>, Error> {
    let by_name = parameters.iter().map(|(name, value)| (&**name, value));
    let mut evaluator = Evaluator {
        parameters: by_name.collect(),
        remaining_bytes: REFERENCED_VALUES_BYTES_MAX,
    };
    let expression = evaluator.parse(result)?;
    let Some(json) = evaluator.evaluate(expression, 0)? else {
        return Ok(None);
    };
    Ok(Some(Value::from_json(&json)))
}

/// The expression for a tuple of these parameters.
pub(super) fn tuple_of(names: &[&str]) -> Value {
    let elements = names
        .iter()
        .map(|name| run_result::parameter(name).to_json());
    Value::from_json(&json!({ EXPRESSION_KEY: "tuple", "of": Json::from_iter(elements) }))
}

/// Whether a step in another language would see a placeholder in this value.
pub(super) fn needs_python(value: &Value) -> bool {
    let seen = python_objects::with_views(value);
    seen.raw_json().contains(UNKNOWN_VIEW)
}

pub(super) fn too_large_error() -> Error {
    let limit = REFERENCED_VALUES_BYTES_MAX >> 20;
    let message = format!("the results exceed the limit of {limit} MiB of JSON for one run");
    Error::new(Code::Usage, message).with_help("return large data as files")
}

fn too_deep_error() -> Error {
    Error::new(Code::Usage, "the result is nested too deeply")
        .with_help("compute the result in a task, instead of in the body of the pipeline")
}

struct Evaluator<'a> {
    parameters: HashMap<&'a str, &'a Value>,
    /// A small result can name a large parameter many times, so each use is charged.
    remaining_bytes: usize,
}

impl Evaluator<'_> {
    fn parse(&mut self, value: &Value) -> Result<Json, Error> {
        let text = value.raw_json();
        let remaining = self.remaining_bytes.checked_sub(text.len());
        self.remaining_bytes = remaining.ok_or_else(too_large_error)?;
        serde_json::from_str(text).map_err(|_| too_deep_error())
    }

    fn evaluate(&mut self, json: Json, depth: usize) -> Result<Option<Json>, Error> {
        if depth > DEPTH_MAX {
            return Err(too_deep_error());
        }
        match json {
            Json::Array(mut items) => {
                for item in &mut items {
                    *item = self.evaluate(item.take(), depth + 1)?.unwrap_or_default();
                }
                Ok(Some(Json::Array(items)))
            }
            Json::Object(fields) if fields.contains_key(EXPRESSION_KEY) => {
                self.evaluate_operation(Json::Object(fields), depth)
            }
            Json::Object(fields) => self.evaluate_fields(fields, depth).map(Some),
            scalar => Ok(Some(scalar)),
        }
    }

    fn evaluate_fields(
        &mut self,
        mut fields: Map<String, Json>,
        depth: usize,
    ) -> Result<Json, Error> {
        // This object was pickled in the body of the pipeline, before its parts had values.
        let links = fields.get("links").and_then(Json::as_array);
        let has_open_parts =
            links.is_some_and(|links| links.iter().any(|link| link.get(EXPRESSION_KEY).is_some()));
        if has_open_parts && let Some(view) = fields.get_mut(OBJECT_KEY) {
            *view = UNKNOWN_VIEW.into();
        }

        for field in fields.values_mut() {
            *field = self.evaluate(field.take(), depth + 1)?.unwrap_or_default();
        }
        Ok(Json::Object(fields))
    }

    fn evaluate_operation(&mut self, mut json: Json, depth: usize) -> Result<Option<Json>, Error> {
        let (Json::String(operation), Json::Array(given)) =
            (json[EXPRESSION_KEY].take(), json["of"].take())
        else {
            return Err(Error::new(Code::BadGraph, "the result is malformed"));
        };

        let mut operands = Vec::new();
        for operand in given {
            match self.evaluate(operand, depth + 2)? {
                Some(value) => operands.push(value),
                None if operation == "tuple" => operands.push(Json::Null),
                None => return Ok(None),
            }
        }

        match (operation.as_str(), &operands[..]) {
            ("parameter", [Json::String(name)]) => self.parameter(name, depth),
            ("failed_indices", [Json::String(name)]) => {
                let failures = self.parameter(name, depth)?;
                failures.map(|list| failed_indices(&list)).transpose()
            }
            _ => match compute(&operation, &operands) {
                Some(value) => Ok(Some(value)),
                None => self.leave_to_python(&operation, operands).map(Some),
            },
        }
    }

    fn parameter(&mut self, name: &str, depth: usize) -> Result<Option<Json>, Error> {
        let Some(value) = self.parameters.get(name).copied() else {
            return Ok(None);
        };
        // The Python SDK moves a long result into a parameter, which then names further ones.
        let json = self.parse(value)?;
        self.evaluate(json, depth + 1)
    }

    fn leave_to_python(&mut self, operation: &str, operands: Vec<Json>) -> Result<Json, Error> {
        let operands = Json::Array(operands);
        let views = self.parse(&python_objects::with_views(&Value::from_json(&operands)))?;
        let view = match operation {
            "tuple" => Some(&views),
            // These read a date, a time or a member of an enum from its text.
            "date" | "datetime" | "member" => views.get(0),
            "getattr" | "getitem" => element(&views[0], &views[1]),
            _ => None,
        };
        let view = view.cloned().unwrap_or_else(|| UNKNOWN_VIEW.into());
        Ok(json!({ OBJECT_KEY: view, EXPRESSION_KEY: operation, "of": operands }))
    }
}

/// The positions in the list of a map's failed items.
fn failed_indices(failures: &Json) -> Result<Json, Error> {
    let failures = failures.as_array().ok_or_else(too_large_error)?;
    Ok(failures.iter().map(|item| item["index"].clone()).collect())
}

/// Carries out an operation, if it is certain that Python would get the same value.
fn compute(operation: &str, operands: &[Json]) -> Option<Json> {
    match (operation, operands) {
        ("getitem", [owner, key]) => element(owner, key).cloned(),
        ("add" | "sub" | "mul", [first, rest @ ..]) => {
            let mut value = first.clone();
            for operand in rest {
                value = arithmetic(operation, value, operand)?;
            }
            Some(value)
        }
        _ => None,
    }
}

fn element<'a>(owner: &'a Json, key: &Json) -> Option<&'a Json> {
    match (owner, key) {
        (Json::Object(fields), Json::String(key)) => {
            let is_plain = !fields.keys().any(|key| key.starts_with(RESERVED_PREFIX));
            is_plain.then(|| fields.get(key))?
        }
        (Json::Array(items), index) => items.get(usize::try_from(index.as_u64()?).ok()?),
        _ => None,
    }
}

fn arithmetic(operation: &str, left: Json, right: &Json) -> Option<Json> {
    match (operation, left, right) {
        ("add", Json::String(left), Json::String(right)) => Some((left + right.as_str()).into()),
        ("add", Json::Array(mut left), Json::Array(right)) => {
            left.extend_from_slice(right);
            Some(Json::Array(left))
        }
        (_, Json::Number(left), Json::Number(right)) if left.is_f64() || right.is_f64() => {
            let value = match operation {
                "add" => left.as_f64()? + right.as_f64()?,
                "sub" => left.as_f64()? - right.as_f64()?,
                _ => left.as_f64()? * right.as_f64()?,
            };
            Number::from_f64(value).map(Json::Number)
        }
        ("add", left, right) => Some(left.as_i64()?.checked_add(right.as_i64()?)?.into()),
        ("sub", left, right) => Some(left.as_i64()?.checked_sub(right.as_i64()?)?.into()),
        (_, left, right) => Some(left.as_i64()?.checked_mul(right.as_i64()?)?.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parameter(name: &str) -> Json {
        run_result::parameter(name).to_json()
    }

    fn evaluated(operation: &str, operands: &[Json]) -> Result<Option<Value>, Error> {
        let parameters = [
            ("n".into(), Value::infer("3")),
            ("long".into(), Value::text(&"x".repeat(1 << 20))),
            ("cycle".into(), run_result::parameter("cycle")),
        ];
        let result = json!({ EXPRESSION_KEY: operation, "of": operands });
        evaluate(&Value::from_json(&result), &parameters)
    }

    #[test]
    fn a_running_total_stays_a_plain_number() {
        let sum = |other| evaluated("add", &[parameter("n"), other]).unwrap();
        assert_eq!(sum(json!(4)), Some(Value::infer("7")));
        assert_eq!(sum(json!(0.5)), Some(Value::infer("3.5")));
        assert_eq!(sum(parameter("skipped")), None);
        assert!(needs_python(&sum(json!(i64::MAX)).unwrap()));
    }

    #[test]
    fn other_languages_see_a_tuple_as_a_list() {
        let tuple = evaluated("tuple", &[parameter("n"), parameter("skipped")]);
        let view = python_objects::with_views(&tuple.unwrap().unwrap());
        assert_eq!(view.raw_json(), "[3, null]");
    }

    #[test]
    fn hostile_results_are_refused() {
        assert!(evaluated("tuple", &[parameter("cycle")]).is_err());
        assert!(evaluated("tuple", &vec![parameter("long"); 1000]).is_err());
    }
}
