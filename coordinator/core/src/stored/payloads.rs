//! Stored forms of a submission's payloads: its parameters, and its imported steps, which are
//! dot paths in order, each with its record as archives store it.

use std::collections::BTreeMap;
use std::sync::Arc;

use dagmar_common::encoding;
use dagmar_common::value::Value;

use super::StoredError;
use crate::state::imported::ImportedSteps;

/// The maximum size of an encoded length.
const LENGTH_BYTES_MAX: usize = 9;

/// Encodes the initial values of a submission, sorted by name.
pub fn encode_parameters(parameters: &[(Arc<str>, Value)]) -> Vec<u8> {
    let pairs = parameters
        .iter()
        .map(|(name, value)| (&**name, value.raw_json()));
    let lengths = pairs.map(|(name, value)| name.len() + value.len() + 2 * LENGTH_BYTES_MAX);
    let mut out = Vec::with_capacity(LENGTH_BYTES_MAX + lengths.sum::<usize>());
    encoding::encode_into(&parameters, &mut out);
    out
}

pub fn decode_parameters(bytes: &[u8]) -> Result<Vec<(Arc<str>, Value)>, StoredError> {
    Ok(encoding::decode(bytes)?)
}

pub(crate) fn encode_steps(steps: &BTreeMap<Arc<str>, Vec<u8>>) -> Vec<u8> {
    let mut out = Vec::new();
    encoding::encode_into(steps, &mut out);
    out
}

pub(crate) fn decode_steps(bytes: &[u8]) -> Result<ImportedSteps, StoredError> {
    let steps: Vec<(&str, &[u8])> = encoding::decode(bytes)?;
    let records = steps
        .into_iter()
        .map(|(path, record)| (path.into(), record.into()));
    Ok(ImportedSteps {
        records: records.collect(),
    })
}
