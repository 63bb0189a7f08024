//! The binary encoding inside envelopes: bincode, derived on the working types.
//!
//! The order of the fields and variants of a type that derives `Encode` is its stored form. Golden
//! files guard it; see "A stored format" in `CONTRIBUTING.md`.

use bincode::config::{self, Configuration};
use bincode::de::read::Reader;
use bincode::error::DecodeError;
use bincode::{BorrowDecode, Decode, Encode};
use thiserror::Error;

const CONFIG: Configuration = config::standard();
/// bincode allocates a list by its stored length before reading it, so a few corrupt bytes could
/// claim gigabytes. A limit on the decoded size prevents that, but bincode needs it as a constant.
/// So there are two limits: a low one for inputs up to this size, and a high one for all others.
const SHORT_INPUT_BYTES: usize = 64 << 10;
const SHORT_DECODED_BYTES_MAX: usize = 256 * SHORT_INPUT_BYTES;
const DECODED_BYTES_MAX: usize = 1 << 30;

#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum EncodingError {
    #[error("{0}")]
    Invalid(String),
    #[error("unexpected trailing bytes")]
    TrailingBytes,
}

/// Appends `value` to `out`.
pub fn encode_into(value: &impl Encode, out: &mut Vec<u8>) {
    // Writing to a vector fails only for types that are never stored, such as locks.
    if let Err(error) = bincode::encode_into_std_write(value, out, CONFIG) {
        unreachable!("a stored type cannot be encoded: {error}")
    }
}

pub fn encode(value: &impl Encode) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_into(value, &mut bytes);
    bytes
}

/// Decodes the one value that fills `bytes` exactly.
pub fn decode<'a, T: BorrowDecode<'a, ()>>(bytes: &'a [u8]) -> Result<T, EncodingError> {
    let (value, length) = decode_first(bytes)?;
    if length == bytes.len() {
        Ok(value)
    } else {
        Err(EncodingError::TrailingBytes)
    }
}

/// Decodes the first value in `bytes`, and returns it with its length.
pub fn decode_first<'a, T: BorrowDecode<'a, ()>>(
    bytes: &'a [u8],
) -> Result<(T, usize), EncodingError> {
    let decoded = if bytes.len() <= SHORT_INPUT_BYTES {
        bincode::borrow_decode_from_slice(bytes, CONFIG.with_limit::<SHORT_DECODED_BYTES_MAX>())
    } else {
        bincode::borrow_decode_from_slice(bytes, CONFIG.with_limit::<DECODED_BYTES_MAX>())
    };
    decoded.map_err(|error| EncodingError::Invalid(error.to_string()))
}

/// Like [`decode`], but tells `meter` the stored length of each field, and stops at its error.
pub fn decode_metered<T: Decode<()>, E: From<EncodingError>>(
    bytes: &[u8],
    meter: impl FnMut(usize) -> Result<(), E>,
) -> Result<T, E> {
    let mut reader = MeteredReader {
        rest: bytes,
        meter,
        refusal: None,
    };
    let decoded = if bytes.len() <= SHORT_INPUT_BYTES {
        bincode::decode_from_reader(&mut reader, CONFIG.with_limit::<SHORT_DECODED_BYTES_MAX>())
    } else {
        bincode::decode_from_reader(&mut reader, CONFIG.with_limit::<DECODED_BYTES_MAX>())
    };

    // bincode's error cannot carry the meter's, so the reader has kept that for us.
    if let Some(refusal) = reader.refusal {
        return Err(refusal);
    }
    let value = decoded.map_err(|error| EncodingError::Invalid(error.to_string()))?;
    if !reader.rest.is_empty() {
        return Err(EncodingError::TrailingBytes.into());
    }
    Ok(value)
}

/// Reports each read to a meter. It does not implement `peek_read`, which would bypass `read`.
struct MeteredReader<'a, M, E> {
    rest: &'a [u8],
    meter: M,
    refusal: Option<E>,
}

impl<M: FnMut(usize) -> Result<(), E>, E> Reader for MeteredReader<'_, M, E> {
    fn read(&mut self, field: &mut [u8]) -> Result<(), DecodeError> {
        let Some((stored, rest)) = self.rest.split_at_checked(field.len()) else {
            let additional = field.len() - self.rest.len();
            return Err(DecodeError::UnexpectedEnd { additional });
        };
        if let Err(refusal) = (self.meter)(field.len()) {
            self.refusal = Some(refusal);
            return Err(DecodeError::LimitExceeded);
        }

        field.copy_from_slice(stored);
        self.rest = rest;
        Ok(())
    }
}
