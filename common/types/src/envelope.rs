//! The envelope around all stored data: magic, kind, version, length, checksum.
//!
//! ```text
//! "DAGM" | kind u16 | version u16 | body length u32 | CRC-32C u32 | body
//! ```
//!
//! Numbers are little-endian, and the checksum covers the first 12 bytes and the body. Readers tell
//! a torn envelope, which a crash cut short and recovery may discard, from a corrupt one.
//!
//! A reader accepts one version of its kind, and refuses all others.

use bincode::Encode;
use thiserror::Error;

use crate::encoding;
use crate::error::{self, Code};

/// Bytes before the body.
pub const HEADER_BYTES: usize = 16;
const LENGTH_OFFSET: usize = 8;
const CHECKSUM_OFFSET: usize = 12;

/// The first bytes of every envelope.
pub const MAGIC: [u8; 4] = *b"DAGM";

/// The type of what an envelope holds. Numbers are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub enum EnvelopeKind {
    /// One entry of the replicated log.
    Batch = 1,
    /// Raft's hard state: term, vote and commit index.
    HardState = 2,
    /// Raft's configuration, and the owner of the log.
    Membership = 3,
    /// One chunk of a snapshot of the state.
    SnapshotChunk = 4,
    /// The footer of a snapshot: a list of its chunks.
    SnapshotFooter = 5,
    /// The `highest_durable` file.
    Watermark = 6,
    /// A segment of a run's archive.
    Segment = 7,
    /// The manifest of a run's archive.
    Manifest = 8,
    /// A worker's record of a start or an exit.
    WorkerRecord = 9,
    /// One fragment of a Raft entry as stored in the log.
    LogEntry = 10,
    /// The canonical bytes of a graph in a run's archive.
    Graph = 11,
    /// Bytes that one attempt wrote, in a worker's log segment.
    LogChunk = 12,
    /// The id and the last incarnation of a worker daemon.
    WorkerIdentity = 13,
    /// The remembered hashes of local files.
    HashMemo = 14,
    /// Trials that a worker daemon was asked to start, persisted for its successor.
    PersistedStart = 15,
    /// A node of a directory tree in the catalog.
    TreeNode = 17,
    /// What a step was given, read and wrote.
    Trace = 18,
    /// The inputs that several traces have in common.
    SharedInputs = 19,
    /// The accesses that a tracer reports to its worker.
    TracerReport = 20,
    /// The results that the steps of a reproduction return instead of running.
    RecordedResults = 21,
    /// An entry of the result cache.
    CacheEntry = 22,
    /// The submission from which the runs of a deployed pipeline start.
    PipelineTemplate = 23,
    /// The table of contents of a history segment.
    HistoryContents = 30,
    /// The names and sizes of the files of an archive in a history segment.
    ArchiveListing = 31,
    /// A run in the index of a history.
    IndexedRun = 32,
    /// Records of the audit log.
    AuditSegment = 33,
    /// The outstanding deliveries of the runs of a project.
    DeliveryLedger = 34,
    /// The aliases and invalidations of a project or a namespace.
    ResultRegistry = 36,
    /// What removed runs were built from.
    RemovedBuilds = 37,
    /// The cluster that owns an epoch of a shared store.
    EpochClaim = 50,
    /// The objects that an epoch has inherited from earlier ones.
    EpochInheritance = 51,
    /// The deployed versions that a backup file needs.
    BackupTemplates = 52,
    /// The chunks of a large file in a shared store.
    ChunkList = 40,
    /// Compressed log chunks in a history segment.
    OutputBlock = 45,
    /// The ID of the boot in which unsynced data was valid.
    BootMarker = 46,
}

/// Why bytes are not the envelope that was expected. Only `Torn` can come from an unfinished write:
/// a corrupt length is reported as `Corrupt`, not as `Torn`.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum EnvelopeError {
    #[error("is truncated after {actual_len} of {expected_len} bytes")]
    Torn {
        actual_len: usize,
        expected_len: usize,
    },
    #[error("is not in a Dagmar format")]
    BadMagic,
    #[error("has checksum {found:08x}, expected {expected:08x}")]
    Corrupt { expected: u32, found: u32 },
    #[error("has kind {found}, expected kind {expected}")]
    WrongKind { expected: u16, found: u16 },
    #[error("{0}")]
    UnsupportedVersion(VersionMismatch),
}

/// An intact envelope in a version that this build does not read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("has version {found} of kind {kind}, but this build reads version {supported}")]
pub struct VersionMismatch {
    pub kind: u16,
    pub found: u16,
    pub supported: u16,
}

impl VersionMismatch {
    pub fn is_older(self) -> bool {
        self.found < self.supported
    }

    pub fn code(self) -> Code {
        if self.is_older() {
            Code::Older
        } else {
            Code::Newer
        }
    }

    /// The error for users. `subject` names the data, such as "the log of etl-7".
    pub fn to_error(self, subject: &str) -> error::Error {
        let (age, help) = if self.is_older() {
            ("an older", "use the version that wrote it")
        } else {
            ("a newer", "use the version that wrote it, or a newer one")
        };
        error::Error::new(
            self.code(),
            format!("{subject} was written by {age} version of Dagmar"),
        )
        .with_detail(format!("it {self}; it was left unchanged"))
        .with_help(help)
    }
}

/// Appends `body` in an envelope to `out`.
pub fn seal_into(kind: EnvelopeKind, version: u16, body: &[u8], out: &mut Vec<u8>) {
    let start = out.len();
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&(kind as u16).to_le_bytes());
    out.extend_from_slice(&version.to_le_bytes());
    out.extend_from_slice(&(body.len() as u32).to_le_bytes());
    let sum = checksum(&out[start..], body);
    out.extend_from_slice(&sum.to_le_bytes());
    out.extend_from_slice(body);
}

pub fn seal(kind: EnvelopeKind, version: u16, body: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(HEADER_BYTES + body.len());
    seal_into(kind, version, body, &mut out);
    out
}

/// An envelope with the [`encoding`] of `value` as its body.
pub fn seal_encoded(kind: EnvelopeKind, version: u16, value: &impl Encode) -> Vec<u8> {
    seal(kind, version, &encoding::encode(value))
}

/// Opens the one envelope that fills `bytes` exactly, and returns its body.
pub fn open(kind: EnvelopeKind, version: u16, bytes: &[u8]) -> Result<&[u8], EnvelopeError> {
    let (body, rest) = open_first(kind, version, bytes)?;
    if rest.is_empty() {
        Ok(body)
    } else {
        Err(EnvelopeError::BadMagic)
    }
}

/// The version in the header that `bytes` start with. Only opening the envelope verifies it.
pub fn peek_version(bytes: &[u8]) -> Option<u16> {
    let header = bytes.get(..HEADER_BYTES)?;
    header
        .starts_with(&MAGIC)
        .then(|| u16::from_le_bytes([header[6], header[7]]))
}

/// Opens the first of several envelopes, and returns its body and the remaining bytes.
pub fn open_first(
    kind: EnvelopeKind,
    version: u16,
    bytes: &[u8],
) -> Result<(&[u8], &[u8]), EnvelopeError> {
    let magic = &bytes[..bytes.len().min(MAGIC.len())];
    // A torn write can end within the magic, so a prefix of it is accepted here.
    if !MAGIC.starts_with(magic) {
        return Err(EnvelopeError::BadMagic);
    }

    if bytes.len() < HEADER_BYTES {
        return Err(EnvelopeError::Torn {
            actual_len: bytes.len(),
            expected_len: HEADER_BYTES,
        });
    }

    let found_kind = u16::from_le_bytes([bytes[4], bytes[5]]);
    let found_version = u16::from_le_bytes([bytes[6], bytes[7]]);
    let body_len = u32::from_le_bytes([bytes[8], bytes[9], bytes[10], bytes[11]]);
    let expected = u32::from_le_bytes([bytes[12], bytes[13], bytes[14], bytes[15]]);

    let expected_len = HEADER_BYTES.saturating_add(body_len as usize);
    let Some(body) = bytes.get(HEADER_BYTES..expected_len) else {
        // A flipped bit in the length also makes the body seem cut short. If that were reported as
        // torn, recovery would discard this envelope and all valid ones after it.
        if matches_at_other_length(bytes, expected) {
            let found = checksum(&bytes[..CHECKSUM_OFFSET], &bytes[HEADER_BYTES..]);
            return Err(EnvelopeError::Corrupt { expected, found });
        }
        return Err(EnvelopeError::Torn {
            actual_len: bytes.len(),
            expected_len,
        });
    };

    // The checksum comes first, so that a corrupt header is not taken for another version.
    let found = checksum(&bytes[..CHECKSUM_OFFSET], body);
    if expected != found {
        return Err(EnvelopeError::Corrupt { expected, found });
    }
    if found_kind != kind as u16 {
        return Err(EnvelopeError::WrongKind {
            expected: kind as u16,
            found: found_kind,
        });
    }

    if found_version != version {
        return Err(EnvelopeError::UnsupportedVersion(VersionMismatch {
            kind: found_kind,
            found: found_version,
            supported: version,
        }));
    }
    Ok((body, &bytes[expected_len..]))
}

/// Whether a seemingly truncated envelope would have the `expected` checksum with another value in
/// its length field. If so, the body is complete, and that field is corrupt.
fn matches_at_other_length(bytes: &[u8], expected: u32) -> bool {
    let before_length = &bytes[..LENGTH_OFFSET];
    let rest = &bytes[HEADER_BYTES..];
    // Extend the body's checksum from one candidate end to the next, to read each byte only once.
    let mut body_sum = 0;
    let mut previous_end = 0;
    for end in (0..=rest.len()).filter(|end| is_at_boundary(&rest[*end..])) {
        body_sum = crc32c::crc32c_append(body_sum, &rest[previous_end..end]);
        previous_end = end;
        let length = (end as u32).to_le_bytes();
        let header_sum = crc32c::crc32c_append(crc32c::crc32c(before_length), &length);
        if crc32c::crc32c_combine(header_sum, body_sum, end) == expected {
            return true;
        }
    }
    false
}

/// True at the end of the input and at the start of another envelope, even a truncated one.
fn is_at_boundary(rest: &[u8]) -> bool {
    MAGIC.starts_with(&rest[..rest.len().min(MAGIC.len())])
}

fn checksum(header: &[u8], body: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(header), body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_bit_flip_and_truncation_is_detected() {
        let sealed = seal(EnvelopeKind::Manifest, 1, b"what was run");
        assert_eq!(
            open(EnvelopeKind::Manifest, 1, &sealed),
            Ok(&b"what was run"[..])
        );

        for bit in 0..sealed.len() * 8 {
            let mut damaged = sealed.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let error = open(EnvelopeKind::Manifest, 1, &damaged).expect_err("corrupt bytes");
            assert!(
                !matches!(error, EnvelopeError::Torn { .. }),
                "bit {bit}: {error}"
            );
        }

        for length in 0..sealed.len() {
            let torn = open(EnvelopeKind::Manifest, 1, &sealed[..length]);
            assert!(
                matches!(torn, Err(EnvelopeError::Torn { .. })),
                "cut at {length}"
            );
        }
    }

    /// In a series of envelopes, each bit flip is corruption and each truncation a torn write.
    #[test]
    fn a_corrupt_length_is_not_mistaken_for_a_torn_write() {
        let mut stream = Vec::new();
        let bodies: [&[u8]; 4] = [b"one", b"", b"a third, with DAGM in it", b"four"];
        for body in bodies.iter() {
            seal_into(EnvelopeKind::LogChunk, 1, body, &mut stream);
        }

        let read = |mut bytes: &[u8]| -> Result<usize, EnvelopeError> {
            let mut count = 0;
            while !bytes.is_empty() {
                bytes = open_first(EnvelopeKind::LogChunk, 1, bytes)?.1;
                count += 1;
            }
            Ok(count)
        };

        for length in 0..stream.len() {
            let torn = |error| matches!(error, EnvelopeError::Torn { .. });
            let result = read(&stream[..length]);
            assert!(
                result.clone().map_or_else(torn, |count| count < 4),
                "cut at {length}: {result:?}"
            );

            // Corruption before a torn end is still detected.
            for bit in 0..(length.min(HEADER_BYTES + 3)) * 8 {
                let mut damaged = stream[..length].to_vec();
                damaged[bit / 8] ^= 1 << (bit % 8);
                let error = read(&damaged).expect_err("corrupt bytes");
                let is_detected = length < HEADER_BYTES + 3 || !torn(error.clone());
                assert!(is_detected, "bit {bit}, cut at {length}: {error}");
            }
        }

        for bit in 0..stream.len() * 8 {
            let mut damaged = stream.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let error = read(&damaged).expect_err("corrupt bytes");
            assert!(
                !matches!(error, EnvelopeError::Torn { .. }),
                "bit {bit}: {error}"
            );
        }
    }

    #[test]
    fn trailing_bytes_after_an_envelope_are_rejected() {
        let sealed = seal(EnvelopeKind::Manifest, 1, b"one");
        for rest in [&b"x"[..], &MAGIC, &sealed] {
            let found = open(EnvelopeKind::Manifest, 1, &[&sealed, rest].concat()).err();
            assert_eq!(
                found,
                Some(EnvelopeError::BadMagic),
                "{} bytes more",
                rest.len()
            );
        }
    }

    #[test]
    fn wrong_kinds_and_versions_have_distinct_errors() {
        let sealed = seal(EnvelopeKind::Segment, 2, b"");
        assert!(matches!(
            open(EnvelopeKind::Manifest, 2, &sealed),
            Err(EnvelopeError::WrongKind { .. })
        ));
        for (supported, code) in [(1, Code::Newer), (3, Code::Older)] {
            let opened = open(EnvelopeKind::Segment, supported, &sealed);
            let Err(EnvelopeError::UnsupportedVersion(mismatch)) = opened else {
                panic!("a reader of version {supported} gives {opened:?}");
            };
            assert_eq!(mismatch.to_error("the segment").code, code);
        }
    }
}
