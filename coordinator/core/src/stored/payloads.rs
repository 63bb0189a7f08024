//! Stored forms of a submission's payloads: its parameters and its imported steps.
//!
//! Imported steps are a list that is sorted by dot path. Each element is the path of a step and its
//! record, encoded as in an archive.

use std::sync::Arc;

use dagmar_common::collections::SortedMap;
use dagmar_common::encoding;
use dagmar_common::value::Value;

use super::StoredError;
use crate::state::imported::ImportedSteps;

/// The maximum size of an encoded length.
const LENGTH_BYTES_MAX: usize = 9;

/// Encodes the initial values of a submission, sorted by name.
pub fn encode_parameters(parameters: &[(Arc<str>, Value)]) -> Vec<u8> {
    let pairs_bytes_max: usize = parameters
        .iter()
        .map(|(name, value)| name.len() + value.raw_json().len() + 2 * LENGTH_BYTES_MAX)
        .sum();
    let mut out = Vec::with_capacity(LENGTH_BYTES_MAX + pairs_bytes_max);
    encoding::encode_into(&parameters, &mut out);
    out
}

pub fn decode_parameters(bytes: &[u8]) -> Result<Vec<(Arc<str>, Value)>, StoredError> {
    Ok(encoding::decode(bytes)?)
}

pub(crate) fn encode_steps(steps: &SortedMap<Arc<str>, Vec<u8>>) -> Vec<u8> {
    let mut out = Vec::new();
    encoding::encode_into(steps, &mut out);
    out
}

pub(crate) fn decode_steps(bytes: &[u8]) -> Result<ImportedSteps, StoredError> {
    // The map that `encode_steps` writes has the same encoding as a list of pairs.
    let steps: Vec<(&str, &[u8])> = encoding::decode(bytes)?;
    let records = steps
        .into_iter()
        .map(|(path, record)| (path.into(), record.into()));
    Ok(ImportedSteps {
        records: records.collect(),
    })
}
