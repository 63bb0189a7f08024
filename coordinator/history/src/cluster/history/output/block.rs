//! Encodes step output for the history of runs, as compressed blocks.
//!
//! A worker appends output to numbered log segments, in chunks that each belong to one attempt,
//! which is identified by its fence.
//!
//! A block has chunks of one run from one log segment of one worker. Its body is an envelope around
//! a zlib stream of `offset u64 | chunk` pairs. The offset is the chunk's place in the worker's
//! segment, by which readers recognize a chunk that was stored twice.

use std::io::{self, Read, Write};

use dagmar_storage::log_segments::chunk;
use dagmar_types::envelope::{self, EnvelopeKind};
use dagmar_types::time::WallTime;
use flate2::Compression;
use flate2::read::ZlibDecoder;
use flate2::write::ZlibEncoder;

use crate::cluster::worker_logs::tail::{ChunkPosition, OutputChunk};
use crate::store::segment::BlockExtent;

const VERSION: u16 = 2;
/// Below this size, compression saves next to nothing.
const COMPRESSED_BYTES_MIN: usize = 1 << 10;
/// More than any block holds. It limits the memory for a corrupt one.
const CONTENT_BYTES_MAX: u64 = 32 << 20;

pub struct EncodedBlock {
    /// Says which output the block covers, so that readers can select blocks without loading them.
    pub(crate) extent: BlockExtent,
    pub(crate) body: Vec<u8>,
}

/// Builds a block. `chunks` must not be empty, and must be sorted by fence and then by offset.
///
/// `previous_end` is the offset at which the run's preceding block in this log segment ends, or 0
/// if there is none. Readers use it to detect a lost block.
pub fn encode(
    chunks: &[OutputChunk],
    previous_end: u64,
    now: WallTime,
) -> io::Result<EncodedBlock> {
    let first = &chunks[0];
    let mut offsets = first.start.offset..first.end().offset;
    let mut content = Vec::new();
    for chunk in chunks {
        offsets.start = offsets.start.min(chunk.start.offset);
        offsets.end = offsets.end.max(chunk.end().offset);
        content.extend(chunk.start.offset.to_le_bytes());
        content.extend_from_slice(&chunk.bytes);
    }
    let extent = BlockExtent {
        worker: first.worker,
        segment: first.start.segment,
        offsets,
        previous_end,
        fences: first.fence..=chunks[chunks.len() - 1].fence,
        content_bytes: content.len() as u64,
        has_metrics: chunks.iter().any(has_metrics),
        stored_at: now,
    };

    let level = if content.len() < COMPRESSED_BYTES_MIN {
        Compression::none()
    } else {
        Compression::fast()
    };
    let mut encoder = ZlibEncoder::new(Vec::new(), level);
    encoder.write_all(&content)?;
    let body = envelope::seal(EnvelopeKind::OutputBlock, VERSION, &encoder.finish()?);
    Ok(EncodedBlock { extent, body })
}

pub fn decode(extent: &BlockExtent, body: &[u8]) -> io::Result<Vec<OutputChunk>> {
    let compressed =
        envelope::open(EnvelopeKind::OutputBlock, VERSION, body).map_err(io::Error::other)?;
    let mut content = Vec::new();
    ZlibDecoder::new(compressed)
        .take(CONTENT_BYTES_MAX)
        .read_to_end(&mut content)?;
    if content.len() as u64 != extent.content_bytes {
        return Err(io::Error::other("has the wrong length"));
    }

    let mut chunks = Vec::new();
    let mut unread = &content[..];
    while let Some((offset, bytes)) = unread.split_first_chunk() {
        let (owner, _, rest) = chunk::open_first(bytes).map_err(io::Error::other)?;
        chunks.push(OutputChunk {
            worker: extent.worker,
            namespace: owner.namespace,
            fence: owner.fence,
            start: ChunkPosition {
                segment: extent.segment,
                offset: u64::from_le_bytes(*offset),
            },
            bytes: bytes[..bytes.len() - rest.len()].into(),
        });
        unread = rest;
    }
    Ok(chunks)
}

fn has_metrics(chunk: &OutputChunk) -> bool {
    chunk::open_first(&chunk.bytes)
        .is_ok_and(|(_, mut records, _)| records.any(|text| !text.stream.is_output()))
}

#[cfg(test)]
mod tests {
    use dagmar_fixtures::log_uploads::{WORKER, upload};
    use dagmar_types::encoding;

    use super::*;
    use crate::cluster::worker_logs::tail::OutputTail;
    use crate::store::segment::EntryKind;

    #[test]
    fn a_block_and_its_entry_match_the_golden_files() {
        let tail = OutputTail::default();
        tail.connect(WORKER).receive(&upload(0, 3, "text")).unwrap();
        let chunks = tail.all_chunks();
        let EncodedBlock { extent, body } = encode(&chunks, 0, WallTime(9)).unwrap();
        let golden = dagmar_support::golden::frozen("output-block-v2.bin", &body);
        assert_eq!(decode(&extent, &golden).unwrap(), chunks);

        let kind = EntryKind::OutputBlock(extent);
        let mut encoded = Vec::new();
        encoding::encode_into(&kind, &mut encoded);
        let golden = dagmar_support::golden::frozen("output-block-entry-v2.bin", &encoded);
        assert_eq!(encoding::decode::<EntryKind>(&golden).unwrap(), kind);
    }
}
