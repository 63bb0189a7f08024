//! Reads the output of an attempt from a directory of log segments.
//!
//! Attempts that run at the same time write to the same segment, so a reader keeps only the chunks
//! with its attempt's fence. The outcome of an attempt has the byte range to read. Without an
//! outcome, all segments are searched. A chunk may be torn (only partly written).

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use dagmar_types::collections::SortedSet;
use dagmar_types::envelope::{EnvelopeError, HEADER_BYTES};
use dagmar_types::ids::Fence;
use dagmar_types::lease::LogRange;
use dagmar_types::namespace::Namespace;
use thiserror::Error;

use crate::files::if_exists;
use crate::log_segments::{LogOwner, LogText, chunk};

/// The size of one read; larger than any chunk.
const READ_BYTES: usize = 1 << 20;
/// As the end of a range, this means that a segment is read as far as it goes.
const END_OF_FILE: u64 = u64::MAX;

#[derive(Debug, Error)]
pub enum LogSegmentError {
    #[error("log segment {0} not found")]
    Missing(u32),
    #[error("cannot read a log segment: {0}")]
    Read(#[from] io::Error),
    #[error("log segment {0} is corrupt: it {1}")]
    Damaged(u32, EnvelopeError),
    #[error("log segment {0} is corrupt: a chunk of {1} bytes exceeds the limit")]
    TooLong(u32, usize),
}

impl LogSegmentError {
    /// The corrupt or missing file in `directory`; the directory itself if it is not known.
    pub fn path(&self, directory: &Path) -> PathBuf {
        match self {
            LogSegmentError::Missing(number)
            | LogSegmentError::Damaged(number, _)
            | LogSegmentError::TooLong(number, _) => segment_path(directory, *number),
            LogSegmentError::Read(_) => directory.to_owned(),
        }
    }
}

pub fn segment_path(directory: &Path, number: u32) -> PathBuf {
    directory.join(format!("{number:08}.log"))
}

/// The numbers of the segments in `directory`, in order.
pub fn segments_in(directory: &Path) -> io::Result<Vec<u32>> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|name| name.strip_suffix(".log"));
        numbers.extend(number.and_then(|number| number.parse::<u32>().ok()));
    }
    numbers.sort_unstable();
    Ok(numbers)
}

/// Reads the output of an attempt at the location in its outcome. On corruption, the output before
/// it is visited and an error is returned.
pub fn read(
    directory: &Path,
    fence: Fence,
    location: &LogRange,
    visit: &mut dyn FnMut(LogText<&[u8]>),
) -> Result<(), LogSegmentError> {
    if location.length == 0 {
        return Ok(());
    }
    let range = location.offset..location.offset.saturating_add(location.length);
    let mut visit_chunk = |_, owner: LogOwner, records: chunk::ChunkRecords<'_>| {
        if owner.fence == fence {
            for text in records {
                visit(text);
            }
        }
    };
    walk(directory, location.segment, range, &mut visit_chunk)
}

/// Reads the output of an attempt without an outcome, whose worker was killed. A torn chunk at the
/// end of a segment counts as its end.
pub fn search(
    directory: &Path,
    fence: Fence,
    visit: &mut dyn FnMut(LogText<&[u8]>),
) -> Result<(), LogSegmentError> {
    search_chunks(directory, |_, _, owner, records| {
        if owner.fence == fence {
            for text in records {
                visit(text);
            }
        }
    })
}

/// The complete chunks of one segment, in order: the owner and the range of each. A torn chunk at
/// the end is left out.
pub fn chunks_in(
    directory: &Path,
    number: u32,
) -> Result<Vec<(LogOwner, Range<u64>)>, LogSegmentError> {
    let mut chunks = Vec::new();
    visit_chunks(directory, number, &mut |range, owner, _| {
        chunks.push((owner, range))
    })?;
    Ok(chunks)
}

/// Like [`chunks_in`], with the payload size of each chunk.
pub fn visit_chunks(
    directory: &Path,
    number: u32,
    visit: &mut dyn FnMut(Range<u64>, LogOwner, chunk::ChunkPayload),
) -> Result<(), LogSegmentError> {
    walk_segment(directory, number, &mut |range, owner, records| {
        let mut payload = chunk::ChunkPayload::default();
        for text in records {
            payload.add(text);
        }
        visit(range, owner, payload);
    })
}

/// Overwrites the output of these attempts in place, so that other chunks keep their offsets. Skips
/// a segment that was last written before `since`.
pub fn redact(
    directory: &Path,
    number: u32,
    namespace: &Namespace,
    attempts: &SortedSet<Fence>,
    since: SystemTime,
) -> Result<(), LogSegmentError> {
    let path = segment_path(directory, number);
    if fs::metadata(&path)?.modified()? < since {
        return Ok(());
    }

    let mut chunks = chunks_in(directory, number)?;
    chunks.retain(|(owner, _)| owner.namespace == *namespace && attempts.contains(&owner.fence));
    if chunks.is_empty() {
        return Ok(());
    }

    let file = File::options().read(true).write(true).open(path)?;
    let written = file.metadata()?.modified()?;
    for (_, range) in chunks {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        file.read_exact_at(&mut bytes, range.start)?;
        let redacted =
            chunk::redacted(&bytes).map_err(|error| LogSegmentError::Damaged(number, error))?;
        file.write_all_at(&redacted, range.start)?;
    }

    // Restore the modification time, or redaction would postpone the segment's removal.
    file.set_modified(written)?;
    Ok(file.sync_all()?)
}

/// Whether these segments contain the whole range, starting with a chunk of its attempt.
pub fn contains(directory: &Path, location: &LogRange) -> bool {
    let Ok(file) = File::open(segment_path(directory, location.segment)) else {
        return false;
    };
    let length = file.metadata().map_or(0, |metadata| metadata.len());
    let mut header = [0; HEADER_BYTES + chunk::FENCE_BYTES];
    length >= location.offset + location.length
        && file.read_exact_at(&mut header, location.offset).is_ok()
        && chunk::fence_of(&header) == location.fence
}

/// Finds the location of an attempt's output; None if there is none.
pub fn locate(directory: &Path, fence: Fence) -> Result<Option<LogRange>, LogSegmentError> {
    let mut location: Option<LogRange> = None;
    search_chunks(directory, |segment, chunk, owner, _| {
        if owner.fence == fence {
            let first = LogRange {
                fence,
                segment,
                offset: chunk.start,
                ..LogRange::default()
            };
            // A worker writes all chunks of an attempt to one segment, so a later chunk only
            // extends the range.
            let location = location.get_or_insert(first);
            location.length = chunk.end - location.offset;
        }
    })?;
    Ok(location)
}

/// Visits every chunk of every segment, with the number of its segment.
fn search_chunks(
    directory: &Path,
    mut visit: impl FnMut(u32, Range<u64>, LogOwner, chunk::ChunkRecords<'_>),
) -> Result<(), LogSegmentError> {
    for segment in segments_in(directory)? {
        walk_segment(directory, segment, &mut |range, owner, records| {
            visit(segment, range, owner, records);
        })?;
    }
    Ok(())
}

/// Visits all complete chunks of a segment.
fn walk_segment(
    directory: &Path,
    number: u32,
    visit: &mut dyn FnMut(Range<u64>, LogOwner, chunk::ChunkRecords<'_>),
) -> Result<(), LogSegmentError> {
    match walk(directory, number, 0..END_OF_FILE, visit) {
        // The last chunk is still being written, or its writer has died.
        Err(LogSegmentError::Damaged(_, EnvelopeError::Torn { .. })) => Ok(()),
        walked => walked,
    }
}

/// Visits the chunks in `range`, which must start at a chunk. If the file ends before the range
/// does, or either ends within a chunk, the error is `Torn`.
fn walk(
    directory: &Path,
    number: u32,
    range: Range<u64>,
    visit: &mut dyn FnMut(Range<u64>, LogOwner, chunk::ChunkRecords<'_>),
) -> Result<(), LogSegmentError> {
    let file = if_exists(File::open(segment_path(directory, number)))?;
    let file = file.ok_or(LogSegmentError::Missing(number))?;

    // The buffer is no larger than the range, because a reader may visit thousands of attempts that
    // each wrote little.
    let size = (range.end - range.start).min(READ_BYTES as u64) as usize;
    let mut buffer = vec![0; size];
    // `buffer[..filled]` holds the unparsed bytes, which start at the file offset `parsed_to`.
    let mut filled = 0;
    let mut parsed_to = range.start;
    loop {
        let offset = parsed_to + filled as u64;
        let remaining = range.end.saturating_sub(offset);
        let capacity = usize::try_from(remaining)
            .unwrap_or(usize::MAX)
            .min(buffer.len() - filled);
        let read = match file.read_at(&mut buffer[filled..filled + capacity], offset) {
            Ok(read) => read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(LogSegmentError::Read(error)),
        };

        filled += read;
        let mut rest = &buffer[..filled];
        while !rest.is_empty() {
            match chunk::open_first(rest) {
                Ok((owner, records, remainder)) => {
                    let start = parsed_to;
                    parsed_to += (rest.len() - remainder.len()) as u64;
                    visit(start..parsed_to, owner, records);
                    rest = remainder;
                }
                Err(EnvelopeError::Torn { expected_len, .. }) if expected_len > READ_BYTES => {
                    return Err(LogSegmentError::TooLong(number, expected_len));
                }
                // The buffer ends within a chunk. The next read may bring the rest.
                Err(EnvelopeError::Torn { .. }) if read > 0 => break,
                Err(error) => return Err(LogSegmentError::Damaged(number, error)),
            }
        }

        if read == 0 {
            break;
        }

        // Move the incomplete chunk to the front, to make room for its rest.
        let unparsed = rest.len();
        buffer.copy_within(filled - unparsed..filled, 0);
        filled = unparsed;
    }

    // A file truncated between two chunks looks intact; only the range reveals the loss.
    if range.end == END_OF_FILE || parsed_to == range.end {
        return Ok(());
    }
    let torn = EnvelopeError::Torn {
        actual_len: usize::try_from(parsed_to - range.start).unwrap_or(usize::MAX),
        expected_len: usize::try_from(range.end - range.start).unwrap_or(usize::MAX),
    };
    Err(LogSegmentError::Damaged(number, torn))
}
