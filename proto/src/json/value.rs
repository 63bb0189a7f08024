//! Deserializes protobuf messages from JSON.

use prost_reflect::{DynamicMessage, MessageDescriptor};
use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{Deserializer, IntoDeserializer, Visitor};
use serde::forward_to_deserialize_any;
use serde_json::{Error, Value};

/// Parses a message in the protobuf JSON mapping. Empty input is an empty message.
pub fn parse_message(descriptor: MessageDescriptor, text: &[u8]) -> Result<DynamicMessage, Error> {
    if text.is_empty() {
        return Ok(DynamicMessage::new(descriptor));
    }
    DynamicMessage::deserialize(descriptor, NativeNumbers(serde_json::from_slice(text)?))
}

/// Deserializes from a JSON value, and passes its numbers to the visitor as `u64`, `i64` or `f64`.
/// We enable the feature `arbitrary_precision`, with which serde_json itself can pass a number as a
/// map, and prost-reflect would reject that.
struct NativeNumbers(Value);

impl<'de> Deserializer<'de> for NativeNumbers {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Null => visitor.visit_unit(),
            Value::Bool(value) => visitor.visit_bool(value),
            Value::Number(number) => match (number.as_u64(), number.as_i64()) {
                (Some(number), _) => visitor.visit_u64(number),
                (None, Some(number)) => visitor.visit_i64(number),
                (None, None) => visitor.visit_f64(number.as_f64().unwrap_or(f64::NAN)),
            },
            Value::String(text) => visitor.visit_string(text),
            Value::Array(values) => {
                visitor.visit_seq(SeqDeserializer::new(values.into_iter().map(NativeNumbers)))
            }
            Value::Object(fields) => {
                let fields = fields
                    .into_iter()
                    .map(|(name, value)| (name, NativeNumbers(value)));
                visitor.visit_map(MapDeserializer::new(fields))
            }
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit
        unit_struct newtype_struct seq tuple tuple_struct map struct enum identifier ignored_any
    }
}

impl<'de> IntoDeserializer<'de, Error> for NativeNumbers {
    type Deserializer = NativeNumbers;

    fn into_deserializer(self) -> NativeNumbers {
        self
    }
}
