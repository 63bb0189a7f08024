//! Primitives of a snapshot: numbers, texts, views and tables, packed into checksummed chunks.
//!
//! A snapshot is one stream of bytes without field tags, so `unpack` must read exactly what `pack`
//! wrote, in order. A value may span chunks. Long texts and the nodes of *views* (persistent trees
//! of named values) are written once and then referred to by number, so they stay shared after a
//! restore.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use dagmar_common::envelope::{self, EnvelopeError, EnvelopeKind};
use dagmar_common::ids::Digest;
use dagmar_common::scope::ValueView;
use dagmar_common::value::Value;

use super::entry::open_at_level;
use crate::state::graph::SharedGraph;

/// Size of one chunk with its envelope.
const CHUNK_BYTES_MAX: usize = 1 << 20;
/// Chunk number, and whether it is the last.
const CHUNK_HEADER_BYTES: usize = 5;
/// Views are balanced: one of a million names is about fifty levels deep.
const VIEW_DEPTH_MAX: u32 = 512;
/// Shorter texts are repeated rather than shared.
const SHARED_TEXT_BYTES_MIN: usize = 16;

/// The reason why a snapshot cannot be restored. Missing content is never guessed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestoreError {
    Envelope(EnvelopeError),
    /// A chunk is missing, repeated, or out of order.
    OutOfOrder {
        expected: u32,
        found: u32,
    },
    /// The chunks end before the state is complete.
    Truncated,
    /// The checksums hold but the content is invalid: another program wrote it.
    Malformed(&'static str),
    Graph(String),
    /// A backup of Dagmar 0.1.0 has runs, which would continue under other rules.
    RetiredRuns,
}

/// A type with a stored form in snapshots.
pub(crate) trait Pack: Sized {
    fn pack(&self, writer: &mut Writer<'_>);
    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError>;
}

/// Packs primitives into chunks. After the first error of the sink nothing more is written.
pub(crate) struct Writer<'a> {
    version: u16,
    sink: &'a mut dyn FnMut(&[u8]) -> io::Result<()>,
    buffer: Vec<u8>,
    chunks: u32,
    digests: Vec<u8>,
    result: io::Result<()>,
    /// Views and texts already written, by identity: shared parts are stored once.
    views: BTreeMap<usize, u32>,
    texts: BTreeMap<usize, u32>,
}

impl<'a> Writer<'a> {
    pub fn new(version: u16, sink: &'a mut dyn FnMut(&[u8]) -> io::Result<()>) -> Self {
        Writer {
            version,
            sink,
            buffer: Vec::with_capacity(CHUNK_BYTES_MAX),
            chunks: 0,
            digests: Vec::new(),
            result: Ok(()),
            views: BTreeMap::new(),
            texts: BTreeMap::new(),
        }
    }

    pub fn version(&self) -> u16 {
        self.version
    }

    #[inline]
    pub fn varint(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.buffer.push(number as u8 | 0x80);
            number >>= 7;
        }
        self.buffer.push(number as u8);
        self.flush_if_full();
    }

    pub fn signed_varint(&mut self, number: i64) {
        // Zigzag encoding, which keeps small negative numbers short.
        self.varint(((number << 1) ^ (number >> 63)) as u64);
    }

    pub fn bytes(&mut self, bytes: &[u8]) {
        self.varint(bytes.len() as u64);
        for chunk in bytes.chunks(CHUNK_BYTES_MAX / 2) {
            self.buffer.extend_from_slice(chunk);
            self.flush_if_full();
        }
    }

    /// Writes the length plus one and the bytes, or 0 and the id of a text written before.
    pub fn text(&mut self, text: &str) {
        if text.len() < SHARED_TEXT_BYTES_MIN {
            self.varint(text.len() as u64 + 1);
            self.buffer.extend_from_slice(text.as_bytes());
            return;
        }

        let next = self.texts.len() as u32;
        let id = *self.texts.entry(text.as_ptr() as usize).or_insert(next);
        if id != next {
            self.varint(0);
            self.varint(u64::from(id));
        } else {
            self.varint(text.len() as u64 + 1);
            for chunk in text.as_bytes().chunks(CHUNK_BYTES_MAX / 2) {
                self.buffer.extend_from_slice(chunk);
                self.flush_if_full();
            }
        }
    }

    fn flush_if_full(&mut self) {
        if self.buffer.len() >= CHUNK_BYTES_MAX / 2 {
            self.flush(false);
        }
    }

    fn flush(&mut self, is_last: bool) {
        let capacity = CHUNK_BYTES_MAX - envelope::HEADER_BYTES - CHUNK_HEADER_BYTES;
        let length = self.buffer.len().min(capacity);
        let mut body = Vec::with_capacity(length + CHUNK_HEADER_BYTES);
        body.extend_from_slice(&self.chunks.to_le_bytes());
        body.push(u8::from(is_last));
        body.extend(self.buffer.drain(..length));
        self.chunks += 1;
        if self.result.is_ok() {
            let sealed = envelope::seal(EnvelopeKind::SnapshotChunk, self.version, &body);
            self.digests.extend_from_slice(&Digest::of(&sealed).0);
            self.result = (self.sink)(&sealed);
        }
    }

    /// Writes the last chunk and returns the hash of all chunk hashes.
    pub fn finish(mut self) -> io::Result<Digest> {
        self.flush(true);
        self.result?;
        Ok(Digest::of(&self.digests))
    }
}

/// Unpacks primitives from chunks.
pub(crate) struct Reader<'a> {
    /// The version of all chunks; 0 before the first one is read.
    version: u16,
    source: &'a mut dyn FnMut() -> Option<Vec<u8>>,
    chunk: Vec<u8>,
    position: usize,
    chunks: u32,
    is_last: bool,
    views: Vec<ValueView>,
    texts: Vec<Arc<str>>,
    pub graphs: BTreeMap<Digest, Arc<SharedGraph>>,
}

impl<'a> Reader<'a> {
    pub fn new(source: &'a mut dyn FnMut() -> Option<Vec<u8>>) -> Self {
        Reader {
            version: 0,
            source,
            chunk: Vec::new(),
            position: 0,
            chunks: 0,
            is_last: false,
            views: Vec::new(),
            texts: Vec::new(),
            graphs: BTreeMap::new(),
        }
    }

    pub fn version(&self) -> u16 {
        self.version
    }

    fn next_chunk(&mut self) -> Result<(), RestoreError> {
        if self.is_last {
            return Err(RestoreError::Truncated);
        }
        self.chunk = (self.source)().ok_or(RestoreError::Truncated)?;
        let (version, body) = open_at_level(EnvelopeKind::SnapshotChunk, &self.chunk)
            .map_err(RestoreError::Envelope)?;
        if std::mem::replace(&mut self.version, version) != version && self.chunks > 0 {
            return Err(RestoreError::Malformed("chunks of several versions"));
        }
        let Some((&[a, b, c, d, is_last], rest)) = body.split_first_chunk() else {
            return Err(RestoreError::Malformed("a chunk without a header"));
        };

        let found = u32::from_le_bytes([a, b, c, d]);
        if found != self.chunks {
            return Err(RestoreError::OutOfOrder {
                expected: self.chunks,
                found,
            });
        }

        self.chunks += 1;
        self.is_last = is_last != 0;
        self.position = self.chunk.len() - rest.len();
        Ok(())
    }

    #[inline]
    fn byte(&mut self) -> Result<u8, RestoreError> {
        while self.position == self.chunk.len() {
            self.next_chunk()?;
        }
        self.position += 1;
        Ok(self.chunk[self.position - 1])
    }

    #[inline]
    pub fn varint(&mut self) -> Result<u64, RestoreError> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(number);
            }
        }
        Err(RestoreError::Malformed("an unterminated number"))
    }

    pub fn signed_varint(&mut self) -> Result<i64, RestoreError> {
        let number = self.varint()?;
        Ok((number >> 1) as i64 ^ -((number & 1) as i64))
    }

    pub fn varint_as<T: TryFrom<u64>>(&mut self) -> Result<T, RestoreError> {
        T::try_from(self.varint()?).map_err(|_| RestoreError::Malformed("a number out of range"))
    }

    pub fn bytes(&mut self) -> Result<Vec<u8>, RestoreError> {
        let length = self.varint()?;
        self.read_exact(length)
    }

    fn read_exact(&mut self, length: u64) -> Result<Vec<u8>, RestoreError> {
        let mut remaining = length as usize;
        // No preallocation: a corrupt length must not decide how much memory is reserved.
        let mut bytes = Vec::new();
        while remaining > 0 {
            if self.position == self.chunk.len() {
                self.next_chunk()?;
            }
            let available = remaining.min(self.chunk.len() - self.position);
            bytes.extend_from_slice(&self.chunk[self.position..self.position + available]);
            self.position += available;
            remaining -= available;
        }
        Ok(bytes)
    }

    pub fn text(&mut self) -> Result<Arc<str>, RestoreError> {
        let Some(length) = self.varint()?.checked_sub(1) else {
            let id = self.varint()?;
            let text = self.texts.get(id as usize).cloned();
            return text.ok_or(RestoreError::Malformed(
                "a reference to an undefined string",
            ));
        };

        let text: Arc<str> = String::from_utf8(self.read_exact(length)?)
            .map_err(|_| RestoreError::Malformed("a string that is not valid UTF-8"))?
            .into();
        if text.len() >= SHARED_TEXT_BYTES_MIN {
            self.texts.push(text.clone());
        }
        Ok(text)
    }

    /// Ends reading; an error if any bytes are left.
    pub fn finish(mut self) -> Result<(), RestoreError> {
        while self.position == self.chunk.len() && !self.is_last {
            self.next_chunk()?;
        }
        if self.position == self.chunk.len() && (self.source)().is_none() {
            Ok(())
        } else {
            Err(RestoreError::Malformed("trailing bytes"))
        }
    }
}

/// A tag comes first: 0 for an empty view, 1 for a new tree node, and `id + 2` for a known one.
impl Pack for ValueView {
    fn pack(&self, writer: &mut Writer<'_>) {
        let (Some(identity), Some((name, rank, value, left, right))) =
            (self.identity(), self.parts())
        else {
            return writer.varint(0);
        };

        if let Some(id) = writer.views.get(&identity) {
            let id = u64::from(*id);
            return writer.varint(id + 2);
        }
        writer.varint(1);
        writer.text(name);
        writer.varint(u64::from(rank));
        writer.text(value.raw_json());
        left.pack(writer);
        right.pack(writer);
        // Numbered after its children, which is the order in which the reader builds them.
        let next = writer.views.len() as u32;
        writer.views.insert(identity, next);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        unpack_view(reader, VIEW_DEPTH_MAX)
    }
}

/// Limits the depth: stored data must not decide how much stack is used.
fn unpack_view(reader: &mut Reader<'_>, depth: u32) -> Result<ValueView, RestoreError> {
    match reader.varint()? {
        0 => Ok(ValueView::default()),
        1 => {
            let depth = depth
                .checked_sub(1)
                .ok_or(RestoreError::Malformed("a view that is nested too deeply"))?;
            let name = reader.text()?;
            let rank = reader.varint_as()?;
            let value = Value::unpack(reader)?;
            let left = unpack_view(reader, depth)?;
            let right = unpack_view(reader, depth)?;
            let view = ValueView::from_parts(name, rank, value, left, right);
            reader.views.push(view.clone());
            Ok(view)
        }
        id => {
            let view = reader.views.get(id as usize - 2).cloned();
            view.ok_or(RestoreError::Malformed("a reference to an undefined view"))
        }
    }
}

impl Pack for Value {
    fn pack(&self, writer: &mut Writer<'_>) {
        writer.text(self.raw_json());
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        reader.text().map(Value::from_raw_json)
    }
}

impl Pack for Arc<str> {
    fn pack(&self, writer: &mut Writer<'_>) {
        writer.text(self);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        reader.text()
    }
}

impl std::fmt::Display for RestoreError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            RestoreError::Envelope(error) => write!(f, "a snapshot chunk {error}"),
            RestoreError::OutOfOrder { expected, found } => {
                write!(f, "expected snapshot chunk {expected}, found chunk {found}")
            }
            RestoreError::Truncated => f.write_str("the snapshot is truncated"),
            RestoreError::Malformed(description) => {
                write!(f, "the snapshot contains {description}")
            }
            RestoreError::RetiredRuns => {
                f.write_str("the snapshot contains live runs of Dagmar 0.1.0")
            }
            RestoreError::Graph(reason) => write!(f, "invalid graph in the snapshot: {reason}"),
        }
    }
}

impl std::error::Error for RestoreError {}
