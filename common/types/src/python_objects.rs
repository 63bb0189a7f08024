//! Python values that JSON cannot hold, and the views that everything but Python sees instead.
//!
//! Such a value is `{"dagmar_object": VIEW, "pickle": …}`, where the view is the closest JSON.
//! These functions take linear time and parse nothing, so the state machine can call them.

use crate::data::DataRef;
use crate::json_list;
use crate::json_scan::Replacer;
use crate::markers::Marker;
use crate::tagged::Tag;
use crate::value::Value;

/// The key of a Python object, which holds its view.
pub const OBJECT_KEY: &str = Tag::Object.key();
/// The key of a value that Python computes from parameters.
pub const EXPRESSION_KEY: &str = Tag::Expression.key();

/// Whether the whole value is a Python object, with or without a view.
pub fn is_object(value: &Value) -> bool {
    value.tag() == Some(Tag::Object)
        || matches!(DataRef::from_value(value), Some(DataRef::Object { .. }))
        || matches!(Marker::from_value(value), Some(Marker::Pickle { .. }))
}

/// Whether [`with_views`] changes a value.
pub fn has_views(value: &Value) -> bool {
    value.has_tag(&[Tag::Object])
}

/// A value with its view in place of each object.
pub fn with_views(value: &Value) -> Value {
    replace_objects(value, |view, _| Value::from_raw_json(view))
}

/// Replaces each object that has a view. `replacement` gets the JSON of the view and of the object.
pub fn replace_objects(value: &Value, mut replacement: impl FnMut(&str, &str) -> Value) -> Value {
    let view_start = r#"{"": "#.len() + OBJECT_KEY.len();
    let mut replacer = Replacer::new(value);
    for (range, object) in value.tagged(&[Tag::Object]) {
        // The fields of an object are separated like the items of a list.
        if let Some(view) = json_list::next(object, view_start as u32) {
            replacer.replace(range, &replacement(&object[view.range()], object));
        }
    }
    replacer.finish()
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
