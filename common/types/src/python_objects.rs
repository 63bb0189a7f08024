//! Python values that JSON cannot hold, and the views that everything but Python sees instead.
//!
//! Such a value is `{"dagmar_object": VIEW, "pickle": …}`, where the view is the closest JSON.
//! These functions take linear time and parse nothing, so the state machine can call them.

use std::ops::Range;

use crate::data::DataRef;
use crate::json_list;
use crate::json_scan::Replacer;
use crate::markers::Marker;
use crate::value::Value;

/// The key of a Python object, which holds its view.
pub const OBJECT_KEY: &str = "dagmar_object";
/// The key of a value that Python computes from parameters.
pub const EXPRESSION_KEY: &str = "dagmar_expression";

/// How an object starts. It cannot match inside a JSON string, where quotes are escaped.
const PREFIX: &str = "{\"dagmar_object\": ";

/// Whether the whole value is a Python object, with or without a view.
pub fn is_object(value: &Value) -> bool {
    value.raw_json().starts_with(PREFIX)
        || matches!(DataRef::from_value(value), Some(DataRef::Object { .. }))
        || matches!(Marker::from_value(value), Some(Marker::Pickle { .. }))
}

/// Whether [`with_views`] changes a value.
pub fn has_views(value: &Value) -> bool {
    value.raw_json().contains(PREFIX)
}

/// A value with its view in place of each object.
pub fn with_views(value: &Value) -> Value {
    replace_objects(value, |view, _| Value::from_raw_json(view))
}

/// Replaces each object that has a view. `replacement` gets the JSON of the view and of the object.
pub fn replace_objects(value: &Value, mut replacement: impl FnMut(&str, &str) -> Value) -> Value {
    let json = value.raw_json();
    let mut replacer = Replacer::new(value);
    let mut from = 0;
    while let Some(FoundObject { object, view }) = find_object(json, from) {
        from = object.end;
        let new_value = replacement(&json[view], &json[object.clone()]);
        replacer.replace(object, &new_value);
    }
    replacer.finish()
}

/// The byte ranges of an object, and of the view inside it.
struct FoundObject {
    object: Range<usize>,
    view: Range<usize>,
}

fn find_object(json: &str, from: usize) -> Option<FoundObject> {
    let start = from + json[from..].find(PREFIX)?;
    let view = json_list::next(json, (start + PREFIX.len()) as u32)?;

    // Skip the fields after the view, which are separated like the items of a list.
    let mut field = view;
    while json.as_bytes()[field.end as usize] == b',' {
        field = json_list::next(json, field.next_cursor)?;
    }
    let closing_brace = field.end as usize;
    Some(FoundObject {
        object: start..closing_brace + 1,
        view: view.range(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn views_replace_objects_at_any_depth() {
        for (value, expected) in [
            (r#"{"dagmar_object": 0.95, "pickle": "gAU="}"#, "0.95"),
            (r#"{"dagmar_object": "a, }"}"#, r#""a, }""#),
            (
                r#"[1, {"a": {"dagmar_object": [1, {"b": 2}], "pickle": {"x": 1}, "links": [{}]}}]"#,
                r#"[1, {"a": [1, {"b": 2}]}]"#,
            ),
            (
                r#"[{"dagmar_object": true, "pickle": ""}, {"dagmar_object": null, "pickle": ""}]"#,
                "[true, null]",
            ),
        ] {
            assert_eq!(
                with_views(&Value::parse(value).unwrap()).raw_json(),
                expected
            );
        }
    }

    #[test]
    fn text_that_looks_like_an_object_stays() {
        let text = Value::text(r#"{"dagmar_object": 1, "pickle": ""}"#);
        assert!(!has_views(&text) && !is_object(&text));
        assert_eq!(with_views(&text), text);
    }
}
