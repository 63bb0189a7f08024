//! Moves large output values into the blob store, leaving references in the outcome.

use dagmar_common::error::Error;
use dagmar_common::ids::Digest;
use dagmar_common::large_value::reference;
use dagmar_common::lease::OutputValue;
use dagmar_common::limits::{LARGE_VALUE_BYTES, OUTCOME_BYTES_MAX};

use super::catalog_put::OutputWriter;

/// Adds large values to `writer`. If the remaining values are
/// together too large for an outcome, the largest of them are moved too.
pub fn offload(writer: &mut OutputWriter<'_>, outputs: &mut [OutputValue]) -> Result<(), Error> {
    let size = |output: &&mut OutputValue| output.value.raw_json().len();
    let mut total: usize = outputs.iter_mut().map(|output| size(&output)).sum();
    let mut by_size: Vec<&mut OutputValue> = outputs.iter_mut().collect();
    by_size.sort_by_key(|output| std::cmp::Reverse(size(output)));
    for output in by_size {
        let bytes = size(&output);
        if bytes <= LARGE_VALUE_BYTES && total <= OUTCOME_BYTES_MAX / 2 {
            break;
        }
        let digest = Digest::of(output.value.raw_json().as_bytes());
        let reference = reference(digest, bytes);
        if reference.raw_json().len() >= bytes {
            break;
        }
        writer.blobs()?.append(digest, output.value.raw_json().as_bytes(), true)?;
        total = total - bytes + reference.raw_json().len();
        output.value = reference;
    }
    Ok(())
}
