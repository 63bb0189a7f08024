//! Encodes and decodes the chunks of a log segment, the file to which a worker appends the output
//! of its steps. A chunk has output and metrics of one attempt, which it identifies by its
//! namespace and the fence of its lease. An envelope around it adds a length and a checksum.
//!
//! The body is `fence u64 | length u8 | namespace`, then any number of `stream u8 | at i64 | omitted
//! u64 | length u32 | bytes`, little-endian. Stream 1 is stdout, 2 is stderr and 3 is metrics; `at` is
//! in microseconds since 1970, or 0 if it is unknown.

use std::ops::Range;

use dagmar_types::envelope::{self, EnvelopeError, EnvelopeKind, HEADER_BYTES};
use dagmar_types::ids::Fence;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::WallTime;

use crate::log_segments::{LogStream, LogText};

const VERSION: u16 = 2;
pub const FENCE_BYTES: usize = 8;
const RECORD_HEADER_BYTES: usize = 21;
const LENGTH_BYTES: usize = 4;
/// Bytes that a stream writes within this time share a record, and the time of the first of them.
const RECORD_WINDOW_MICROS: i64 = 1_000;

/// The attempt whose output a chunk has. A fence alone would let the records of one namespace, which
/// its members can forge, read or delete the output of another.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogOwner {
    pub namespace: Namespace,
    pub fence: Fence,
}

impl LogOwner {
    /// No lease has this fence.
    pub const NOBODY: LogOwner = LogOwner {
        namespace: Namespace::DEFAULT,
        fence: Fence(0),
    };

    fn to_bytes(&self) -> Vec<u8> {
        let name = self.namespace.to_field();
        let length = [name.len() as u8];
        [&self.fence.0.to_le_bytes()[..], &length, name.as_bytes()].concat()
    }

    /// Splits the body of a chunk into its owner and its records.
    fn split_off(body: &[u8]) -> Option<(LogOwner, &[u8])> {
        let (fence, rest) = body.split_first_chunk()?;
        let (length, rest) = rest.split_first()?;
        let (name, records) = rest.split_at_checked(usize::from(*length))?;
        let owner = LogOwner {
            namespace: Namespace::from_field(str::from_utf8(name).ok()?).ok()?,
            fence: Fence(u64::from_le_bytes(*fence)),
        };
        Some((owner, records))
    }
}

/// Buffers the next chunk of an attempt.
#[derive(Debug)]
pub struct ChunkBuilder {
    fence: Fence,
    /// The body of the chunk, which always starts with its owner.
    bytes: Vec<u8>,
    owner_bytes: usize,
    last: Option<LastRecord>,
    pub payload: ChunkPayload,
}

/// The record that later bytes of the same stream may extend.
#[derive(Debug, Clone, Copy)]
struct LastRecord {
    header_offset: usize,
    stream: LogStream,
    at: i64,
}

/// The bytes in the records of a chunk, headers excluded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChunkPayload {
    /// Stdout and stderr.
    pub output: u64,
    pub metrics: u64,
    pub usage: u64,
}

impl ChunkPayload {
    pub fn add(&mut self, text: LogText<&[u8]>) {
        match text.stream {
            LogStream::Stdout | LogStream::Stderr => self.output += text.bytes.len() as u64,
            LogStream::Metrics => self.metrics += text.bytes.len() as u64,
            LogStream::Usage => self.usage += text.bytes.len() as u64,
        }
    }
}

impl ChunkBuilder {
    pub fn new(owner: &LogOwner) -> Self {
        let bytes = owner.to_bytes();
        ChunkBuilder {
            fence: owner.fence,
            owner_bytes: bytes.len(),
            bytes,
            last: None,
            payload: ChunkPayload::default(),
        }
    }

    pub fn fence(&self) -> Fence {
        self.fence
    }

    pub fn is_empty(&self) -> bool {
        self.payload == ChunkPayload::default()
    }

    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Adds bytes to the last record if they belong to it, else as a new one.
    pub fn push(&mut self, text: LogText<&[u8]>) {
        let LogText {
            stream,
            at,
            omitted_bytes,
            bytes,
        } = text;
        let at = at.map_or(0, |at| at.0);
        let header_offset = match self.last {
            Some(last)
                if last.stream == stream
                    && omitted_bytes == 0
                    && (last.at..last.at + RECORD_WINDOW_MICROS).contains(&at) =>
            {
                last.header_offset
            }
            _ => self.start_record(stream, at, omitted_bytes),
        };

        self.bytes.extend_from_slice(bytes);
        // Update the record's length, which is the last field of its header.
        let header_end = header_offset + RECORD_HEADER_BYTES;
        let length = (self.bytes.len() - header_end) as u32;
        self.bytes[header_end - LENGTH_BYTES..header_end].copy_from_slice(&length.to_le_bytes());
        self.payload.add(text);
    }

    /// Appends the header of an empty record, and returns its offset.
    fn start_record(&mut self, stream: LogStream, at: i64, omitted_bytes: u64) -> usize {
        let header_offset = self.bytes.len();
        self.bytes.push(stream_number(stream));
        self.bytes.extend(at.to_le_bytes());
        self.bytes.extend(omitted_bytes.to_le_bytes());
        self.bytes.extend([0; LENGTH_BYTES]);
        self.last = Some(LastRecord {
            header_offset,
            stream,
            at,
        });
        header_offset
    }

    /// Writes the chunk to `out`, empties this body, and returns the length of the chunk.
    pub fn seal_into(&mut self, out: &mut Vec<u8>) -> u32 {
        let start = out.len();
        envelope::seal_into(EnvelopeKind::LogChunk, VERSION, &self.bytes, out);
        self.clear();
        (out.len() - start) as u32
    }

    /// Keeps the owner for the next chunk, but gives back the memory of a burst of output.
    pub fn clear(&mut self) {
        self.bytes.truncate(self.owner_bytes);
        self.bytes.shrink_to(4 << 10);
        self.last = None;
        self.payload = ChunkPayload::default();
    }

    pub fn records(&self) -> ChunkRecords<'_> {
        ChunkRecords {
            rest: &self.bytes[self.owner_bytes..],
        }
    }
}

/// Parses the first chunk in `bytes` into its owner, its records, and the remaining bytes.
pub fn open_first(bytes: &[u8]) -> Result<(LogOwner, ChunkRecords<'_>, &[u8]), EnvelopeError> {
    let (body, remainder) = envelope::open_first(EnvelopeKind::LogChunk, VERSION, bytes)?;
    let (owner, rest) = LogOwner::split_off(body).ok_or(EnvelopeError::BadMagic)?;
    Ok((owner, ChunkRecords { rest }, remainder))
}

/// The chunk with the same length and its text zeroed.
pub fn redacted(bytes: &[u8]) -> Result<Vec<u8>, EnvelopeError> {
    let (owner, records, _) = open_first(bytes)?;
    let mut body = owner.to_bytes();
    // Zeros read as records without any bytes.
    body.resize(body.len() + records.rest.len(), 0);
    Ok(envelope::seal(EnvelopeKind::LogChunk, VERSION, &body))
}

/// A valid chunk of the same length as the corrupt one at the start of `bytes`, which tells readers
/// that output is missing. None if its length is corrupt too. Searching for the next chunk would be
/// unsafe then, because a step can print bytes that look like a chunk of another attempt.
pub fn placeholder_for(bytes: &[u8]) -> Option<Vec<u8>> {
    // A header alone is a torn envelope, whose error has the length.
    let Err(EnvelopeError::Torn { expected_len, .. }) = open_first(bytes.get(..HEADER_BYTES)?)
    else {
        return None;
    };
    let (corrupt, rest) = bytes.split_at_checked(expected_len)?;
    if !rest.starts_with(&envelope::MAGIC) && !envelope::MAGIC.starts_with(rest) {
        return None;
    }

    let readable = LogOwner::split_off(&corrupt[HEADER_BYTES..]);
    let owner = readable.map_or(LogOwner::NOBODY, |(owner, _)| owner);
    let mut body = ChunkBuilder::new(&owner);
    body.push(LogText {
        stream: LogStream::Stderr,
        at: None,
        omitted_bytes: expected_len as u64,
        bytes: &b"\n"[..],
    });
    // This invalidates an unfinished line of metrics, so that it is not joined to a later one.
    body.push(LogText::new(LogStream::Metrics, None, b"\0\n"));
    // Zeros read as records without any bytes, and a record that does not fit is ignored.
    body.bytes.resize(expected_len - HEADER_BYTES, 0);
    Some(envelope::seal(EnvelopeKind::LogChunk, VERSION, &body.bytes))
}

/// The complete chunks at the start of `bytes`: the owner and the range of each. A torn one at the
/// end is left out.
pub fn complete_chunks(bytes: &[u8]) -> Result<Vec<(LogOwner, Range<usize>)>, EnvelopeError> {
    let mut chunks = Vec::new();
    let mut rest = bytes;
    while !rest.is_empty() {
        let start = bytes.len() - rest.len();
        match open_first(rest) {
            Ok((owner, _, remainder)) => {
                chunks.push((owner, start..bytes.len() - remainder.len()));
                rest = remainder;
            }
            Err(EnvelopeError::Torn { .. }) => break,
            Err(error) => return Err(error),
        }
    }
    Ok(chunks)
}

/// The fence in a chunk's header, without verifying the checksum.
pub fn fence_of(header: &[u8; HEADER_BYTES + FENCE_BYTES]) -> Fence {
    let mut fence = [0; FENCE_BYTES];
    fence.copy_from_slice(&header[HEADER_BYTES..]);
    Fence(u64::from_le_bytes(fence))
}

/// An iterator over records, in the order in which they were read from the task.
#[derive(Clone, Copy, Debug)]
pub struct ChunkRecords<'a> {
    rest: &'a [u8],
}

impl<'a> Iterator for ChunkRecords<'a> {
    type Item = LogText<&'a [u8]>;

    fn next(&mut self) -> Option<Self::Item> {
        let (stream, rest) = self.rest.split_first()?;
        let (at, rest) = rest.split_first_chunk()?;
        let (omitted_bytes, rest) = rest.split_first_chunk()?;
        let at = i64::from_le_bytes(*at);
        let omitted_bytes = u64::from_le_bytes(*omitted_bytes);
        let (length, rest) = rest.split_first_chunk()?;
        let (bytes, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        self.rest = rest;
        Some(LogText {
            stream: stream_with_number(*stream),
            at: (at != 0).then_some(WallTime(at)),
            omitted_bytes,
            bytes,
        })
    }
}

/// An unknown number, such as the 0 in a redacted chunk, counts as stdout.
fn stream_with_number(number: u8) -> LogStream {
    match number {
        2 => LogStream::Stderr,
        3 => LogStream::Metrics,
        4 => LogStream::Usage,
        _ => LogStream::Stdout,
    }
}

fn stream_number(stream: LogStream) -> u8 {
    match stream {
        LogStream::Stdout => 1,
        LogStream::Stderr => 2,
        LogStream::Metrics => 3,
        LogStream::Usage => 4,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner() -> LogOwner {
        LogOwner {
            namespace: "ml".parse().unwrap(),
            fence: Fence(258),
        }
    }

    fn text(stream: LogStream, at: i64, omitted_bytes: u64, bytes: &[u8]) -> LogText<&[u8]> {
        LogText {
            stream,
            at: Some(WallTime(at)),
            omitted_bytes,
            bytes,
        }
    }

    #[test]
    fn records_keep_their_order_and_merge_within_a_millisecond() {
        use LogStream::{Stderr, Stdout};
        let mut body = ChunkBuilder::new(&owner());
        body.push(text(Stdout, 7, 0, b"a"));
        body.push(text(Stdout, 1_006, 0, b"b\n"));
        body.push(text(Stdout, 1_007, 0, b"later"));
        body.push(text(Stderr, 1_007, 0, b"oh"));
        body.push(text(Stdout, 1_008, 0, b"c"));
        body.push(text(Stdout, 1_008, 9, b"after a gap"));
        assert_eq!(body.payload.output, 22);

        let mut out = b"before".to_vec();
        let length = body.seal_into(&mut out) as usize;
        assert_eq!(out.len(), 6 + length);
        assert!(body.is_empty());

        out.extend(b"after");
        let (found, records, rest) = open_first(&out[6..]).unwrap();
        let expected = [
            text(Stdout, 7, 0, b"ab\n"),
            text(Stdout, 1_007, 0, b"later"),
            text(Stderr, 1_007, 0, b"oh"),
            text(Stdout, 1_008, 0, b"c"),
            text(Stdout, 1_008, 9, b"after a gap"),
        ];
        assert_eq!(
            (found, records.collect::<Vec<_>>()),
            (owner(), expected.to_vec())
        );
        assert_eq!(rest, b"after");
    }

    #[test]
    fn a_placeholder_keeps_the_length_and_reports_the_gap() {
        let mut body = ChunkBuilder::new(&owner());
        body.push(text(LogStream::Stdout, 7, 0, b"x"));
        let mut bytes = Vec::new();
        body.seal_into(&mut bytes);
        *bytes.last_mut().unwrap() ^= 1;

        let placeholder = placeholder_for(&bytes).unwrap();
        assert_eq!(placeholder.len(), bytes.len());
        let (found, mut records, _) = open_first(&placeholder).unwrap();
        assert_eq!(found, owner());
        assert!(records.next().unwrap().omitted_bytes > 0);
    }

    /// Later versions must be able to read these bytes.
    #[test]
    fn a_chunk_matches_the_golden_file() {
        let records = || {
            [
                text(LogStream::Stderr, 3, 4, b"x"),
                text(LogStream::Stdout, 5, 0, b"y"),
            ]
        };

        let mut body = ChunkBuilder::new(&owner());
        let mut out = Vec::new();
        for record in records() {
            body.push(record);
        }

        body.seal_into(&mut out);
        let golden = dagmar_support::golden::frozen("log-chunk-v2.bin", &out);
        let (found, read, _) = open_first(&golden).unwrap();
        assert_eq!(
            (found, read.collect::<Vec<_>>()),
            (owner(), records().to_vec())
        );
    }
}
