//! Finds the fields in which two nested values differ, such as `.optim.lr` of a configuration.

use dagmar_run_log::display::describe_value;
use dagmar_types::collections::SortedSet;
use dagmar_types::python_objects::OBJECT_KEY;
use dagmar_types::tagged::RESERVED_PREFIX;
use dagmar_types::value::Value;
use serde_json::{Map, Value as Json};

use crate::compare::Difference;

/// Longer values are compared as a whole, because parsing takes many times their size in memory.
const PARSED_BYTES_MAX: usize = 256 << 10;

/// The innermost parts in which unequal values differ, named by their paths. That of the whole value is empty.
pub(super) fn differing_fields(values: [Option<&Value>; 2]) -> Vec<Difference> {
    let mut found = Vec::new();
    if values
        .iter()
        .flatten()
        .all(|value| value.raw_json().len() <= PARSED_BYTES_MAX)
    {
        let [left, right] = values.map(|value| value.map(Value::to_json));
        compare(String::new(), [left.as_ref(), right.as_ref()], &mut found);
    } else {
        found.push(Difference {
            name: String::new(),
            values: values.map(|value| value.map(describe_value)),
        });
    }
    found
}

fn compare(path: String, sides: [Option<&Json>; 2], found: &mut Vec<Difference>) {
    let values = sides.map(|json| json.map(|json| describe_value(&Value::from_json(json))));
    if values[0] == values[1] {
        return;
    }

    let count_before = found.len();
    // A Python object, such as a dataclass, has its fields in its view.
    match sides.map(|json| json.map(|json| json.get(OBJECT_KEY).unwrap_or(json))) {
        [Some(Json::Object(left)), Some(Json::Object(right))]
            if is_plain(left) && is_plain(right) =>
        {
            for key in SortedSet::from_iter(left.keys().chain(right.keys())) {
                compare(
                    format!("{path}.{key}"),
                    [left.get(key), right.get(key)],
                    found,
                );
            }
        }
        // A list of numbers or texts is easier to read as a whole.
        [Some(Json::Array(left)), Some(Json::Array(right))]
            if left.len() == right.len() && left.iter().any(Json::is_object) =>
        {
            for (index, (left, right)) in left.iter().zip(right).enumerate() {
                compare(format!("{path}[{index}]"), [Some(left), Some(right)], found);
            }
        }
        _ => {}
    }
    // Even values with equal fields can differ: in the order of their keys, or beyond their views.
    if found.len() == count_before {
        found.push(Difference { name: path, values });
    }
}

fn is_plain(object: &Map<String, Json>) -> bool {
    !object.keys().any(|key| key.starts_with(RESERVED_PREFIX))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn differences(left: Json, right: Json) -> Vec<String> {
        let [left, right] = [left, right].map(|json| Value::from_json(&json));
        let found = differing_fields([Some(&left), Some(&right)]).into_iter();
        Vec::from_iter(found.map(|Difference { name, values }| {
            let [left, right] = values.map(|text| text.unwrap_or("none".to_owned()));
            format!("{name} {left} → {right}")
        }))
    }

    #[test]
    fn only_the_innermost_differences_are_named() {
        let left =
            json!({"optim": {"lr": 0.1, "name": "sgd"}, "sizes": [1, 2], "hooks": [{"n": 1}]});
        let right = json!({"optim": {"lr": 0.2}, "sizes": [1, 3], "hooks": [{"n": 2}]});
        assert_eq!(
            differences(left, right),
            [
                ".hooks[0].n 1 → 2",
                ".optim.lr 0.1 → 0.2",
                ".optim.name \"sgd\" → none",
                ".sizes [1, 2] → [1, 3]"
            ]
        );
        assert_eq!(differences(json!(1), json!({})), [" 1 → {}"]);
    }

    #[test]
    fn an_object_is_compared_by_its_view_unless_that_shows_nothing() {
        let object = |rate, pickle| json!({"a": {OBJECT_KEY: {"lr": rate}, "pickle": pickle}});
        assert_eq!(differences(object(1, "x"), object(2, "y")), [".a.lr 1 → 2"]);

        let hidden = differences(object(1, "x"), object(1, "y"));
        assert!(
            hidden.len() == 1 && hidden[0].starts_with(".a "),
            "{hidden:?}"
        );
    }
}
