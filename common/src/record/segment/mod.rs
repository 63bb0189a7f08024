//! The archive of a run in bytes: a manifest, and segments with the records of its nodes.

mod v1;

pub use v1::{decode_entry, encode_entry};

use thiserror::Error;

use super::{AttemptRecord, CodeIdentity, RunLogEntry, RunRecord};
use crate::envelope::{self, EnvelopeError, Kind};
use crate::ids::Digest;
use crate::lease::ExitReason;
use crate::limits::SEGMENT_BYTES_MAX;

/// The table of contents of an archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    pub record: RunRecord,
    /// The pipeline's name, or that of its file.
    pub pipeline: String,
    pub code: Vec<CodeIdentity>,
    /// The segments, in order.
    pub segments: Vec<SegmentName>,
    /// The workers' log segments to which the records refer.
    pub logs: Vec<String>,
    /// The version of the program that wrote the archive.
    pub program: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentName {
    /// The digest of the whole file, envelope included.
    pub digest: Digest,
    pub bytes: u64,
    pub entries: u32,
}

/// Why stored bytes are not part of an archive.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Unreadable {
    #[error(transparent)]
    Envelope(#[from] EnvelopeError),
    #[error("has digest {found:.12}, but {expected:.12} was written")]
    OtherContent { expected: Digest, found: Digest },
    #[error("does not decode: {0}")]
    Form(String),
}

const MANIFEST_VERSION: u16 = 1;
const SEGMENT_VERSION: u16 = 3;
/// The version of segments in which nothing ran out of memory, which older programs read too.
const SEGMENT_VERSION_EXPORTED: u16 = 2;
/// The version of those without exported outputs.
const SEGMENT_VERSION_PLAIN: u16 = 1;

pub fn seal_manifest(manifest: &Manifest) -> Result<Vec<u8>, Unreadable> {
    let mut body = Vec::new();
    v1::encode_manifest(manifest, &mut body)?;
    Ok(envelope::seal(Kind::Manifest, MANIFEST_VERSION, &body))
}

pub fn open_manifest(bytes: &[u8]) -> Result<Manifest, Unreadable> {
    let (_, body) = envelope::open(Kind::Manifest, MANIFEST_VERSION, bytes)?;
    v1::decode_manifest(body)
}

/// Divides a story into segments.
#[derive(Debug, Default)]
pub struct SegmentWriter {
    body: Vec<u8>,
    entries: u32,
    /// The lowest version that has a form for all entries.
    version: u16,
    scratch: Vec<u8>,
}

impl SegmentWriter {
    /// Adds an entry. If it no longer fits into the current segment, returns that segment.
    ///
    /// An entry that is larger than a segment gets one of its own.
    pub fn push(
        &mut self,
        entry: &RunLogEntry,
    ) -> Result<Option<(SegmentName, Vec<u8>)>, Unreadable> {
        self.scratch.clear();
        v1::encode_entry(entry, &mut self.scratch)?;
        let room = SEGMENT_BYTES_MAX - envelope::HEAD_BYTES;
        let is_full = self.entries > 0 && self.body.len() + self.scratch.len() > room;
        let full = if is_full { self.finish() } else { None };
        self.body.extend_from_slice(&self.scratch);
        self.entries += 1;
        self.version = self.version.max(version_of(entry));
        Ok(full)
    }

    pub fn finish(&mut self) -> Option<(SegmentName, Vec<u8>)> {
        if self.entries == 0 {
            return None;
        }
        let version = std::mem::take(&mut self.version);
        let bytes = envelope::seal(Kind::Segment, version, &self.body);
        let digest = Digest::of(&bytes);
        let name = SegmentName { digest, bytes: bytes.len() as u64, entries: self.entries };
        self.body.clear();
        self.entries = 0;
        Some((name, bytes))
    }
}

fn version_of(entry: &RunLogEntry) -> u16 {
    let nodes = match entry {
        RunLogEntry::Node(node) => std::slice::from_ref(node),
        RunLogEntry::Alike(alike) => &alike.nodes[..],
        RunLogEntry::Frame(_) => &[],
    };
    let starved = |attempt: &AttemptRecord| attempt.reason == Some(ExitReason::OutOfMemory);
    match entry {
        _ if nodes.iter().flat_map(|node| &node.attempts).any(starved) => SEGMENT_VERSION,
        RunLogEntry::Node(node) if !node.exported.is_empty() => SEGMENT_VERSION_EXPORTED,
        _ => SEGMENT_VERSION_PLAIN,
    }
}

/// Checks that `bytes` are the segment with this name, without decoding them.
pub fn verify_segment(name: &SegmentName, bytes: &[u8]) -> Result<(), Unreadable> {
    let found = Digest::of(bytes);
    if found == name.digest {
        Ok(())
    } else {
        Err(Unreadable::OtherContent { expected: name.digest, found })
    }
}

/// Verifies a whole segment, then calls `visit` with each of its entries.
pub fn read_segment<E: From<Unreadable>>(
    name: &SegmentName,
    bytes: &[u8],
    visit: &mut dyn FnMut(RunLogEntry) -> Result<(), E>,
) -> Result<(), E> {
    verify_segment(name, bytes)?;
    let opened = envelope::open(Kind::Segment, SEGMENT_VERSION, bytes);
    let (_, mut body) = opened.map_err(|error| E::from(Unreadable::from(error)))?;
    while !body.is_empty() {
        let (entry, taken) = v1::decode_entry(body)?;
        body = &body[taken..];
        visit(entry)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
