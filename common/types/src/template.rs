//! Texts with `${name}` placeholders: catalog names, `env` values, approval messages and times.
//!
//! A placeholder is a name, optionally followed by fields: `${item}`, `${item.city}`. `$${` stands
//! for `${`. Everything else, such as `$name` or `${name:-x}`, is literal text.

use std::borrow::Cow;
use std::cell::{Cell, OnceCell, RefCell};
use std::convert::Infallible;
use std::fmt;
use std::rc::Rc;

use serde_json::Value as Json;
use thiserror::Error;

use crate::artifact::{self, PathPattern, PathPatternError};
use crate::collections::SortedMap;
use crate::data::{self, DataRef, display_path};
use crate::error::sanitize;
use crate::large_value;
use crate::limits::{LARGE_VALUE_BYTES, SUBSTITUTED_BYTES_MAX, TEMPLATE_READ_BYTES_MAX};
use crate::python_objects;
use crate::value::Value;

const OPEN: &str = "${";
const ESCAPED_OPEN: &str = "$${";

/// Finds the value of a parameter.
pub type ValueLookup<'a> = &'a dyn Fn(&str) -> Option<Value>;

/// The values for all templates of one step. Substitution runs inside the state machine, which it
/// must not stall. So each value is parsed only once, and the bytes that are read are limited.
pub struct TemplateValues<'a> {
    lookup: ValueLookup<'a>,
    found: RefCell<SortedMap<String, Rc<FoundValue>>>,
    read_bytes: Cell<usize>,
}

struct FoundValue {
    value: Value,
    /// Whether `value` is only a reference to a large value in the catalog.
    is_large: bool,
    /// `value` as a tree. It is parsed when the first placeholder selects a field.
    json: OnceCell<Json>,
}

/// Every text is a valid template.
#[derive(Clone, Copy, Debug)]
pub struct Template<'t>(pub &'t str);

/// What stands between `${` and `}`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Placeholder<'t>(&'t str);

enum Part<'t> {
    Text(&'t str),
    Placeholder(Placeholder<'t>),
}

/// Why a template has no text.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum TemplateError {
    #[error("parameter `{name}` not found")]
    NoParameter { name: String },
    #[error("the value of `{parent}` has no field `{field}`")]
    NoField { parent: String, field: String },
    #[error("`{0}` is a Python object, which has no text")]
    Object(String),
    #[error("`{0}` is a list or a mapping; select one value, as in `${{item.id}}`")]
    Collection(String),
    #[error("`{0}` is not valid UTF-8, or contains a NUL character")]
    NotText(String),
    #[error("the value of `{0}` is larger than {max} KiB", max = LARGE_VALUE_BYTES >> 10)]
    Large(String),
    #[error("`with` must pass `{0}`, because the variable uses a path or a large value")]
    NotPassed(String),
    #[error("the result is longer than {} KiB", SUBSTITUTED_BYTES_MAX >> 10)]
    TooLong,
    #[error("the step's placeholders read more than {} KiB", TEMPLATE_READ_BYTES_MAX >> 10)]
    ReadsTooMuch,
    #[error("the result `{result}` is invalid: {reason}")]
    Pattern {
        result: String,
        reason: PathPatternError,
    },
}

impl<'a> TemplateValues<'a> {
    pub fn new(lookup: ValueLookup<'a>) -> Self {
        TemplateValues {
            lookup,
            found: RefCell::default(),
            read_bytes: Cell::new(0),
        }
    }

    fn find(&self, name: &str) -> Result<Rc<FoundValue>, TemplateError> {
        if let Some(found) = self.found.borrow().get(name) {
            return Ok(Rc::clone(found));
        }
        let value =
            (self.lookup)(name).ok_or_else(|| TemplateError::NoParameter { name: name.into() })?;
        if value.raw_json().len() > SUBSTITUTED_BYTES_MAX {
            return Err(TemplateError::TooLong);
        }

        self.charge_read(&value)?;
        let value = python_objects::with_views(&value);
        let is_large = large_value::as_reference(&value).is_some();
        let found = Rc::new(FoundValue {
            value,
            is_large,
            json: OnceCell::new(),
        });
        self.found
            .borrow_mut()
            .insert(name.to_owned(), Rc::clone(&found));
        Ok(found)
    }

    /// Counts a value against the limit on the bytes that the step's placeholders may read.
    fn charge_read(&self, value: &Value) -> Result<(), TemplateError> {
        let bytes = self.read_bytes.get() + value.raw_json().len();
        self.read_bytes.set(bytes);
        if bytes > TEMPLATE_READ_BYTES_MAX {
            return Err(TemplateError::ReadsTooMuch);
        }
        Ok(())
    }
}

impl<'t> Template<'t> {
    /// The template that stands for exactly this text.
    pub fn escape(text: &str) -> String {
        text.replace(OPEN, ESCAPED_OPEN)
    }

    /// True if substitution leaves the text as it is.
    pub fn is_plain(self) -> bool {
        !self.0.contains(OPEN)
    }

    pub fn placeholders(self) -> impl Iterator<Item = Placeholder<'t>> {
        self.parts().filter_map(|part| match part {
            Part::Placeholder(placeholder) => Some(placeholder),
            Part::Text(_) => None,
        })
    }

    /// The text with `filler` for each placeholder, for checks before the values are known.
    pub fn filled_with(self, filler: &str) -> Cow<'t, str> {
        if self.is_plain() {
            return self.0.into();
        }
        let Ok(text) = self.render(|_, _| Ok::<_, Infallible>(filler.to_owned()));
        text.into()
    }

    /// A text for people. A file or directory stands for its name.
    pub fn to_message(self, values: &TemplateValues<'_>) -> Result<String, TemplateError> {
        self.substitute(|placeholder| {
            let value = placeholder.select(values)?;
            let described = data::replace_references(&value, |data| match data {
                DataRef::Object { type_name, .. } => Some(Value::text(type_name)),
                _ => data.name().map(|name| Value::text(&display_path(name))),
            });
            Ok(described.unquoted())
        })
    }

    /// A [`PathPattern`] in which each value matches only itself. A file or directory stands for
    /// its name.
    pub fn to_pattern(self, values: &TemplateValues<'_>) -> Result<String, TemplateError> {
        let pattern = self.substitute(|placeholder| {
            let value = placeholder.select(values)?;
            match DataRef::from_value(&value) {
                Some(DataRef::File { name, .. } | DataRef::Dir { name, .. }) => {
                    Ok(artifact::pattern_of_name(&name))
                }
                Some(DataRef::Object { .. }) => Err(TemplateError::Object(placeholder.to_string())),
                None if value.raw_json().starts_with(['[', '{']) => {
                    Err(TemplateError::Collection(placeholder.to_string()))
                }
                None => Ok(artifact::escape_wildcards(&value.unquoted())),
            }
        })?;
        match PathPattern::validate(&pattern) {
            Ok(()) => Ok(pattern),
            Err(reason) => Err(TemplateError::Pattern {
                result: sanitize(&pattern),
                reason,
            }),
        }
    }

    /// The value of an environment variable; None if it needs a value that only a worker can
    /// provide, such as the path of a file.
    pub fn to_variable(self, values: &TemplateValues<'_>) -> Result<Option<String>, TemplateError> {
        let mut is_complete = true;
        let text = self.substitute(|placeholder| {
            let text = placeholder.variable_text(values)?;
            is_complete &= text.is_some();
            Ok(text.unwrap_or_default())
        })?;
        Ok(is_complete.then_some(text))
    }

    /// The value of an environment variable on a worker. `delivered` has the values as the process
    /// sees them, with paths in place of references.
    pub fn to_delivered_variable(
        self,
        values: ValueLookup<'_>,
        delivered: ValueLookup<'_>,
    ) -> Result<String, TemplateError> {
        let values = &TemplateValues::new(values);
        let delivered = &TemplateValues::new(delivered);
        self.substitute(|placeholder| match placeholder.variable_text(values)? {
            Some(text) => Ok(text),
            None => placeholder.text_without_nul(&placeholder.select(delivered)?),
        })
    }

    fn substitute(
        self,
        mut text_of: impl FnMut(Placeholder<'t>) -> Result<String, TemplateError>,
    ) -> Result<String, TemplateError> {
        self.render(|placeholder, length| {
            let text = text_of(placeholder)?;
            if length + text.len() > SUBSTITUTED_BYTES_MAX {
                return Err(TemplateError::TooLong);
            }
            Ok(text)
        })
    }

    /// Replaces each placeholder with what `text_of` returns for it. The second argument of
    /// `text_of` is the length of the result so far.
    fn render<E>(
        self,
        mut text_of: impl FnMut(Placeholder<'t>, usize) -> Result<String, E>,
    ) -> Result<String, E> {
        let mut result = String::new();
        for part in self.parts() {
            match part {
                Part::Text(text) => result += text,
                Part::Placeholder(placeholder) => result += &text_of(placeholder, result.len())?,
            }
        }
        Ok(result)
    }

    fn parts(self) -> impl Iterator<Item = Part<'t>> {
        let mut rest = self.0;
        std::iter::from_fn(move || {
            let (part, length) = if rest.is_empty() {
                return None;
            } else if rest.starts_with(ESCAPED_OPEN) {
                (Part::Text(OPEN), ESCAPED_OPEN.len())
            } else if let Some(placeholder) = Placeholder::at_start_of(rest) {
                (
                    Part::Placeholder(placeholder),
                    OPEN.len() + placeholder.0.len() + 1,
                )
            } else {
                // Literal text up to the next `$`. The first byte may be a `$` that opens nothing.
                let next = rest.bytes().skip(1).position(|byte| byte == b'$');
                let length = next.map_or(rest.len(), |next| next + 1);
                (Part::Text(&rest[..length]), length)
            };
            rest = &rest[length..];
            Some(part)
        })
    }
}

/// True for a name that can follow a `$`: `$5.00` is a price, not a parameter.
pub fn is_reference_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

impl<'t> Placeholder<'t> {
    fn at_start_of(text: &'t str) -> Option<Self> {
        let inner = text.strip_prefix(OPEN)?;
        let end = inner.find(|c: char| !c.is_alphanumeric() && !"_-.".contains(c))?;
        let placeholder = Placeholder(&inner[..end]);
        let is_valid = inner[end..].starts_with('}')
            && is_reference_name(placeholder.name())
            && placeholder.fields().all(|field| !field.is_empty());
        is_valid.then_some(placeholder)
    }

    /// The parameter.
    pub fn name(self) -> &'t str {
        self.0.split_once('.').map_or(self.0, |(name, _)| name)
    }

    fn fields(self) -> impl Iterator<Item = &'t str> {
        self.0.split('.').skip(1)
    }

    /// The parameter or its field. A number selects an element of a list.
    fn select(self, values: &TemplateValues<'_>) -> Result<Value, TemplateError> {
        let value = self.select_stored(values)?;
        if large_value::references_in(&value).is_empty() {
            Ok(value)
        } else {
            Err(TemplateError::Large(self.name().to_owned()))
        }
    }

    /// Like [`Self::select`], but stops at a reference to a large value, and returns that.
    fn select_stored(self, values: &TemplateValues<'_>) -> Result<Value, TemplateError> {
        let name = self.name();
        let found = values.find(name)?;
        let has_fields = name != self.0;
        if !has_fields || found.is_large {
            values.charge_read(&found.value)?;
            return Ok(found.value.clone());
        }

        let mut json = found.json.get_or_init(|| found.value.to_json());
        // The part of the placeholder that leads to `json`, for the error message.
        let mut parent = name;
        for field in self.fields() {
            // A file name that is not UTF-8 is stored as a list of bytes, which is useless as text.
            if field == "name"
                && let Some(data) = DataRef::from_json(json)
                && data.name().is_some_and(|name| name.to_str().is_none())
            {
                return Err(TemplateError::NotText(self.to_string()));
            }

            let child = json
                .get(field)
                .or_else(|| json.get(field.parse::<usize>().ok()?));
            json = child.ok_or_else(|| TemplateError::NoField {
                parent: parent.to_owned(),
                field: field.to_owned(),
            })?;
            parent = &self.0[..parent.len() + 1 + field.len()];
        }
        let selected = Value::from_json(json);
        values.charge_read(&selected)?;
        Ok(selected)
    }

    /// None if the value refers to a file, a directory or a large value.
    fn variable_text(self, values: &TemplateValues<'_>) -> Result<Option<String>, TemplateError> {
        let value = self.select_stored(values)?;
        // Files and directories have names, so data without one is a Python object.
        if data::references_in(&value).any(|data| data.name().is_none()) {
            return Err(TemplateError::Object(self.to_string()));
        }
        let needs_worker = data::references_in(&value).next().is_some()
            || !large_value::references_in(&value).is_empty();
        if needs_worker {
            Ok(None)
        } else {
            self.text_without_nul(&value).map(Some)
        }
    }

    fn text_without_nul(self, value: &Value) -> Result<String, TemplateError> {
        let text = value.unquoted();
        if text.contains('\0') {
            Err(TemplateError::NotText(self.to_string()))
        } else {
            Ok(text)
        }
    }
}

impl fmt::Display for Placeholder<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;

    use super::*;
    use crate::data::{FileContent, FileLocation};
    use crate::ids::Digest;

    fn file(name: &[u8]) -> Value {
        let hash = Digest::of(b"x");
        let location = FileLocation::Blob;
        let content = FileContent {
            hash,
            size: 1,
            is_executable: false,
            location,
        };
        DataRef::File {
            name: OsStr::from_bytes(name).into(),
            content,
        }
        .to_value()
    }

    fn values(name: &str) -> Option<Value> {
        Some(match name {
            "city" => Value::text("Oslo"),
            "item" => Value::infer(r#"{"id": 7, "rate": 1.10, "tags": ["a", "b"]}"#),
            "nested" => Value::text("${city}"),
            "image" => file(b"cats/1.jpg"),
            "odd" => file(b"caf\xe9\n[1].jpg"),
            "large" => large_value::reference(Digest::of(b"x"), 20_000),
            _ => return None,
        })
    }

    #[test]
    fn placeholders_are_replaced_once_and_other_text_stays() {
        for (text, expected) in [
            ("é${city}/${city}é", "éOslo/Osloé"),
            (
                "${item.id} ${item.rate} ${item.tags.1} ${item.tags}",
                r#"7 1.10 b ["a", "b"]"#,
            ),
            ("${nested}", "${city}"),
            ("$${city} $$${city} $$ $", "${city} $${city} $$ $"),
            ("${image} ${image.size}", "cats/1.jpg 1"),
        ] {
            assert_eq!(
                Template(text)
                    .to_message(&TemplateValues::new(&values))
                    .as_deref(),
                Ok(expected)
            );
        }
        for text in [
            "$city ${city",
            "${city:-x} ${a-b} ${#city}",
            "${{ city }} ${} ${1} ${city.}",
        ] {
            assert_eq!(
                Template(text)
                    .to_message(&TemplateValues::new(&values))
                    .as_deref(),
                Ok(text)
            );
        }
    }

    #[test]
    fn an_escaped_text_stands_for_itself() {
        for text in ["${city}", "$${city}", "$$${a}${", "a$"] {
            assert_eq!(
                Template(&Template::escape(text))
                    .to_message(&TemplateValues::new(&values))
                    .as_deref(),
                Ok(text)
            );
        }
    }

    #[test]
    fn a_value_in_a_pattern_matches_only_itself() {
        let pattern = |text: &str, value: &str| {
            let text = Template(text)
                .to_pattern(&TemplateValues::new(&|_| Some(Value::text(value))))
                .unwrap();
            PathPattern::new(&text).unwrap()
        };

        for value in ["*", "?", "[b]", "{b,c}", "\\b", "**"] {
            let literal = pattern("out/${x}", value);
            let glob = pattern("{z,out/${x}}*", value);
            let own = format!("out/{value}");
            assert!(literal.matches(&own) && glob.matches(&own), "{value}");
            assert!(
                !literal.matches("out/b") && !glob.matches("out/b"),
                "{value}"
            );
            assert!(literal.matches(format!("{own}/inner")), "{value}");
            assert_eq!(literal.base(), own);
        }

        let odd = Template("out/${odd}.json")
            .to_pattern(&TemplateValues::new(&values))
            .unwrap();
        let output = OsStr::from_bytes(b"out/caf\xe9\n[1].jpg.json");
        assert!(PathPattern::new(&odd).unwrap().matches(output));
    }

    #[test]
    fn a_pattern_cannot_leave_the_working_directory() {
        for value in ["../x", "/etc/passwd", "a/../..", "", "a\n"] {
            let result =
                Template("${x}").to_pattern(&TemplateValues::new(&|_| Some(Value::text(value))));
            assert!(
                matches!(result, Err(TemplateError::Pattern { .. })),
                "{value:?}"
            );
        }
    }

    #[test]
    fn errors_name_the_value() {
        let error = |text| {
            Template(text)
                .to_pattern(&TemplateValues::new(&values))
                .unwrap_err()
                .to_string()
        };

        assert_eq!(error("${town}"), "parameter `town` not found");
        assert_eq!(
            error("${item.tags.2}"),
            "the value of `item.tags` has no field `2`"
        );
        assert_eq!(
            error("${large.id}"),
            "the value of `large` is larger than 16 KiB"
        );
        assert!(error("${item}").starts_with("`item` is a list or a mapping"));

        let long = Value::text(&"x".repeat(SUBSTITUTED_BYTES_MAX / 2 + 1));
        let result = Template("${x}${x}").to_message(&TemplateValues::new(&|_| Some(long.clone())));
        assert_eq!(result, Err(TemplateError::TooLong));
    }

    #[test]
    fn a_value_is_read_once_and_all_reading_is_limited() {
        let list = format!(
            "[[{}], {}]",
            "[0], ".repeat(15_000) + "1",
            file(b"f").raw_json()
        );
        let list = Value::from_raw_json(list);
        let lookups = Cell::new(0);
        let lookup = |_: &str| {
            lookups.set(lookups.get() + 1);
            Some(list.clone())
        };
        let variable = |text: String| Template(&text).to_variable(&TemplateValues::new(&lookup));

        assert_eq!(
            variable("${p.0.0.0}".repeat(12_000)),
            Ok(Some("0".repeat(12_000)))
        );
        assert_eq!(lookups.get(), 1);

        // Neither of these produces much text.
        assert_eq!(
            variable("${p}".repeat(100)),
            Err(TemplateError::ReadsTooMuch)
        );

        let distinct = (0..100)
            .map(|number| format!("${{p{number}.0.0.0}}"))
            .collect();
        assert_eq!(variable(distinct), Err(TemplateError::ReadsTooMuch));
    }

    #[test]
    fn only_a_worker_knows_the_path_of_a_file() {
        let variable = |text| Template(text).to_variable(&TemplateValues::new(&values));
        assert_eq!(
            variable("${city}/${image.name}"),
            Ok(Some("Oslo/cats/1.jpg".to_owned()))
        );
        assert_eq!(
            (variable("${city} ${image}"), variable("${large}")),
            (Ok(None), Ok(None))
        );
        let delivered = |_: &str| Some(Value::text("/inputs/cats/1.jpg"));
        let text = Template("${image} ${image.name}").to_delivered_variable(&values, &delivered);
        assert_eq!(text.as_deref(), Ok("/inputs/cats/1.jpg cats/1.jpg"));
    }
}
