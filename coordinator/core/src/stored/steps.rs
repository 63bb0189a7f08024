//! The stored form of the steps that an import carries: dot paths in order, each with the record
//! of its step as archives store it.

use std::collections::BTreeMap;
use std::sync::Arc;

use dagmar_common::encoding;

use super::StoredError;
use crate::state::imported::ImportedSteps;

pub(crate) fn encode_steps(steps: &BTreeMap<Arc<str>, Vec<u8>>) -> Vec<u8> {
    let mut out = Vec::new();
    encoding::encode_into(steps, &mut out);
    out
}

pub(crate) fn decode_steps(bytes: &[u8]) -> Result<ImportedSteps, StoredError> {
    let steps: Vec<(&str, &[u8])> = encoding::decode(bytes)?;
    let records = steps.into_iter().map(|(path, record)| (path.into(), record.into()));
    Ok(ImportedSteps { records: records.collect() })
}
