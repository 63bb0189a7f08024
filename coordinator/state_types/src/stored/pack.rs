//! Primitives of a snapshot: numbers, texts, views and tables, packed into checksummed chunks.
//!
//! A snapshot is one stream of bytes without field tags, so `unpack` must read exactly what `pack`
//! wrote, in order. A value may span chunks. Long texts and the nodes of persistent `ValueView`
//! trees are written once and then referred to by number, so they stay shared after a restore.

use std::any::Any;
use std::io;
use std::sync::Arc;

use dagmar_types::collections::SortedMap;
use dagmar_types::envelope::{self, EnvelopeError, EnvelopeKind};
use dagmar_types::ids::Digest;
use dagmar_types::scope::{FileEntry, ScopeEntry, ValueView};
use dagmar_types::value::Value;

use super::envelopes::open_at_level;

/// Size of one chunk with its envelope.
const CHUNK_BYTES_MAX: usize = 1 << 20;
/// The size of the buffer at which a chunk is written. The other half of a chunk leaves room for
/// the bytes that cross this threshold.
const FLUSH_BYTES: usize = CHUNK_BYTES_MAX / 2;
/// Chunk number, and whether it is the last.
const CHUNK_HEADER_BYTES: usize = 5;
/// Views are balanced: one of a million names is about fifty levels deep.
const VIEW_DEPTH_MAX: u32 = 512;
/// Shorter texts are repeated rather than shared.
const SHARED_TEXT_BYTES_MIN: usize = 16;

/// The reason why a snapshot cannot be restored. Missing content is never guessed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    #[error("a snapshot chunk {0}")]
    Envelope(EnvelopeError),
    /// A chunk is missing, repeated, or out of order.
    #[error("expected snapshot chunk {expected}, found chunk {found}")]
    OutOfOrder { expected: u32, found: u32 },
    /// The chunks end before the state is complete.
    #[error("the snapshot is truncated")]
    Truncated,
    /// The checksums hold but the content is invalid: another program wrote it.
    #[error("the snapshot contains {0}")]
    Malformed(&'static str),
    #[error("invalid graph in the snapshot: {0}")]
    Graph(String),
}

/// A type with a stored form in snapshots.
pub trait Pack: Sized {
    fn pack(&self, writer: &mut Writer<'_>);
    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError>;
}

/// The stored form of an `Arc` of this type, for which only this crate can implement [`Pack`].
pub trait PackShared: Sized {
    fn pack_shared(&self, writer: &mut Writer<'_>);
    fn unpack_shared(reader: &mut Reader<'_>) -> Result<Arc<Self>, RestoreError>;
}

impl<T: PackShared> Pack for Arc<T> {
    fn pack(&self, writer: &mut Writer<'_>) {
        self.pack_shared(writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        T::unpack_shared(reader)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ChunkKind {
    Inner,
    Last,
}

/// Packs primitives into chunks. After the first error of the sink nothing more is written.
pub struct Writer<'a> {
    version: u16,
    sink: &'a mut dyn FnMut(&[u8]) -> io::Result<()>,
    buffer: Vec<u8>,
    chunk_count: u32,
    /// The hashes of the written chunks, concatenated.
    digests: Vec<u8>,
    result: io::Result<()>,
    /// The ids of the view nodes and texts that are already written, by their addresses.
    views: SortedMap<usize, u32>,
    texts: SortedMap<usize, u32>,
    texts_by_content: SortedMap<Digest, u32>,
}

impl<'a> Writer<'a> {
    pub fn new(version: u16, sink: &'a mut dyn FnMut(&[u8]) -> io::Result<()>) -> Self {
        Writer {
            version,
            sink,
            buffer: Vec::with_capacity(CHUNK_BYTES_MAX),
            chunk_count: 0,
            digests: Vec::new(),
            result: Ok(()),
            views: SortedMap::new(),
            texts: SortedMap::new(),
            texts_by_content: SortedMap::new(),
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
        self.append(bytes);
    }

    /// Writes the length plus one and the bytes, or 0 and the id of a text written before.
    ///
    /// Equal texts get one id, because replicas differ in which of them share an allocation. For
    /// example, an argument is part of its graph, but becomes a copy when it is restored.
    ///
    /// A long text is hashed once for each address. So it must be a whole allocation that outlives
    /// the writer, and never a temporary whose address another text could reuse.
    pub fn text(&mut self, text: &str) {
        if text.len() < SHARED_TEXT_BYTES_MIN {
            self.varint(text.len() as u64 + 1);
            self.buffer.extend_from_slice(text.as_bytes());
            return;
        }

        let new_id = self.texts_by_content.len() as u32;
        let id = *self.texts.entry(text.as_ptr() as usize).or_insert_with(|| {
            let content = Digest::of(text.as_bytes());
            *self.texts_by_content.entry(content).or_insert(new_id)
        });
        if id == new_id {
            self.varint(text.len() as u64 + 1);
            self.append(text.as_bytes());
        } else {
            self.varint(0);
            self.varint(u64::from(id));
        }
    }

    fn append(&mut self, bytes: &[u8]) {
        for piece in bytes.chunks(FLUSH_BYTES) {
            self.buffer.extend_from_slice(piece);
            self.flush_if_full();
        }
    }

    fn flush_if_full(&mut self) {
        if self.buffer.len() >= FLUSH_BYTES {
            self.write_chunk(ChunkKind::Inner);
        }
    }

    /// Sends one chunk to the sink. Bytes that do not fit stay in the buffer.
    fn write_chunk(&mut self, kind: ChunkKind) {
        let capacity = CHUNK_BYTES_MAX - envelope::HEADER_BYTES - CHUNK_HEADER_BYTES;
        let length = self.buffer.len().min(capacity);
        let mut body = Vec::with_capacity(length + CHUNK_HEADER_BYTES);
        body.extend_from_slice(&self.chunk_count.to_le_bytes());
        body.push(u8::from(kind == ChunkKind::Last));
        body.extend(self.buffer.drain(..length));
        self.chunk_count += 1;
        if self.result.is_ok() {
            let sealed = envelope::seal(EnvelopeKind::SnapshotChunk, self.version, &body);
            self.digests.extend_from_slice(&Digest::of(&sealed).0);
            self.result = (self.sink)(&sealed);
        }
    }

    /// Writes the last chunk and returns the hash of all chunk hashes.
    pub fn finish(mut self) -> io::Result<Digest> {
        // The rest fits into one chunk: it exceeds `FLUSH_BYTES` by one short text at most.
        self.write_chunk(ChunkKind::Last);
        self.result?;
        Ok(Digest::of(&self.digests))
    }
}

/// Unpacks primitives from chunks.
pub struct Reader<'a> {
    /// The version of all chunks; 0 before the first one is read.
    version: u16,
    source: &'a mut dyn FnMut() -> Option<Vec<u8>>,
    chunk: Vec<u8>,
    position: usize,
    chunk_count: u32,
    is_last: bool,
    /// The view nodes and long texts that were read so far. The id of each is its index.
    views: Vec<ValueView>,
    texts: Vec<Arc<str>>,
    /// Values such as graphs, which are read before the rows that refer to them by digest.
    pub shared: SortedMap<Digest, Arc<dyn Any + Send + Sync>>,
}

impl<'a> Reader<'a> {
    pub fn new(source: &'a mut dyn FnMut() -> Option<Vec<u8>>) -> Self {
        Reader {
            version: 0,
            source,
            chunk: Vec::new(),
            position: 0,
            chunk_count: 0,
            is_last: false,
            views: Vec::new(),
            texts: Vec::new(),
            shared: SortedMap::new(),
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
        if self.chunk_count > 0 && version != self.version {
            return Err(RestoreError::Malformed("chunks of several versions"));
        }
        self.version = version;
        let Some((&[a, b, c, d, is_last], rest)) = body.split_first_chunk() else {
            return Err(RestoreError::Malformed("a chunk without a header"));
        };

        let found = u32::from_le_bytes([a, b, c, d]);
        if found != self.chunk_count {
            return Err(RestoreError::OutOfOrder {
                expected: self.chunk_count,
                found,
            });
        }

        self.chunk_count += 1;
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

// Each stored view starts with one of these tags.
const EMPTY_VIEW_TAG: u64 = 0;
const NEW_VIEW_TAG: u64 = 1;
/// A tree node that was written before has this tag plus its id.
const FIRST_KNOWN_VIEW_TAG: u64 = 2;

impl Pack for ValueView {
    fn pack(&self, writer: &mut Writer<'_>) {
        let (Some(identity), Some((entry, rank, left, right))) = (self.identity(), self.parts())
        else {
            return writer.varint(EMPTY_VIEW_TAG);
        };

        if let Some(id) = writer.views.get(&identity) {
            let id = u64::from(*id);
            return writer.varint(FIRST_KNOWN_VIEW_TAG + id);
        }
        writer.varint(NEW_VIEW_TAG);
        entry.pack(writer);
        writer.varint(u64::from(rank));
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
fn unpack_view(reader: &mut Reader<'_>, levels_left: u32) -> Result<ValueView, RestoreError> {
    match reader.varint()? {
        EMPTY_VIEW_TAG => Ok(ValueView::default()),
        NEW_VIEW_TAG => {
            let levels_left = levels_left
                .checked_sub(1)
                .ok_or(RestoreError::Malformed("a view that is nested too deeply"))?;
            let entry = ScopeEntry::unpack(reader)?;
            let rank = reader.varint_as()?;
            let left = unpack_view(reader, levels_left)?;
            let right = unpack_view(reader, levels_left)?;
            let view = ValueView::from_parts(entry, rank, left, right);
            reader.views.push(view.clone());
            Ok(view)
        }
        tag => {
            let id = tag - FIRST_KNOWN_VIEW_TAG;
            let view = reader.views.get(id as usize).cloned();
            view.ok_or(RestoreError::Malformed("a reference to an undefined view"))
        }
    }
}

impl Pack for ScopeEntry {
    fn pack(&self, writer: &mut Writer<'_>) {
        match self {
            ScopeEntry::Value(name, value) => {
                writer.varint(0);
                name.pack(writer);
                value.pack(writer);
            }
            ScopeEntry::File(file) => {
                writer.varint(1);
                file.pack(writer);
            }
        }
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        match reader.varint()? {
            0 => Ok(ScopeEntry::Value(reader.text()?, Value::unpack(reader)?)),
            1 => Ok(FileEntry::unpack(reader)?.into()),
            _ => Err(RestoreError::Malformed("an unknown entry of a view")),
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
