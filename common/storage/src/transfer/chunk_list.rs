//! The list of a large file's chunks, and its stored form.
//!
//! All chunks but the last have the same size, so a file has exactly one true list. A store cannot
//! check a list as it checks a blob. A list is therefore only a claim, until a reader has hashed
//! all of its chunks together.

use std::ops::Range;
use std::sync::Arc;

use dagmar_types::collections::SortedSet;
use dagmar_types::envelope::{self, EnvelopeError, EnvelopeKind};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;

use super::SizedBlob;

/// A larger file is stored in chunks. The packs of a directory stay below this size.
pub const WHOLE_BYTES_MAX: u64 = 8 << 20;
/// This is part of the stored format, because a list does not record it.
pub const CHUNK_BYTES: u64 = 4 << 20;
/// Limits a file to 4 TiB.
pub const CHUNKS_MAX: usize = 1 << 20;
/// The size of the longest list in its stored form.
pub const LIST_BYTES_MAX: usize =
    envelope::HEADER_BYTES + size_of::<u64>() + CHUNKS_MAX * size_of::<Digest>();

const VERSION: u16 = 1;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkList {
    file: Digest,
    size: u64,
    chunks: Arc<[Digest]>,
}

impl ChunkList {
    /// Fails unless a file of this size has that many chunks.
    pub fn new(file: Digest, size: u64, chunks: Vec<Digest>) -> Result<ChunkList, Error> {
        let count = chunks.len();
        if size <= WHOLE_BYTES_MAX || count > CHUNKS_MAX || count != chunk_count(size) {
            let problem = format!("has {count} chunks for {size} bytes");
            return Err(invalid(Code::Damaged, file, &problem));
        }
        let chunks = chunks.into();
        Ok(ChunkList { file, size, chunks })
    }

    /// The hash of the whole file.
    pub fn file(&self) -> Digest {
        self.file
    }

    pub fn size(&self) -> u64 {
        self.size
    }

    pub fn chunks(&self) -> &[Digest] {
        &self.chunks
    }

    /// The bytes of the file that a chunk holds.
    pub fn range_of(&self, index: usize) -> Range<u64> {
        chunk_range(self.size, index)
    }

    /// The chunks with their sizes, each only once.
    pub fn blobs(&self) -> Vec<SizedBlob> {
        let mut blobs = SortedSet::new();
        for (index, &blob) in self.chunks.iter().enumerate() {
            let range = self.range_of(index);
            let size = range.end - range.start;
            blobs.insert(SizedBlob { blob, size });
        }
        blobs.into_iter().collect()
    }

    /// An envelope with the size of the file, followed by the hashes of the chunks.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut body = self.size.to_le_bytes().to_vec();
        for chunk in self.chunks() {
            body.extend_from_slice(&chunk.0);
        }
        envelope::seal(EnvelopeKind::ChunkList, VERSION, &body)
    }

    pub fn from_bytes(file: Digest, bytes: &[u8]) -> Result<ChunkList, Error> {
        let body = match envelope::open(EnvelopeKind::ChunkList, VERSION, bytes) {
            Ok(body) => body,
            Err(EnvelopeError::UnsupportedVersion(mismatch)) => {
                return Err(mismatch.to_error(&format!("the list of the chunks of {file}")));
            }
            Err(error) => return Err(invalid(Code::Damaged, file, &error.to_string())),
        };
        if let Some((size, hashes)) = body.split_first_chunk::<8>()
            && let (hashes, []) = hashes.as_chunks::<32>()
        {
            let chunks = hashes.iter().copied().map(Digest).collect();
            return ChunkList::new(file, u64::from_le_bytes(*size), chunks);
        }
        Err(invalid(Code::Damaged, file, "is truncated"))
    }
}

pub(super) fn chunk_count(file_size: u64) -> usize {
    file_size.div_ceil(CHUNK_BYTES) as usize
}

pub(super) fn chunk_range(file_size: u64, index: usize) -> Range<u64> {
    let start = index as u64 * CHUNK_BYTES;
    start..file_size.min(start + CHUNK_BYTES)
}

fn invalid(code: Code, file: Digest, problem: &str) -> Error {
    Error::new(code, format!("the list of chunks of blob {file} {problem}"))
}
