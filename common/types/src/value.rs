//! Values of parameters: JSON text in the format of Python's `json.dumps`.
//!
//! All values have this one canonical spacing and escaping: `{"a":[1,2]}` is kept as `{"a": [1,
//! 2]}`. So they can be compared and hashed as text. A value also knows where it has
//! [tagged](crate::tagged) objects, such as references to stored data.

use std::cmp::Ordering;
use std::fmt::{self, Write as _};
use std::hash::{Hash, Hasher};
use std::ops::Range;
use std::sync::Arc;

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};
use serde::de::{Deserialize, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use crate::tagged::{self, Tag, TaggedObject};

/// Whitespace as JSON allows it around values.
const JSON_WHITESPACE: [char; 4] = [' ', '\t', '\n', '\r'];

/// One JSON value as text. Spacing and escapes are those of `json.dumps`; numbers keep their
/// digits, so that `1.10` is still `1.10` when a shell sees it.
///
/// The state machine passes values on without parsing them.
#[derive(Clone)]
pub struct Value(Content);

#[derive(Clone)]
enum Content {
    Plain(Arc<str>),
    Tagged(Arc<(Arc<str>, Box<[TaggedObject]>)>),
}

impl Value {
    /// Parses JSON text.
    pub fn parse(json: &str) -> Result<Self, serde_json::Error> {
        serde_json::from_str::<ValidJson>(json)?;
        Ok(Value::from_raw_json(canonicalize(json)))
    }

    /// Parses a value of a run log. It can be too deep for [`Value::parse`], since maps nest values.
    pub fn parse_recorded(json: &str) -> Result<Self, serde_json::Error> {
        serde_json::from_str::<IgnoredAny>(json)?;
        Ok(Value::from_raw_json(canonicalize(json)))
    }

    /// Whether [`Value::parse`] accepts a text.
    pub fn is_valid(json: &str) -> bool {
        serde_json::from_str::<ValidJson>(json).is_ok()
    }

    pub fn from_json(json: &serde_json::Value) -> Self {
        Value::from_raw_json(canonicalize(&json.to_string()))
    }

    /// Infers the type of a text that has no declared one, such as `-p name=text` or a line in
    /// `$DAGMAR_OUTPUT`: JSON, or else the text itself.
    ///
    /// A number with an exponent must have a sign there (`1e-5`), because `12e4567` is more likely
    /// a part of a hash.
    pub fn infer(text: &str) -> Self {
        let json = text.trim_matches(JSON_WHITESPACE);
        let is_number = json.starts_with(|first: char| first == '-' || first.is_ascii_digit());
        if is_number
            && let Some((_, power)) = json.split_once(['e', 'E'])
            && !power.starts_with(['+', '-'])
        {
            return Value::text(text);
        }
        Value::parse(json).unwrap_or_else(|_| Value::text(text))
    }

    /// A JSON string with this content.
    pub fn text(text: &str) -> Self {
        let mut json = String::with_capacity(text.len() + 2);
        write_json_string(text, &mut json);
        Value(Content::Plain(json.into()))
    }

    /// Wraps text that is already canonical, such as the result of [`Value::raw_json`].
    pub fn from_raw_json(text: impl Into<Arc<str>>) -> Self {
        let text = text.into();
        let tagged = tagged::find(&text);
        if tagged.is_empty() {
            Value(Content::Plain(text))
        } else {
            Value(Content::Tagged(Arc::new((text, tagged.into()))))
        }
    }

    /// The value as JSON text.
    pub fn raw_json(&self) -> &str {
        match &self.0 {
            Content::Plain(text) => text,
            Content::Tagged(tagged) => &tagged.0,
        }
    }

    /// The tag, if the whole value is a tagged object.
    pub fn tag(&self) -> Option<Tag> {
        Tag::of(self.raw_json())
    }

    /// Whether it has no tagged objects.
    pub fn is_plain(&self) -> bool {
        matches!(self.0, Content::Plain(_))
    }

    pub fn has_tag(&self, tags: &[Tag]) -> bool {
        self.tagged(tags).next().is_some()
    }

    /// The places and texts of the objects with these tags, without those inside another of them.
    pub fn tagged<'a>(&'a self, tags: &'a [Tag]) -> impl Iterator<Item = (Range<usize>, &'a str)> {
        let all = match &self.0 {
            Content::Plain(_) => &[][..],
            Content::Tagged(tagged) => &tagged.1,
        };
        let mut end = 0;
        all.iter().filter_map(move |object| {
            let range = object.range();
            if !tags.contains(&object.tag) || range.start < end {
                return None;
            }
            end = range.end;
            Some((range.clone(), &self.raw_json()[range]))
        })
    }

    /// Pointer equality, for when comparing long texts would be too slow.
    pub fn ptr_eq(&self, other: &Value) -> bool {
        std::ptr::eq(self.raw_json(), other.raw_json())
    }

    /// Parses the value into a tree. The tree can take 50 times as much memory as the text, so a
    /// daemon must check the length of the text first.
    pub fn to_json(&self) -> serde_json::Value {
        serde_json::from_str(self.raw_json()).unwrap_or(serde_json::Value::Null)
    }

    /// The value for users and shells: a string without quotes, anything else as JSON text.
    pub fn unquoted(&self) -> String {
        self.as_text().unwrap_or_else(|| self.raw_json().to_owned())
    }

    /// The content of a JSON string; None for any other value.
    pub fn as_text(&self) -> Option<String> {
        if !self.raw_json().starts_with('"') {
            return None;
        }
        serde_json::from_str(self.raw_json()).ok()
    }
}

// The tagged objects follow from the text, so only that is compared, shown and stored.
impl PartialEq for Value {
    fn eq(&self, other: &Value) -> bool {
        self.ptr_eq(other) || self.raw_json() == other.raw_json()
    }
}

impl Eq for Value {}

impl Ord for Value {
    fn cmp(&self, other: &Value) -> Ordering {
        self.raw_json().cmp(other.raw_json())
    }
}

impl PartialOrd for Value {
    fn partial_cmp(&self, other: &Value) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Hash for Value {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.raw_json().hash(hasher);
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Value").field(&self.raw_json()).finish()
    }
}

impl Encode for Value {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        self.raw_json().encode(encoder)
    }
}

impl<Context> Decode<Context> for Value {
    fn decode<D: Decoder<Context = Context>>(decoder: &mut D) -> Result<Self, DecodeError> {
        Arc::<str>::decode(decoder).map(Value::from_raw_json)
    }
}

bincode::impl_borrow_decode!(Value);

/// Accepts what [`serde_json::Value`] accepts, without building a tree. Serde's `IgnoredAny` would
/// check neither the depth nor the escapes.
struct ValidJson;

impl<'de> Deserialize<'de> for ValidJson {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ValidJson)
    }
}

impl<'de> Visitor<'de> for ValidJson {
    type Value = ValidJson;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("any valid JSON value")
    }

    fn visit_unit<E>(self) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_str<E>(self, _: &str) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self, A::Error> {
        while items.next_element::<ValidJson>()?.is_some() {}
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self, A::Error> {
        while fields.next_entry::<ValidJson, ValidJson>()?.is_some() {}
        Ok(self)
    }
}

/// Changes spacing and escapes of valid JSON to those of `json.dumps`: `, ` and `: `, non-ASCII
/// escaped. Everything else is copied, so that no number is rounded.
fn canonicalize(json: &str) -> String {
    let mut out = String::with_capacity(json.len());
    let bytes = json.as_bytes();
    // `json[..copied]` is already in `out`. Text that needs no change is skipped with `continue`,
    // and copied in one piece before the next change.
    let mut copied = 0;
    let mut position = 0;
    while let Some(byte) = bytes.get(position) {
        let start = position;
        position += 1;
        match byte {
            b'"' => {
                position = start + string_length(&json[start..]);
                let text: String = serde_json::from_str(&json[start..position]).unwrap_or_default();
                out.push_str(&json[copied..start]);
                write_json_string(&text, &mut out);
            }
            b',' | b':' if bytes.get(position) == Some(&b' ') => {
                position += 1;
                continue;
            }
            b',' | b':' => out.extend([&json[copied..position], " "]),
            b' ' | b'\t' | b'\n' | b'\r' => out.push_str(&json[copied..start]),
            _ => continue,
        }
        copied = position;
    }
    out + &json[copied..]
}

/// The length of the JSON string at the start of `json`, quotes included.
fn string_length(json: &str) -> usize {
    let mut is_escaped = false;
    for (index, byte) in json.bytes().enumerate().skip(1) {
        if byte == b'"' && !is_escaped {
            return index + 1;
        }
        is_escaped = byte == b'\\' && !is_escaped;
    }
    json.len()
}

fn write_json_string(text: &str, out: &mut String) {
    out.push('"');
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\u{8}' => out.push_str("\\b"),
            '\u{c}' => out.push_str("\\f"),
            ' '..='~' => out.push(c),
            _ => {
                // JSON writes a character beyond U+FFFF as a surrogate pair.
                for unit in c.encode_utf16(&mut [0; 2]) {
                    let _ = write!(out, "\\u{unit:04x}");
                }
            }
        }
    }
    out.push('"');
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_random::Random;

    #[track_caller]
    fn check(input: &str, expected: &str) {
        assert_eq!(Value::infer(input).raw_json(), expected);
    }

    #[test]
    fn strings_and_spacing_are_formatted_like_python() {
        check(r#"{"x":10,"foo":"bar"}"#, r#"{"x": 10, "foo": "bar"}"#);
        check("\n[ 1 ,{ } , [\t]]\n", "[1, {}, []]");
        check(r#""é😀\u0000\"\\""#, r#""\u00e9\ud83d\ude00\u0000\"\\""#);
        check(r#"{"a\\":"b\\\"c, d: e"}"#, r#"{"a\\": "b\\\"c, d: e"}"#);
    }

    #[test]
    fn json_is_recognised_and_any_other_text_is_kept() {
        for json in [
            "true", "false", "null", "0", "42", "-1.5", "0.90", "1e-5", "2.50E+10", "-0",
        ] {
            check(json, json);
        }

        for number in [
            "100000000000000000000000001",
            "0.1000000000000000055511151231257827",
        ] {
            check(number, number);
        }

        check("[1.10,2e5,1E400]", "[1.10, 2e5, 1E400]");
        for text in [
            "12e4567", "1e10", "007", "1.", ".5", "+1", "0x1f", "NaN", "True", "", "a b",
        ] {
            check(text, &format!("\"{text}\""));
        }
        check(" 7 apples", "\" 7 apples\"");
        check("[1,", "\"[1,\"");
    }

    #[test]
    fn exactly_the_texts_that_have_a_tree_are_valid() {
        let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);
        let texts = [
            r#"["\ud800"]"#,
            r#"{"a": [1e999, -0, null]}"#,
            "{1: 2}",
            "[1] 2",
        ];
        for text in texts
            .map(str::to_owned)
            .into_iter()
            .chain([nested(127), nested(128)])
        {
            let has_tree = serde_json::from_str::<serde_json::Value>(&text).is_ok();
            assert_eq!(Value::parse(&text).is_ok(), has_tree, "{text}");
        }
    }

    /// A step that reads a text as a shell variable and writes it again must not change it.
    #[test]
    fn a_scalar_text_keeps_every_byte() {
        let tokens = [
            "0", "1", "12", "90", ".", "e", "E", "+", "-", "e+", "e-", "a", "f", "true", "null",
            "\"", "\\", "é", "\n", "x", ":", ",", "=",
        ];
        let mut random = Random(11);
        for _ in 0..200_000 {
            let count = 1 + random.below(6);
            let text: String = (0..count)
                .map(|_| tokens[random.below(tokens.len() as u32) as usize])
                .collect();
            let value = Value::infer(&text);
            if text.trim_matches(JSON_WHITESPACE).starts_with('"') && value.unquoted() != text {
                let quoted: String = serde_json::from_str(&text).expect("a JSON string");
                assert_eq!(value.unquoted(), quoted);
                continue;
            }

            let is_text = value.as_text().is_some();
            let expected = if is_text {
                text.as_str()
            } else {
                text.trim_matches(JSON_WHITESPACE)
            };

            assert_eq!(value.unquoted(), expected);
            assert_eq!(Value::infer(&value.unquoted()), value, "{text:?} is stable");
            let json = Value::parse(value.raw_json()).expect("valid JSON");
            assert_eq!(json, value, "{text:?} is canonical");
        }
    }

    #[test]
    fn a_value_is_no_larger_than_its_text() {
        assert_eq!(size_of::<Value>(), size_of::<Arc<str>>());
    }

    #[test]
    fn a_string_has_no_quotes_for_a_shell() {
        assert_eq!(Value::text("a b").unquoted(), "a b");
        assert_eq!(Value::infer("[1]").unquoted(), "[1]");
        assert_eq!(Value::text("1.10").unquoted(), "1.10");
    }
}
