//! Splits blobs into chunks for the wire, and decodes those chunks.

use std::io::{self, Read};

use dagmar_types::ids::Digest;

use super::MalformedMessage;
use super::scalars::digest;
use crate::v1;

/// The size of a chunk. Only the last one of a blob is smaller.
const CHUNK_BYTES: u64 = 1 << 20;

/// Reads the content of a blob in chunks; ends after an error.
pub fn blob_chunks(
    blob: Digest,
    mut content: impl Read,
) -> impl Iterator<Item = io::Result<v1::BlobChunk>> {
    let mut is_last = false;
    std::iter::from_fn(move || {
        if is_last {
            return None;
        }
        let mut data = Vec::new();
        let read = content.by_ref().take(CHUNK_BYTES).read_to_end(&mut data);
        // Only a short read shows the end, so a blob of whole chunks ends with an empty one.
        is_last = !matches!(read, Ok(length) if length as u64 == CHUNK_BYTES);
        Some(read.map(|_| v1::BlobChunk {
            digest: blob.0.to_vec(),
            data,
            is_last,
        }))
    })
}

/// Returns the digest of the chunk's blob, the chunk's bytes, and whether it is the last chunk.
pub fn blob_chunk_from_wire(
    chunk: v1::BlobChunk,
) -> Result<(Digest, Vec<u8>, bool), MalformedMessage> {
    Ok((digest(&chunk.digest)?, chunk.data, chunk.is_last))
}

pub fn digests(digests: &[Vec<u8>]) -> Result<Vec<Digest>, MalformedMessage> {
    digests.iter().map(|bytes| digest(bytes)).collect()
}

pub fn digest_bytes(digests: impl IntoIterator<Item = Digest>) -> Vec<Vec<u8>> {
    digests
        .into_iter()
        .map(|digest| digest.0.to_vec())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_chunk_of_a_blob_is_marked_at_any_size() {
        let blob = Digest::of(b"");
        for (size, expected_chunks) in [(0, 1), (5, 1), (CHUNK_BYTES, 2), (CHUNK_BYTES + 1, 2)] {
            let content = vec![7; size as usize];
            let chunks = blob_chunks(blob, &*content)
                .map(|chunk| blob_chunk_from_wire(chunk.expect("read from memory")));
            let chunks: Vec<_> = chunks.collect::<Result<_, _>>().expect("a valid digest");
            assert_eq!(chunks.len(), expected_chunks, "{size} bytes");
            assert_eq!(chunks.iter().filter(|(.., is_last)| *is_last).count(), 1);
            let bytes: Vec<u8> = chunks.into_iter().flat_map(|(_, data, _)| data).collect();
            assert_eq!(bytes, content);
        }
    }
}
