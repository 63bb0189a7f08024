//! Reads the fields of an encoded message without decoding them, and without allocating.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

/// One occurrence of a field.
pub(crate) struct Field<'a> {
    pub(crate) number: u32,
    /// What follows the length of a string, a message or a packed list. Empty for other fields.
    pub(crate) content: &'a [u8],
    /// The whole field, including its key.
    pub(crate) encoded: &'a [u8],
}

/// Takes the first field from `rest`. None if it is malformed, or if there is none.
pub(crate) fn take_field<'a>(rest: &mut &'a [u8]) -> Option<Field<'a>> {
    let start = *rest;
    let (number, wire_type) = decode_key(rest).ok()?;
    let content = if wire_type == WireType::LengthDelimited {
        let length = usize::try_from(decode_varint(rest).ok()?).ok()?;
        rest.split_off(..length)?
    } else {
        skip_field(wire_type, number, rest, DecodeContext::default()).ok()?;
        &[]
    };

    Some(Field {
        number,
        content,
        encoded: &start[..start.len() - rest.len()],
    })
}
