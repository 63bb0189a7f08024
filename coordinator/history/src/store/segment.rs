//! A history segment: one immutable object with the archives, step output and removals of many
//! runs.
//!
//! ```text
//! body of each entry | table of contents | length of the table (8 bytes)
//! ```
//!
//! The table has everything that the index needs. The body of an archive is its files, followed in
//! the same way by a listing of them.
//!
//! A history is the union of its segments, in any order, and a duplicate entry changes nothing. So
//! writers need no coordination, and segments can be merged at any time.

use std::fs::File;
use std::ops::{Range, RangeInclusive};
use std::os::unix::fs::FileExt;
use std::path::Path;

use bincode::{Decode, Encode};
use dagmar_run_log::archive_format::{ArchiveDecodeError, ArchiveManifest};
use dagmar_types::encoding;
use dagmar_types::envelope::{self, EnvelopeKind};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Fence, RunId, ShortWorkerId};
use dagmar_types::time::WallTime;
use tempfile::NamedTempFile;

use super::index::IndexedRun;

const VERSION: u16 = 3;
const LENGTH_BYTES: u64 = size_of::<u64>() as u64;
/// How much of the end of an object is read at first to find its table. For a small archive, this
/// also fetches all its files.
const TAIL_BYTES: u64 = 64 << 10;
/// An estimate of the size of an entry in the table of contents.
const ENTRY_BYTES: u64 = 100;
const COPY_BYTES: u64 = 8 << 20;

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct HistoryEntry {
    pub run: RunId,
    pub generation: u32,
    pub kind: EntryKind,
    pub body: Range<u64>,
    /// The CRC-32C of the body, checked when it is copied. Its parts have checksums of their own.
    pub(crate) checksum: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum EntryKind {
    /// `lacks_output`: the writer did not have the output of every attempt.
    Archive {
        run: Box<IndexedRun>,
        lacks_output: bool,
    },
    /// The output that the archive lacked has been added.
    OutputComplete,
    /// Removes the run up to this generation. The body says what else hosts must delete.
    Removal(WallTime),
    /// Compressed log chunks. A run can have these while it is live, and so without an archive.
    OutputBlock(BlockExtent),
}

impl EntryKind {
    pub fn block_extent(&self) -> Option<&BlockExtent> {
        match self {
            EntryKind::OutputBlock(extent) => Some(extent),
            _ => None,
        }
    }
}

/// Which output a block has, so that a reader loads only the blocks that it needs.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub struct BlockExtent {
    pub(crate) worker: ShortWorkerId,
    /// The number of the worker's log segment from which the chunks come.
    pub(crate) segment: u32,
    /// Where they are in that segment. Chunks of other attempts lie between them.
    pub(crate) offsets: Range<u64>,
    /// The end of the run's preceding block from that segment, or 0 if there is none. By this,
    /// readers notice that the store has lost a part of a log.
    pub(crate) previous_end: u64,
    pub(crate) fences: RangeInclusive<Fence>,
    /// The size of the block without compression.
    pub(crate) content_bytes: u64,
    pub(crate) has_metrics: bool,
    pub(crate) stored_at: WallTime,
}

/// Reads a range of an object.
pub type ReadRange<'a> = dyn Fn(Range<u64>) -> Result<Vec<u8>, Error> + Send + Sync + 'a;

/// Receives the files of an archive by their relative paths.
pub type PutFile<'a> = dyn FnMut(&str, &[u8]) -> Result<(), Error> + 'a;

/// Builds a segment in a temporary file.
pub struct HistorySegmentWriter {
    file: NamedTempFile,
    /// The end of the last complete entry. Anything after it is from a failed entry, and will be
    /// overwritten.
    length: u64,
    entries: Vec<HistoryEntry>,
}

/// A complete segment, deleted from the disk when it is dropped.
pub struct FinishedSegment {
    pub(crate) file: NamedTempFile,
    pub(crate) bytes: u64,
    pub(crate) entries: Vec<HistoryEntry>,
}

/// The body of the entry that is being added.
struct Body<'a> {
    file: &'a NamedTempFile,
    range: Range<u64>,
    checksum: u32,
}

impl Body<'_> {
    fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let written = self.file.as_file().write_all_at(bytes, self.range.end);
        written.map_err(|error| Error::storage("write", self.file.path(), &error))?;
        self.range.end += bytes.len() as u64;
        self.checksum = crc32c::crc32c_append(self.checksum, bytes);
        Ok(())
    }

    fn write_table(&mut self, kind: EnvelopeKind, table: &impl Encode) -> Result<(), Error> {
        let mut sealed = envelope::seal_encoded(kind, VERSION, table);
        sealed.extend((sealed.len() as u64).to_le_bytes());
        self.write(&sealed)
    }
}

impl HistorySegmentWriter {
    pub fn new_in(directory: &Path) -> Result<Self, Error> {
        let file = NamedTempFile::new_in(directory)
            .map_err(|error| Error::storage("write to", directory, &error))?;
        Ok(HistorySegmentWriter {
            file,
            length: 0,
            entries: Vec::new(),
        })
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The approximate size of the finished segment.
    pub fn bytes(&self) -> u64 {
        self.length + self.entries.len() as u64 * ENTRY_BYTES
    }

    /// Adds an entry. If this fails or panics, the segment is unchanged. The same holds for
    /// `add_archive` and `copy`.
    pub fn add(
        &mut self,
        run: &RunId,
        generation: u32,
        kind: EntryKind,
        bytes: &[u8],
    ) -> Result<(), Error> {
        let mut body = self.next_body();
        body.write(bytes)?;
        self.commit_entry(HistoryEntry {
            run: run.clone(),
            generation,
            kind,
            body: body.range,
            checksum: body.checksum,
        });
        Ok(())
    }

    /// Adds the archive whose files `write` produces.
    pub fn add_archive(
        &mut self,
        lacks_output: bool,
        write: impl FnOnce(&mut PutFile<'_>) -> Result<ArchiveManifest, Error>,
    ) -> Result<ArchiveManifest, Error> {
        let mut body = self.next_body();
        let mut listing = Listing::new();
        let manifest = write(&mut |name, bytes| {
            listing.push((name.to_owned(), bytes.len() as u64));
            body.write(bytes)
        })?;
        body.write_table(EnvelopeKind::ArchiveListing, &listing)?;
        let run = manifest.record.run_id.clone();
        let generation = manifest.record.generation;
        let kind = EntryKind::Archive {
            run: Box::new(IndexedRun::of(&manifest)),
            lacks_output,
        };
        self.commit_entry(HistoryEntry {
            run,
            generation,
            kind,
            body: body.range,
            checksum: body.checksum,
        });
        Ok(manifest)
    }

    /// Copies an entry of another segment.
    pub fn copy(&mut self, entry: HistoryEntry, source: &ReadRange<'_>) -> Result<(), Error> {
        let mut body = self.next_body();
        read_verified(&entry, source, |piece| body.write(piece))?;
        let body = body.range;
        self.commit_entry(HistoryEntry { body, ..entry });
        Ok(())
    }

    pub fn finish(self) -> Result<FinishedSegment, Error> {
        let mut table = self.next_body();
        table.write_table(EnvelopeKind::HistoryContents, &self.entries)?;
        let bytes = table.range.end;
        // Cuts off what a failed entry has left.
        let truncated = File::set_len(self.file.as_file(), bytes);
        truncated.map_err(|error| Error::storage("write", self.file.path(), &error))?;
        Ok(FinishedSegment {
            file: self.file,
            bytes,
            entries: self.entries,
        })
    }

    fn next_body(&self) -> Body<'_> {
        Body {
            file: &self.file,
            range: self.length..self.length,
            checksum: 0,
        }
    }

    fn commit_entry(&mut self, entry: HistoryEntry) {
        self.length = entry.body.end;
        self.entries.push(entry);
    }
}

/// Passes the body of an entry to `visit` in pieces. The checksum is compared only after the last
/// piece, so the caller must discard what it has received if this fails.
pub fn read_verified(
    entry: &HistoryEntry,
    source: &ReadRange<'_>,
    mut visit: impl FnMut(&[u8]) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut checksum = 0;
    for start in entry.body.clone().step_by(COPY_BYTES as usize) {
        let piece = source(start..entry.body.end.min(start.saturating_add(COPY_BYTES)))?;
        checksum = crc32c::crc32c_append(checksum, &piece);
        visit(&piece)?;
    }

    if checksum == entry.checksum {
        return Ok(());
    }
    let run = &entry.run;
    Err(
        Error::new(Code::Damaged, format!("the archive of {run} is corrupt"))
            .with_help(format!("dagmar rm {run}")),
    )
}

/// Reads the table of contents of a segment of `bytes` bytes. `name` is for messages.
pub fn read_contents(
    name: &str,
    bytes: u64,
    read: &ReadRange<'_>,
) -> Result<Vec<HistoryEntry>, Error> {
    let (entries, _): (Vec<HistoryEntry>, _) =
        read_table(EnvelopeKind::HistoryContents, name, bytes, read)?;
    if entries
        .iter()
        .all(|entry| entry.body.start <= entry.body.end && entry.body.end <= bytes)
    {
        return Ok(entries);
    }
    Err(Error::new(Code::Damaged, format!("{name} is truncated")))
}

/// Returns the table, and the last bytes of the object.
fn read_table<T: for<'a> bincode::BorrowDecode<'a, ()>>(
    kind: EnvelopeKind,
    name: &str,
    bytes: u64,
    read: &ReadRange<'_>,
) -> Result<(T, Vec<u8>), Error> {
    let truncated = || Error::new(Code::Damaged, format!("{name} is truncated or corrupt"));
    let table_end = bytes.checked_sub(LENGTH_BYTES).ok_or_else(truncated)?;
    // Each read may be a request to an object store, so try to get the table and its length in one.
    let mut tail = read(bytes.saturating_sub(TAIL_BYTES)..bytes)?;
    let table_bytes = u64::from_le_bytes(*tail.last_chunk().ok_or_else(truncated)?);
    let table_start = table_end.checked_sub(table_bytes).ok_or_else(truncated)?;
    let needed_bytes = bytes - table_start;
    if needed_bytes > tail.len() as u64 {
        tail = read(table_start..bytes)?;
    }

    let start_in_tail = tail.len() - needed_bytes as usize;
    let sealed = &tail[start_in_tail..][..table_bytes as usize];
    let decode = || -> Result<T, ArchiveDecodeError> {
        let encoded = envelope::open(kind, VERSION, sealed)?;
        Ok(encoding::decode(encoded)?)
    };
    let table = decode().map_err(|error| decode_error(name, &error))?;
    Ok((table, tail))
}

pub(crate) fn decode_error(name: &str, error: &ArchiveDecodeError) -> Error {
    match error {
        ArchiveDecodeError::Envelope(envelope::EnvelopeError::UnsupportedVersion(mismatch)) => {
            mismatch.to_error(name)
        }
        _ => Error::new(Code::Damaged, format!("{name} {error}")),
    }
}

/// The names and sizes of the files of an archive, in the order of their bytes.
type Listing = Vec<(String, u64)>;

/// The files of an archive in a segment.
pub struct PackedArchive {
    /// For messages.
    pub(crate) name: String,
    bytes: u64,
    listing: Listing,
    /// The last bytes of the body, which were read to get the listing.
    tail: Vec<u8>,
    read: Box<ReadRange<'static>>,
    /// Called when a file cannot be decoded.
    pub(crate) on_damage: Box<dyn Fn() + Send + Sync>,
}

impl PackedArchive {
    /// `read` takes ranges of the entry's body, which has `bytes` bytes.
    pub fn open(name: String, bytes: u64, read: Box<ReadRange<'static>>) -> Result<Self, Error> {
        let (listing, tail) = read_table(EnvelopeKind::ArchiveListing, &name, bytes, &*read)?;
        Ok(PackedArchive {
            name,
            bytes,
            listing,
            tail,
            read,
            on_damage: Box::new(|| ()),
        })
    }

    pub fn read(&self, file: &str) -> Result<Vec<u8>, Error> {
        let mut start = 0_u64;
        let tail_start = self.bytes - self.tail.len() as u64;
        for (name, length) in &self.listing {
            let end = start.saturating_add(*length);
            if name == file && end <= self.bytes {
                // A file near the end has already been read together with the listing.
                return match start.checked_sub(tail_start) {
                    Some(offset) => Ok(self.tail[offset as usize..][..*length as usize].to_vec()),
                    None => (self.read)(start..end),
                };
            }
            start = end;
        }

        Err(Error::new(
            Code::Damaged,
            format!("{} lacks its file {file}", self.name),
        ))
    }
}

#[cfg(test)]
mod tests;
