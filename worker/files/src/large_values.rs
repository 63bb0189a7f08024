//! Moves large output values into the blob store, leaving references in the outcome.
//!
//! Outcomes go into the coordinator's replicated log, so they have to stay small.

use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use dagmar_types::large_value::reference;
use dagmar_types::limits::{LARGE_VALUE_BYTES, OUTCOME_BYTES_MAX, VALUES_BYTES_MAX};
use dagmar_types::output::OutputValue;

use super::catalog_put::OutputWriter;

/// The values that stay in an outcome may fill half of it, which leaves room for everything else.
const INLINE_BYTES_MAX: usize = OUTCOME_BYTES_MAX / 2;

/// Adds large values to `writer`. If the remaining values and the metadata are together too large
/// for an outcome, the largest values are moved too.
pub fn offload(
    writer: &mut OutputWriter<'_>,
    outputs: &mut [OutputValue],
    metadata_bytes: usize,
) -> Result<(), Error> {
    let mut total = metadata_bytes + outputs.iter().map(size).sum::<usize>();
    let mut by_size: Vec<&mut OutputValue> = outputs.iter_mut().collect();
    by_size.sort_by_key(|output| std::cmp::Reverse(size(output)));
    for output in by_size {
        let bytes = size(output);
        if bytes <= LARGE_VALUE_BYTES && total <= INLINE_BYTES_MAX {
            break;
        }

        // A value that was within the limit when the step returned it may have grown, as references
        // replaced its paths. No later step could read it.
        if bytes > VALUES_BYTES_MAX {
            return Err(too_large(&output.name));
        }
        let digest = Digest::of(output.value.raw_json().as_bytes());
        let reference = reference(digest, bytes);
        // A reference would save nothing, here or for the smaller values that follow.
        if reference.raw_json().len() >= bytes {
            break;
        }

        let is_last_chunk = true;
        writer
            .blobs()?
            .append(digest, output.value.raw_json().as_bytes(), is_last_chunk)?;
        total = total - bytes + reference.raw_json().len();
        output.value = reference;
    }
    Ok(())
}

fn size(output: &OutputValue) -> usize {
    output.value.raw_json().len()
}

pub fn too_large(name: &str) -> Error {
    Error::new(
        Code::BadProject,
        format!("`{name}` exceeds {} MiB", VALUES_BYTES_MAX >> 20),
    )
    .with_help("returning a file or a directory instead")
}

#[cfg(test)]
mod tests {
    use dagmar_storage::BlobStore;
    use dagmar_types::output::OutputSource;
    use dagmar_types::value::Value;

    use super::*;

    #[test]
    fn a_value_that_nobody_could_read_is_not_stored() {
        let directory = tempfile::TempDir::new().unwrap();
        let store = BlobStore::open(directory.path()).unwrap();
        let value = Value::from_raw_json("1".repeat(VALUES_BYTES_MAX + 1));
        let output = OutputValue {
            name: "a".into(),
            value,
            source: OutputSource::File,
        };
        let error = offload(&mut OutputWriter::new(&store), &mut [output], 0).unwrap_err();
        assert_eq!(error.code, Code::BadProject);
    }
}
