//! The memory that decoded data takes, estimated from its encoding before it is decoded.
//!
//! The estimates use fixed costs instead of `size_of`, so every build and platform gets the same
//! number. The replicated state machine refuses and stops runs by them, and all replicas must
//! agree. A change therefore needs a new [rule level](crate::rule_level).

use bincode::Encode;
use bincode::enc::write::Writer;
use bincode::error::EncodeError;

/// A decoded string or nested message, without its content.
const FIELD_BYTES: u64 = 48;
/// The decoder refuses messages that are nested deeper.
const MESSAGE_DEPTH_MAX: u32 = 100;

/// The footprint of a protobuf message of any type.
pub fn of_message(encoded: &[u8]) -> u64 {
    encoded.len() as u64 + FIELD_BYTES * count_fields(encoded, MESSAGE_DEPTH_MAX)
}

/// The footprint of a stored value of any type. So a field that is added to it counts by itself.
pub fn of_stored(value: &impl Encode) -> u64 {
    let mut meter = Meter { footprint: 0 };
    // The meter never fails.
    let _ = bincode::encode_into_writer(value, &mut meter, bincode::config::standard());
    meter.footprint
}

/// Adds up the pieces of an encoding. A string has two: its length and its text.
struct Meter {
    footprint: u64,
}

impl Writer for Meter {
    fn write(&mut self, piece: &[u8]) -> Result<(), EncodeError> {
        self.footprint += FIELD_BYTES / 2 + piece.len() as u64;
        Ok(())
    }
}

/// An upper bound on the strings and nested messages that a decoder creates before it finishes or
/// fails. Without a schema, every string has to be taken for a message.
fn count_fields(mut encoded: &[u8], levels_left: u32) -> u64 {
    let mut count = 0;
    while let Some(content) = next_delimited_field(&mut encoded) {
        count += 1;
        if levels_left > 0 {
            count += count_fields(content, levels_left - 1);
        }
    }
    count
}

/// Advances past the next field that has a length. None at the end, and at invalid bytes.
fn next_delimited_field<'a>(encoded: &mut &'a [u8]) -> Option<&'a [u8]> {
    const VARINT: usize = 0;
    const FIXED_64: usize = 1;
    const DELIMITED: usize = 2;
    const GROUP_START: usize = 3;
    const GROUP_END: usize = 4;
    const FIXED_32: usize = 5;

    loop {
        // The low three bits of a field's tag are its wire type.
        match read_varint(encoded)? & 7 {
            VARINT => {
                read_varint(encoded)?;
            }
            FIXED_64 => *encoded = encoded.get(8..)?,
            FIXED_32 => *encoded = encoded.get(4..)?,
            GROUP_START | GROUP_END => {}
            DELIMITED => {
                let length = read_varint(encoded)?;
                return encoded.split_off(..length);
            }
            _ => return None,
        }
    }
}

fn read_varint(encoded: &mut &[u8]) -> Option<usize> {
    // Checked first, because prost would allocate an error at the end of every message.
    if encoded.is_empty() {
        return None;
    }
    prost::decode_length_delimiter(encoded).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_fields_count_wherever_a_decoder_would_find_them() {
        let three_fields = [0x0a, 0].repeat(3);
        for (prefix, expected) in [
            (&[][..], 3),
            // Inside another message.
            (&[0x12, 6], 4),
            // After a number that is not in its shortest form.
            (&[0x08, 0x80, 0], 3),
            // After an unknown group.
            (&[0x7b, 0x7c], 3),
        ] {
            let encoded = [prefix, &three_fields].concat();
            assert_eq!(
                count_fields(&encoded, MESSAGE_DEPTH_MAX),
                expected,
                "{prefix:?}"
            );
        }
        let invalid_at_the_end = [&three_fields[..], &[0x0f]].concat();
        assert_eq!(count_fields(&invalid_at_the_end, MESSAGE_DEPTH_MAX), 3);
    }
}
