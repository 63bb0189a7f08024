//! The types of parameters, and how they parse text.
//!
//! Values are JSON, but the command line and shell steps supply plain text. The declared type
//! resolves the ambiguity: `42` is a number, unless its parameter has the type `text`.

use jiff::Timestamp;
use jiff::civil::{Date, DateTime};

use crate::data::DataRef;
use crate::markers::Marker;
use crate::python_objects;
use crate::value::Value;

const DATE_BYTES: usize = "2026-12-01".len();

/// The declared type of a parameter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ParameterKind {
    #[default]
    Any,
    Boolean,
    Integer,
    Number,
    Text,
    List,
    Object,
    /// A [`DataRef::File`], which a step gets as a path.
    File,
    /// A [`DataRef::Dir`], which a step gets as a path.
    Dir,
    /// A string such as `2026-12-01`.
    Date,
    /// A string such as `2026-12-01T06:00:00+01:00`, with or without an offset.
    DateTime,
}

impl ParameterKind {
    /// Infers the type of a value.
    pub fn of(value: &Value) -> Self {
        let json = value.raw_json();
        // The first byte of a JSON text gives its type, so a large value need not be parsed.
        match json.as_bytes().first() {
            None | Some(b'n') => ParameterKind::Any,
            Some(b't' | b'f') => ParameterKind::Boolean,
            Some(b'"') => ParameterKind::Text,
            Some(b'[') => ParameterKind::List,
            Some(b'{') if python_objects::is_object(value) => ParameterKind::Any,
            Some(b'{') if crate::reference::is_reference(value) => ParameterKind::Any,
            Some(b'{') => match (DataRef::from_value(value), Marker::from_value(value)) {
                (Some(DataRef::File { .. }), _) => ParameterKind::File,
                (Some(DataRef::Dir { .. }), _) => ParameterKind::Dir,
                (_, Some(Marker::Path { kind, .. })) => kind,
                _ => ParameterKind::Object,
            },
            Some(_) if json.contains(['.', 'e', 'E']) => ParameterKind::Number,
            Some(_) => ParameterKind::Integer,
        }
    }

    /// The keyword in pipeline files.
    pub fn as_str(self) -> &'static str {
        match self {
            ParameterKind::Any => "any",
            ParameterKind::Boolean => "boolean",
            ParameterKind::Integer => "integer",
            ParameterKind::Number => "number",
            ParameterKind::Text => "text",
            ParameterKind::List => "list",
            ParameterKind::Object => "object",
            ParameterKind::File => "file",
            ParameterKind::Dir => "dir",
            ParameterKind::Date => "date",
            ParameterKind::DateTime => "datetime",
        }
    }

    /// Whether values of this type refer to data in the catalog.
    pub fn is_data(self) -> bool {
        matches!(self, ParameterKind::File | ParameterKind::Dir)
    }

    pub fn accepts(self, value: &Value) -> bool {
        match (self, ParameterKind::of(value)) {
            (ParameterKind::Any, _) | (ParameterKind::Number, ParameterKind::Integer) => true,
            // Only Python knows the type of a pickled object, so it passes for anything but a file
            // or a directory.
            (declared, ParameterKind::Any) if python_objects::is_object(value) => {
                !declared.is_data()
            }
            (ParameterKind::Date, _) => value.as_text().is_some_and(|text| is_date(&text)),
            (ParameterKind::DateTime, _) => value.as_text().is_some_and(|text| is_datetime(&text)),
            (declared, found) => declared == found,
        }
    }

    /// Reads a text as this type; None if it does not fit.
    pub fn parse(self, text: &str) -> Option<Value> {
        let value = match (self, text) {
            (ParameterKind::Any, _) => Value::infer(text),
            (ParameterKind::Text, _) => Value::text(text),
            (ParameterKind::Date | ParameterKind::DateTime, _) => Value::infer(text),
            // Python's spelling.
            (ParameterKind::Boolean, "True") => Value::from_raw_json("true"),
            (ParameterKind::Boolean, "False") => Value::from_raw_json("false"),
            _ => Value::parse(text).ok()?,
        };
        self.accepts(&value).then_some(value)
    }

    /// Parses a variable such as `DAGMAR_PRM_x`. Tasks receive strings JSON-quoted, but may write
    /// them unquoted.
    pub fn parse_variable(self, text: &str) -> Option<Value> {
        if self == ParameterKind::Text
            && let Ok(quoted) = Value::parse(text)
            && self.accepts(&quoted)
        {
            return Some(quoted);
        }
        self.parse(text)
    }
}

/// Accepts only `YYYY-MM-DD`, the spelling that every language reads, and that sorts as text.
fn is_date(text: &str) -> bool {
    text.len() == DATE_BYTES
        && text
            .parse::<Date>()
            .is_ok_and(|date| date.to_string() == text)
}

fn is_datetime(text: &str) -> bool {
    let Some((date, time)) = text.split_at_checked(DATE_BYTES) else {
        return false;
    };
    // jiff also accepts a suffix such as `[Europe/Paris]`, which is not RFC 3339.
    is_date(date)
        && time.starts_with(['T', ' '])
        && !time.contains('[')
        && (text.parse::<Timestamp>().is_ok() || text.parse::<DateTime>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_declared_type_decides_how_text_is_parsed() {
        use ParameterKind::{Any, Boolean, Integer, List, Number, Text};
        #[track_caller]
        fn check(kind: ParameterKind, text: &str, expected: Option<&str>) {
            let value = kind.parse(text);
            assert_eq!(
                value.as_ref().map(Value::raw_json),
                expected,
                "{kind:?} {text}"
            );
        }
        check(Text, "1.10", Some("\"1.10\""));
        check(Text, "\"a\"", Some(r#""\"a\"""#));
        check(Any, "1.10", Some("1.10"));
        check(Any, "12e4567", Some("\"12e4567\""));
        check(Number, "12e45", Some("12e45"));
        check(Number, "3", Some("3"));
        check(Integer, "3.0", None);
        check(
            Integer,
            "100000000000000000000001",
            Some("100000000000000000000001"),
        );
        check(Boolean, "True", Some("true"));
        check(Boolean, "yes", None);
        check(List, "[1.10,2]", Some("[1.10, 2]"));
        let date = ParameterKind::Date;
        let datetime = ParameterKind::DateTime;
        for text in ["2026-12-01", "\"2026-12-01\""] {
            check(date, text, Some("\"2026-12-01\""));
        }

        for text in [
            "2026-02-30",
            "20261201",
            "2026-12-1",
            "2026-12-01T00:00:00Z",
        ] {
            check(date, text, None);
        }

        for text in [
            "2026-12-01T06:00:00Z",
            "2026-12-01T06:00:00+01:00",
            "2026-12-01 06:00",
        ] {
            check(datetime, text, Some(&format!("\"{text}\"")));
        }

        for text in [
            "2026-12-01",
            "2026-12-01T25:00:00Z",
            "2026-12-01T06:00[UTC]",
            "now",
        ] {
            check(datetime, text, None);
        }
    }

    #[test]
    fn a_string_in_a_variable_may_be_quoted() {
        let read = |text: &str| {
            ParameterKind::Text
                .parse_variable(text)
                .map(|value| value.unquoted())
        };
        assert_eq!(read("\"Outer\"").as_deref(), Some("Outer"));
        assert_eq!(read("Outer").as_deref(), Some("Outer"));
        assert_eq!(read("1.10").as_deref(), Some("1.10"));
        assert_eq!(read("\"open").as_deref(), Some("\"open"));
    }
}
