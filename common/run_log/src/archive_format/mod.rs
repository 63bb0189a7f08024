//! The archive of a run in bytes: a manifest, and segments with the records of its nodes.
//!
//! A run that has ended leaves the state machine for an immutable archive. Its run log is split
//! into segments of limited size, so that a reader needs only one in memory. The manifest has
//! the record of the run itself, and the digest of each segment. This module does no I/O.

use bincode::{Decode, Encode};
use dagmar_types::encoding::{self, EncodingError};
use dagmar_types::envelope::{self, EnvelopeError, EnvelopeKind};
use dagmar_types::ids::Digest;
use dagmar_types::limits::SEGMENT_BYTES_MAX;
use thiserror::Error;

use super::{RunLogEntry, RunRecord};

/// The table of contents of an archive.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ArchiveManifest {
    pub record: RunRecord,
    /// The pipeline's name, or that of its file.
    pub pipeline: String,
    /// The segments, in order.
    pub segments: Vec<SegmentInfo>,
    /// The workers' log segments to which the records refer.
    pub logs: Vec<String>,
    /// The version of the program that wrote the archive.
    pub binary_version: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SegmentInfo {
    /// The digest of the whole file, envelope included.
    pub digest: Digest,
    pub bytes: u64,
    pub entries: u32,
}

/// Why stored bytes are not part of an archive.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ArchiveDecodeError {
    #[error(transparent)]
    Envelope(#[from] EnvelopeError),
    #[error("has digest {found:.12}, expected {expected:.12}")]
    DigestMismatch { expected: Digest, found: Digest },
    #[error("cannot be decoded: {0}")]
    Encoding(#[from] EncodingError),
    #[error("has {count} folded frames that are out of bounds")]
    FoldedFrames { count: u32 },
}

/// Raise it with that of any other file of an archive: it tells whether the whole is readable.
pub const MANIFEST_VERSION: u16 = 7;
pub const SEGMENT_VERSION: u16 = 7;

pub fn seal_manifest(manifest: &ArchiveManifest) -> Vec<u8> {
    envelope::seal_encoded(EnvelopeKind::Manifest, MANIFEST_VERSION, manifest)
}

pub fn open_manifest(bytes: &[u8]) -> Result<ArchiveManifest, ArchiveDecodeError> {
    let body = envelope::open(EnvelopeKind::Manifest, MANIFEST_VERSION, bytes)?;
    Ok(encoding::decode(body)?)
}

/// Appends the stored form of one entry.
pub fn encode_entry(entry: &RunLogEntry, out: &mut Vec<u8>) {
    encoding::encode_into(entry, out);
}

/// Decodes the first entry in `bytes` and returns it with its length.
pub fn decode_entry(bytes: &[u8]) -> Result<(RunLogEntry, usize), ArchiveDecodeError> {
    match encoding::decode_first(bytes)? {
        // Archives can be imported, and a few forged bytes could unfold to billions of frames.
        (RunLogEntry::Repeated(repeated), _) if !repeated.is_valid() => {
            Err(ArchiveDecodeError::FoldedFrames {
                count: repeated.count,
            })
        }
        decoded => Ok(decoded),
    }
}

/// Divides a run log into segments.
#[derive(Debug, Default)]
pub struct SegmentWriter {
    body: Vec<u8>,
    entries: u32,
    /// A reused buffer for the entry being added, whose size decides which segment it goes into.
    scratch: Vec<u8>,
}

impl SegmentWriter {
    /// Adds an entry. If it no longer fits into the current segment, returns that segment.
    ///
    /// An entry that is larger than a segment gets one of its own.
    pub fn push(&mut self, entry: &RunLogEntry) -> Option<(SegmentInfo, Vec<u8>)> {
        self.scratch.clear();
        encode_entry(entry, &mut self.scratch);
        let capacity = SEGMENT_BYTES_MAX - envelope::HEADER_BYTES;
        let is_full = self.entries > 0 && self.body.len() + self.scratch.len() > capacity;
        let sealed = if is_full { self.finish() } else { None };
        self.body.extend_from_slice(&self.scratch);
        self.entries += 1;
        sealed
    }

    /// Seals and returns the current segment, unless it is empty. Further entries start a new one.
    pub fn finish(&mut self) -> Option<(SegmentInfo, Vec<u8>)> {
        if self.entries == 0 {
            return None;
        }
        let bytes = envelope::seal(EnvelopeKind::Segment, SEGMENT_VERSION, &self.body);
        let digest = Digest::of(&bytes);
        let info = SegmentInfo {
            digest,
            bytes: bytes.len() as u64,
            entries: self.entries,
        };
        self.body.clear();
        self.entries = 0;
        Some((info, bytes))
    }
}

/// Checks that `bytes` are the segment that `info` describes, without decoding them.
pub fn verify_segment(info: &SegmentInfo, bytes: &[u8]) -> Result<(), ArchiveDecodeError> {
    let found = Digest::of(bytes);
    if found == info.digest {
        Ok(())
    } else {
        Err(ArchiveDecodeError::DigestMismatch {
            expected: info.digest,
            found,
        })
    }
}

/// Verifies a whole segment, then calls `visit` with each of its entries.
pub fn read_segment<E: From<ArchiveDecodeError>>(
    info: &SegmentInfo,
    bytes: &[u8],
    visit: &mut dyn FnMut(RunLogEntry) -> Result<(), E>,
) -> Result<(), E> {
    verify_segment(info, bytes)?;
    let opened = envelope::open(EnvelopeKind::Segment, SEGMENT_VERSION, bytes);
    let mut body = opened.map_err(|error| E::from(ArchiveDecodeError::from(error)))?;
    while !body.is_empty() {
        let (entry, length) = decode_entry(body)?;
        body = &body[length..];
        visit(entry)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
