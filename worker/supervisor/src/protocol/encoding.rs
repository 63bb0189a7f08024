//! Encodes the messages between the daemon and its supervisor with bincode.
//!
//! Decoding arbitrary bytes yields a message or an error, never a panic.

use bincode::config::{self, Configuration, Fixint, Limit, LittleEndian};
use bincode::{BorrowDecode, Encode};

use super::MalformedFrame;
use crate::limits::DECODED_BYTES_MAX;

/// Integers have a fixed size, which is faster, and gives each message exactly one form.
const CONFIG: Configuration<LittleEndian, Fixint, Limit<DECODED_BYTES_MAX>> = config::standard()
    .with_fixed_int_encoding()
    .with_limit::<DECODED_BYTES_MAX>();

/// Appends `value` to `out`.
pub(super) fn encode_into(value: &impl Encode, out: &mut Vec<u8>) {
    // Writing to a vector fails only for types that are never sent, such as locks.
    if let Err(error) = bincode::encode_into_std_write(value, out, CONFIG) {
        unreachable!("a message cannot be encoded: {error}")
    }
}

/// Decodes the one value that fills `bytes` exactly.
pub(super) fn decode<'a, T: BorrowDecode<'a, ()>>(bytes: &'a [u8]) -> Result<T, MalformedFrame> {
    let (value, rest) = decode_first(bytes)?;
    if rest.is_empty() {
        Ok(value)
    } else {
        Err(MalformedFrame::invalid("trailing bytes"))
    }
}

/// Decodes the first value in `bytes`, and returns it with the rest.
pub(super) fn decode_first<'a, T: BorrowDecode<'a, ()>>(
    bytes: &'a [u8],
) -> Result<(T, &'a [u8]), MalformedFrame> {
    let (value, length) =
        bincode::borrow_decode_from_slice(bytes, CONFIG).map_err(MalformedFrame::invalid)?;
    Ok((value, &bytes[length..]))
}
