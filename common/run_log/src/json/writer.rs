//! A streaming JSON writer, and the values that Serde has no type for.
//!
//! A run log can be too large for memory, and its parts arrive one by one. So the caller opens and
//! closes the objects that contain such streams, and Serde writes everything else.

use std::io::{self, Write};

use serde::{Serialize, Serializer};
use serde_json::ser::Formatter;

/// Writes one JSON value, indented by four spaces. The caller must end each object and array that
/// it begins; the writer does not check that.
pub struct JsonWriter<'a> {
    out: &'a mut dyn Write,
    position: Position,
}

impl<'a> JsonWriter<'a> {
    pub fn new(out: &'a mut dyn Write) -> Self {
        let position = Position::default();
        JsonWriter { out, position }
    }

    /// Begins the document, or an element of an array.
    pub fn begin_object(&mut self) -> io::Result<()> {
        self.position.separate(self.out)?;
        self.position.open(self.out, b"{")
    }

    /// Begins the document, or an element of an array.
    pub fn begin_array(&mut self) -> io::Result<()> {
        self.position.separate(self.out)?;
        self.position.open(self.out, b"[")
    }

    pub fn object_field(&mut self, name: &str) -> io::Result<()> {
        self.key(name)?;
        self.position.open(self.out, b"{")
    }

    pub fn array_field(&mut self, name: &str) -> io::Result<()> {
        self.key(name)?;
        self.position.open(self.out, b"[")
    }

    pub fn end_object(&mut self) -> io::Result<()> {
        self.position.close(self.out, b"}")
    }

    pub fn end_array(&mut self) -> io::Result<()> {
        self.position.close(self.out, b"]")
    }

    /// Adds a value to the open array.
    pub fn element(&mut self, value: impl Serialize) -> io::Result<()> {
        self.position.separate(self.out)?;
        self.serialize(&value, false)
    }

    /// Adds a field to the open object.
    pub fn field(&mut self, name: &str, value: impl Serialize) -> io::Result<()> {
        self.key(name)?;
        self.serialize(&value, false)
    }

    /// Adds a field unless its value is None.
    pub(super) fn optional(&mut self, name: &str, value: Option<impl Serialize>) -> io::Result<()> {
        value.map_or(Ok(()), |value| self.field(name, value))
    }

    /// Adds the fields of a struct or a map to the open object.
    pub fn fields(&mut self, fields: impl Serialize) -> io::Result<()> {
        self.serialize(&fields, true)
    }

    /// Writes a final line break, and flushes the output.
    pub fn finish(self) -> io::Result<()> {
        self.out.write_all(b"\n")?;
        self.out.flush()
    }

    fn key(&mut self, name: &str) -> io::Result<()> {
        self.element(name)?;
        self.out.write_all(b": ")
    }

    fn serialize(&mut self, value: &impl Serialize, is_inline: bool) -> io::Result<()> {
        let formatter = Indented {
            position: &mut self.position,
            is_inline,
            open_objects: 0,
        };
        let mut serializer = serde_json::Serializer::with_formatter(&mut *self.out, formatter);
        Ok(value.serialize(&mut serializer)?)
    }
}

/// What commas and indentation depend on.
#[derive(Default)]
struct Position {
    depth: usize,
    /// Whether the innermost object or array has a value.
    has_value: bool,
}

impl Position {
    fn open(&mut self, out: &mut (impl Write + ?Sized), bracket: &[u8]) -> io::Result<()> {
        self.depth += 1;
        self.has_value = false;
        out.write_all(bracket)
    }

    fn close(&mut self, out: &mut (impl Write + ?Sized), bracket: &[u8]) -> io::Result<()> {
        self.depth -= 1;
        // An empty collection stays on one line: `{}`.
        if self.has_value {
            self.break_line(out)?;
        }
        // The enclosing collection now has at least one value: the one that ends here.
        self.has_value = true;
        out.write_all(bracket)
    }

    /// Writes the separator in front of the next key or element.
    fn separate(&mut self, out: &mut (impl Write + ?Sized)) -> io::Result<()> {
        if self.depth == 0 {
            return Ok(());
        }
        if self.has_value {
            out.write_all(b",")?;
        }
        self.has_value = true;
        self.break_line(out)
    }

    fn break_line(&self, out: &mut (impl Write + ?Sized)) -> io::Result<()> {
        out.write_all(b"\n")?;
        for _ in 0..self.depth {
            out.write_all(b"    ")?;
        }
        Ok(())
    }
}

/// Lets Serde continue a document at any position, which its own `PrettyFormatter` cannot.
struct Indented<'a> {
    position: &'a mut Position,
    /// The outermost object gets no braces, because it continues one that is open.
    is_inline: bool,
    open_objects: usize,
}

impl Formatter for Indented<'_> {
    fn begin_object<W: Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        self.open_objects += 1;
        if self.is_inline && self.open_objects == 1 {
            return Ok(());
        }
        self.position.open(out, b"{")
    }

    fn end_object<W: Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        self.open_objects -= 1;
        if self.is_inline && self.open_objects == 0 {
            return Ok(());
        }
        self.position.close(out, b"}")
    }

    fn begin_object_key<W: Write + ?Sized>(&mut self, out: &mut W, _: bool) -> io::Result<()> {
        self.position.separate(out)
    }

    fn begin_object_value<W: Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        out.write_all(b": ")
    }

    fn begin_array<W: Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        self.position.open(out, b"[")
    }

    fn end_array<W: Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        self.position.close(out, b"]")
    }

    fn begin_array_value<W: Write + ?Sized>(&mut self, out: &mut W, _: bool) -> io::Result<()> {
        self.position.separate(out)
    }

    /// Writes `1` and `0.000001`, where Serde would write `1.0` and `1e-6`.
    fn write_f64<W: Write + ?Sized>(&mut self, out: &mut W, number: f64) -> io::Result<()> {
        write!(out, "{number}")
    }

    /// Only [`RawJson`] is serialized as bytes.
    fn write_byte_array<W: Write + ?Sized>(&mut self, out: &mut W, json: &[u8]) -> io::Result<()> {
        out.write_all(json)
    }
}

/// JSON text that a [`JsonWriter`] copies without parsing it. So its numbers keep their digits, and
/// it may be too large or too deep for a parser.
pub struct RawJson<'a>(pub &'a str);

impl Serialize for RawJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0.as_bytes())
    }
}

/// An object of recorded values, which keeps their order.
#[derive(Default)]
pub(super) struct Values<'a>(pub Vec<(&'a str, RawJson<'a>)>);

impl Serialize for Values<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, value)| (name, value)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn streamed_and_serialized_parts_are_indented_alike() {
        let mut out = Vec::new();
        let mut json = JsonWriter::new(&mut out);
        json.begin_object().unwrap();
        json.fields(json!({"a \"b\"": "line\nend\u{1b}", "empty": {}}))
            .unwrap();
        json.fields(json!({})).unwrap();
        json.array_field("list").unwrap();
        json.element(1.0).unwrap();
        json.element(json!([[]])).unwrap();
        json.end_array().unwrap();
        json.field("raw", RawJson("[1.10, {}]")).unwrap();
        json.end_object().unwrap();
        json.finish().unwrap();

        let expected = r#"{
    "a \"b\"": "line\nend\u001b",
    "empty": {},
    "list": [
        1,
        [
            []
        ]
    ],
    "raw": [1.10, {}]
}
"#;
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }
}
