//! Splits blobs into pieces for the wire, and decodes those pieces.

use std::io::{self, Read};

use dagmar_common::ids::Digest;

use super::Malformed;
use super::basics::digest;
use crate::v1;

/// The size of a piece. Only the last one of a blob is smaller.
const PIECE_BYTES: u64 = 1 << 20;

/// Reads the content of a blob piece by piece; ends after an error.
pub fn blob_pieces(
    blob: Digest,
    mut content: impl Read,
) -> impl Iterator<Item = io::Result<v1::BlobChunk>> {
    let mut is_last = false;
    std::iter::from_fn(move || {
        if is_last {
            return None;
        }
        let mut data = Vec::new();
        let read = content.by_ref().take(PIECE_BYTES).read_to_end(&mut data);
        is_last = !matches!(read, Ok(read) if read as u64 == PIECE_BYTES);
        Some(read.map(|_| v1::BlobChunk { digest: blob.0.to_vec(), data, is_last }))
    })
}

/// The blob of a piece, its bytes, and whether it is the last one.
pub fn blob_piece(piece: v1::BlobChunk) -> Result<(Digest, Vec<u8>, bool), Malformed> {
    Ok((digest(&piece.digest)?, piece.data, piece.is_last))
}

pub fn digests(digests: &[Vec<u8>]) -> Result<Vec<Digest>, Malformed> {
    digests.iter().map(|bytes| digest(bytes)).collect()
}

pub fn digest_bytes(digests: impl IntoIterator<Item = Digest>) -> Vec<Vec<u8>> {
    digests.into_iter().map(|digest| digest.0.to_vec()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_piece_of_a_blob_is_marked_whatever_its_size() {
        let blob = Digest::of(b"");
        for (size, pieces) in [(0, 1), (5, 1), (PIECE_BYTES, 2), (PIECE_BYTES + 1, 2)] {
            let content = vec![7; size as usize];
            let cut = blob_pieces(blob, &*content)
                .map(|piece| blob_piece(piece.expect("it is in memory")));
            let cut: Vec<_> = cut.collect::<Result<_, _>>().expect("the digest is whole");
            assert_eq!(cut.len(), pieces, "{size} bytes");
            assert_eq!(cut.iter().filter(|(.., is_last)| *is_last).count(), 1);
            let bytes: Vec<u8> = cut.into_iter().flat_map(|(_, data, _)| data).collect();
            assert_eq!(bytes, content);
        }
    }
}
