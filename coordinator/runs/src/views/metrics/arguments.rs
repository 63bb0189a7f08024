//! Collects the arguments of an attempt: its `with` values, and the items of the maps around it.
//!
//! These values label the rows of metrics and item tables, such as `lr = 0.1` for one item of a
//! sweep. They are only for display: a large value becomes its size, and an expression that needs
//! Python becomes `<computed>`.

use std::cell::Cell;
use std::collections::HashMap;

use dagmar_run_log::{AttemptRecord, FrameRecord, RunRecord};
use dagmar_types::collections::SortedMap;
use dagmar_types::formatting::format_bytes;
use dagmar_types::graph::{Graph, MapItems, StepArgument, Task, is_inside};
use dagmar_types::limits::REPEATED_VALUE_BYTES_MAX;
use dagmar_types::map_items::with_names;
use dagmar_types::parameter::is_hidden;
use dagmar_types::python_objects::{EXPRESSION_KEY, OBJECT_KEY};
use dagmar_types::step_path::wildcard_path;
use dagmar_types::tagged::Tag;
use dagmar_types::value::Value;
use serde_json::Value as Json;

/// How much JSON may be parsed to display one value.
const PARSED_BYTES_MAX: usize = 1 << 20;

/// Finds the stored value of an entry of `with`.
type Lookup<'a> = &'a dyn Fn(&str) -> Option<Value>;

pub(crate) struct Arguments<'a> {
    graph: &'a Graph,
    record: &'a RunRecord,
    /// The frames around the current entry of the run log, outermost first.
    frames: Vec<FrameRecord>,
    /// By the wildcard path of a step: for each composite around it, its items if it is a map.
    maps: HashMap<String, Vec<Option<&'a MapItems>>>,
}

impl<'a> Arguments<'a> {
    pub fn new(graph: &'a Graph, record: &'a RunRecord) -> Self {
        Arguments {
            graph,
            record,
            frames: Vec::new(),
            maps: HashMap::new(),
        }
    }

    /// Must be called with every frame of the run log, in order.
    pub fn enter(&mut self, frame: FrameRecord) {
        self.frames
            .retain(|outer| is_inside(&frame.path, &outer.path));
        self.frames.push(frame);
    }

    /// The arguments of an attempt of the current step, as JSON.
    pub fn of(
        &mut self,
        path: &str,
        task: &Task,
        attempt: Option<&AttemptRecord>,
    ) -> SortedMap<String, String> {
        let mut items = self.items(path);
        // An attempt does not record a value that can be found in the graph, in the items or in the
        // run's parameters.
        let lookup = |name: &str| {
            let recorded = attempt.and_then(|attempt| attempt.parameter(name)).cloned();
            recorded.or_else(|| match task.argument(name)? {
                StepArgument::Value { value, .. } => Some(value.clone()),
                StepArgument::Parameter { from, .. } => items
                    .get(from)
                    .or_else(|| self.record.initial_value(from))
                    .cloned(),
            })
        };

        let visible_arguments = || {
            let all = task.arguments.iter().flatten();
            all.filter(|argument| !is_hidden(argument.name()))
        };
        let named: Vec<_> = visible_arguments()
            .map(StepArgument::name)
            .filter_map(|name| Some((name.to_owned(), display(&lookup(name)?, &lookup))))
            .collect();

        // An item that is passed as an argument appears only under the argument's name.
        items.retain(|name, _| {
            let is_passed =
                visible_arguments().any(|argument| argument.source() == Some(name.as_str()));
            !is_hidden(name) && !is_passed
        });
        items
            .into_iter()
            .map(|(name, item)| (name, for_display(&item)))
            .chain(named)
            .collect()
    }

    /// The items of the maps around a step, by the names that the maps give them. The run log has
    /// only the label of each frame, so the values are inferred from the labels.
    fn items(&mut self, path: &str) -> SortedMap<String, Value> {
        let graph = self.graph;
        let maps = self.maps.entry(wildcard_path(path)).or_insert_with(|| {
            graph
                .composites_around(path)
                .into_iter()
                .map(|composite| composite.items())
                .collect()
        });
        let mut items = SortedMap::new();
        let frames = self
            .frames
            .iter()
            .filter(|frame| is_inside(path, &frame.path));
        // Both have one element for each composite around the step, outermost first.
        for (frame, map) in frames.zip(maps.iter()) {
            // The frame of a reducer has no number.
            let is_item = frame.path.ends_with(|last: char| last.is_ascii_digit());
            if !is_item {
                continue;
            }
            let Some(map) = *map else {
                continue;
            };
            let item = Value::infer(&frame.label);
            for (name, json) in map.bindings(item.raw_json()) {
                items.extend(Value::parse(json).map(|value| (name.to_owned(), value)));
            }
        }
        items
    }
}

/// The JSON of a value as people see it.
pub(super) fn for_display(value: &Value) -> String {
    display(value, &|_| None)
}

fn display(value: &Value, lookup: Lookup<'_>) -> String {
    let text = value.raw_json();
    // An expression can name one parameter any number of times, so lookups count towards the limit.
    let parsed_bytes = Cell::new(text.len());
    let lookup = |name: &str| {
        let value = lookup(name)?;
        parsed_bytes.set(parsed_bytes.get() + value.raw_json().len());
        (parsed_bytes.get() <= PARSED_BYTES_MAX).then_some(value)
    };

    let json = if text.len() <= PARSED_BYTES_MAX && !value.is_plain() {
        replace_markers(with_names(value).to_json(), &lookup).to_string()
    } else {
        text.to_owned()
    };

    if json.len() <= REPEATED_VALUE_BYTES_MAX {
        json
    } else {
        size_placeholder(json.len() as u64).to_string()
    }
}

fn size_placeholder(bytes: u64) -> Json {
    format!("<{}>", format_bytes(bytes)).into()
}

/// Replaces each Python object by its readable form, each large value by its size, and each
/// expression by its result.
fn replace_markers(json: Json, lookup: Lookup<'_>) -> Json {
    let mut fields = match json {
        Json::Array(items) => {
            return items
                .into_iter()
                .map(|item| replace_markers(item, lookup))
                .collect();
        }
        Json::Object(fields) => fields,
        scalar => return scalar,
    };

    if let Some(object) = fields.remove(OBJECT_KEY) {
        return object;
    }
    if fields.contains_key(Tag::LargeValue.key())
        && let Some(bytes) = fields.get("bytes").and_then(Json::as_u64)
    {
        return size_placeholder(bytes);
    }

    if let Some(Json::String(operation)) = fields.remove(EXPRESSION_KEY) {
        let operands = replace_markers(fields.remove("of").unwrap_or_default(), lookup);
        return evaluate(&operation, operands, lookup).unwrap_or_else(|| "<computed>".into());
    }
    fields
        .into_iter()
        .map(|(name, value)| (name, replace_markers(value, lookup)))
        .collect()
}

/// The value of an expression that only selects parts of other values. Any other needs Python.
fn evaluate(operation: &str, operands: Json, lookup: Lookup<'_>) -> Option<Json> {
    match (operation, operands.as_array()?.as_slice()) {
        // Look up only one level: a parameter that names itself would recurse forever.
        ("parameter", [Json::String(name)]) => Some(replace_markers(
            with_names(&lookup(name)?).to_json(),
            &|_| None,
        )),
        ("getattr" | "getitem", [value, Json::String(key)]) => value.get(key).cloned(),
        ("getitem", [value, index]) => value.get(usize::try_from(index.as_u64()?).ok()?).cloned(),
        ("tuple", _) => Some(operands),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn encoded_values_are_shown_as_their_views() {
        let best = json!({ "dagmar_object": { "score": 0.5 }, "pickle": "gAQ=" });
        let lookup = |name: &str| (name == "_best").then(|| Value::from_json(&best));
        let shown = |json: Json| display(&Value::from_json(&json), &lookup);
        let expression = |operation: &str, of: Json| json!({ EXPRESSION_KEY: operation, "of": of });
        let parameter = expression("parameter", json!(["_best"]));
        assert_eq!(shown(json!([best])), r#"[{"score":0.5}]"#);
        assert_eq!(
            shown(expression("getattr", json!([parameter, "score"]))),
            "0.5"
        );
        assert_eq!(
            shown(expression("add", json!([parameter, 1]))),
            r#""<computed>""#
        );

        let file =
            json!({ "dagmar_data": "file", "name": "a.csv", "sha256": "0".repeat(64), "size": 1 });
        assert_eq!(shown(file), r#""a.csv""#);
        assert_eq!(shown(json!("x".repeat(5_000))), r#""<5.0 kB>""#);
    }
}
