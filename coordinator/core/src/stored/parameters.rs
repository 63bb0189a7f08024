//! The stored form of a submission's parameters.

use std::sync::Arc;

use dagmar_common::encoding;
use dagmar_common::value::Value;

use super::StoredError;

/// The maximum size of an encoded length.
const LENGTH_BYTES_MAX: usize = 9;

/// Encodes the initial values of a submission, sorted by name.
pub fn encode_parameters(parameters: &[(Arc<str>, Value)]) -> Vec<u8> {
    let pairs = parameters.iter().map(|(name, value)| (&**name, value.spelled()));
    let lengths = pairs.map(|(name, value)| name.len() + value.len() + 2 * LENGTH_BYTES_MAX);
    let mut out = Vec::with_capacity(LENGTH_BYTES_MAX + lengths.sum::<usize>());
    encoding::encode_into(&parameters, &mut out);
    out
}

pub fn decode_parameters(bytes: &[u8]) -> Result<Vec<(Arc<str>, Value)>, StoredError> {
    Ok(encoding::decode(bytes)?)
}
