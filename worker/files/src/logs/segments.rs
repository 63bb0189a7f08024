//! Log segments: append-only files that hold the output of many attempts.
//!
//! Output gathers in memory until a chunk is full or the attempt has ended, so a small task costs
//! one chunk in a write that it shares with others. All chunks of one attempt are in one segment.
//! The [`LogRange`], from the first chunk to the end of the last, is the only index: chunks of
//! other attempts in between are skipped by their fence. Segments are not fsynced.
//!
//! Bytes pass through three places. They are appended to the `body` of their attempt. That body is
//! sealed into a chunk in the `pending` buffer of a segment, which is later written to the file.
//! Byte counts and positions of output cover stdout and stderr together, without metrics.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant, SystemTime};

use dagmar_storage::files::{AtomicFile, Durability};
use dagmar_storage::log_segments::chunk::{self, ChunkBuilder};
use dagmar_storage::log_segments::{
    LogOwner, LogSegmentError, redact, segment_path, segments_in, visit_chunks,
};
use dagmar_supervisor::sync::lock;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::Fence;
use dagmar_types::lease::LogRange;
use dagmar_types::namespace::Namespace;
use tracing::error;

use super::tail::{RETAINED_BYTES, Tail};
use super::{LogStream, LogText};

/// The size at which an attempt's output in memory becomes a chunk.
const CHUNK_BYTES: usize = 64 << 10;
/// The size at which waiting chunks are written at once.
const PENDING_BYTES: usize = 1 << 20;
/// The memory limit while writes fail, as on a full disk. Further output is dropped and counted.
const BACKLOG_BYTES_MAX: usize = 16 << 20;
/// The size beyond which a segment takes no new attempts.
const SEGMENT_BYTES: u64 = 64 << 20;
/// How often the output of running attempts is written, from where it is uploaded.
const FLUSH_INTERVAL: Duration = Duration::from_millis(200);
/// How many ended attempts with metrics are remembered.
const RECENT_ATTEMPTS_MAX: usize = 4_096;
/// Keeps the number of the newest segment after its removal. Coordinators may still have their
/// copies, so the next daemon must not use a number again.
const LAST_REMOVED_FILE: &str = "last-removed";

/// The writer of segments, which also reads output that is not written yet.
pub struct LogStore {
    inner: Mutex<Inner>,
}

struct Inner {
    directory: PathBuf,
    /// The segment for new attempts.
    current: u32,
    open: HashMap<u32, Segment>,
    attempts: HashMap<Fence, Attempt>,
    /// The locations of ended attempts with metrics, whose outcomes may not be recorded yet.
    recent: SortedMap<Fence, LogRange>,
    /// The error of the last write, until one succeeds.
    fault: Option<String>,
    /// The first error that lost output.
    loss_reason: Option<String>,
    /// Bytes written to all segments.
    written: u64,
    /// Bytes appended since the pending chunks were last written.
    unwritten: usize,
    next_flush: Instant,
}

struct Segment {
    file: File,
    /// The length of the file; `pending` follows it.
    written: u64,
    pending: Vec<u8>,
    running_attempts: usize,
}

struct Attempt {
    body: ChunkBuilder,
    /// The segment with all of `chunks`. None exactly if there are no chunks yet.
    segment: Option<u32>,
    chunks: Vec<StoredChunk>,
    /// Bytes of output in all chunks.
    stored: u64,
    /// Bytes of output that were discarded because they could not be written.
    dropped: u64,
    metric_bytes: u64,
    /// Whether it has metrics or samples of its usage.
    has_series: bool,
}

#[derive(Clone, Copy)]
struct StoredChunk {
    offset: u64,
    length: u32,
    /// Bytes of output in it.
    output: u64,
}

/// The logs of an attempt that has ended.
#[derive(Clone, Debug, Default)]
pub struct FinishedLog {
    /// None if there was no output.
    pub location: Option<LogRange>,
    /// Empty unless asked for.
    pub last_lines: String,
}

/// The output of a running attempt from some position on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LiveLogPage {
    pub texts: Vec<LogText<Vec<u8>>>,
    /// The position of the next read, in bytes of both streams together.
    pub next: u64,
}

impl LogStore {
    /// Opens `directory` for writing. New output goes into new segments.
    pub fn open(directory: &Path) -> io::Result<Self> {
        fs::create_dir_all(directory)?;
        dagmar_storage::log_segments::recover(directory)?;
        let last = segments_in(directory)?.last().copied().unwrap_or(0);
        let inner = Inner {
            directory: directory.to_owned(),
            current: last.max(last_removed(directory)?) + 1,
            open: HashMap::new(),
            attempts: HashMap::new(),
            recent: SortedMap::new(),
            fault: None,
            loss_reason: None,
            written: 0,
            unwritten: 0,
            next_flush: Instant::now(),
        };
        Ok(LogStore {
            inner: Mutex::new(inner),
        })
    }

    /// The directory of the segments, for readers.
    pub fn directory(&self) -> PathBuf {
        lock(&self.inner).directory.clone()
    }

    pub fn start(&self, namespace: &Namespace, fence: Fence) {
        lock(&self.inner)
            .attempts
            .insert(fence, Attempt::new(namespace, fence));
    }

    /// The first segment that can hold the output of an attempt that starts now.
    pub fn current(&self) -> u32 {
        lock(&self.inner).current
    }

    /// Resumes the attempts of an earlier daemon. Their chunks are in segment `first` or later.
    pub fn resume(
        &self,
        namespace: &Namespace,
        fences: &SortedSet<Fence>,
        first: u32,
    ) -> io::Result<()> {
        for fence in fences {
            self.start(namespace, *fence);
        }
        lock(&self.inner).resume(fences, first)
    }

    /// Appends output at `position`, counted in bytes of both streams. Duplicates are skipped:
    /// after a daemon dies, the supervisor resends the most recent output.
    pub fn append_at(&self, fence: Fence, position: u64, mut text: LogText<&[u8]>) {
        let expected = lock(&self.inner)
            .attempts
            .get(&fence)
            .map_or(0, Attempt::position);
        // A position ahead of ours is a gap in the log, and one behind ours is a repetition.
        text.omitted_bytes += position.saturating_sub(expected);
        let repeated = usize::try_from(expected.saturating_sub(position)).unwrap_or(usize::MAX);
        if repeated == 0 {
            self.append(fence, text);
        } else if let Some(new) = text.skip(repeated) {
            self.append(fence, new);
        }
    }

    /// Appends metrics at `position`, counted in their own bytes. Duplicates are skipped: the next
    /// daemon reads the metrics of an attempt from their start.
    pub fn append_metrics(&self, fence: Fence, position: u64, bytes: &[u8]) {
        let known = match lock(&self.inner).attempts.get(&fence) {
            Some(attempt) => attempt.metric_bytes,
            None => return,
        };
        let repeated = usize::try_from(known.saturating_sub(position)).unwrap_or(usize::MAX);
        let text = LogText::new(LogStream::Metrics, None, bytes);
        if let Some(new) = text.skip(repeated) {
            self.append(fence, new);
        }
    }

    pub fn append(&self, fence: Fence, text: LogText<&[u8]>) {
        let mut inner = lock(&self.inner);
        let mut omitted = text.omitted_bytes;
        inner.unwritten += text.bytes.len();
        if inner.unwritten >= PENDING_BYTES {
            // Bound what is only in memory: if this daemon dies, the supervisor can resend only a
            // limited amount to the next one.
            inner.flush();
        }

        for bytes in text.bytes.chunks(CHUNK_BYTES) {
            let Some(attempt) = inner.attempts.get_mut(&fence) else {
                return;
            };
            // The gap precedes the text, so only the first piece reports it.
            let omitted = std::mem::take(&mut omitted);
            attempt.body.push(LogText {
                omitted_bytes: omitted,
                bytes,
                ..text
            });
            if text.stream == LogStream::Metrics {
                attempt.metric_bytes += bytes.len() as u64;
            }
            attempt.has_series |= !text.stream.is_output();
            if attempt.body.len() >= CHUNK_BYTES {
                inner.seal(fence);
            }
        }
    }

    /// Ends an attempt. `dropped` counts bytes that were read from the task and not appended.
    pub fn finish(&self, fence: Fence, dropped: u64, with_last_lines: bool) -> FinishedLog {
        let mut inner = lock(&self.inner);
        let tail = if with_last_lines {
            inner.tail(fence)
        } else {
            Tail::default()
        };

        inner.seal(fence);
        let Some(attempt) = inner.attempts.remove(&fence) else {
            return FinishedLog::default();
        };
        if let Some(segment) = attempt
            .segment
            .and_then(|number| inner.open.get_mut(&number))
        {
            segment.running_attempts -= 1;
        }

        let location = attempt.location(dropped);
        if let Some(location) = location
            && attempt.has_series
        {
            inner.recent.insert(fence, location);
        }
        if inner.recent.len() > RECENT_ATTEMPTS_MAX {
            inner.recent.pop_first();
        }

        FinishedLog {
            location,
            last_lines: tail.lines(),
        }
    }

    /// The last `bytes` of a running attempt's output, as far as that can be read.
    pub fn recent_output(&self, fence: Fence, bytes: u64) -> Vec<LogText<Vec<u8>>> {
        let inner = lock(&self.inner);
        let end = inner.attempts.get(&fence).map_or(0, Attempt::position);
        let page = inner.read_live(fence, end.saturating_sub(bytes), usize::MAX);
        page.ok().flatten().unwrap_or_default().texts
    }

    /// Writes the log of an attempt that runs or has just ended, and returns its location. None if
    /// it has no metrics.
    pub fn locate_metrics(&self, fence: Fence) -> Option<LogRange> {
        let mut inner = lock(&self.inner);
        let location = match inner.attempts.get(&fence).map(|attempt| attempt.has_series) {
            Some(false) => return None,
            Some(true) => {
                inner.seal(fence);
                inner.attempts.get(&fence)?.location(0)?
            }
            None => *inner.recent.get(&fence)?,
        };
        inner.write_pending();
        Some(location)
    }

    /// The total bytes written, which the uploader polls to detect new output.
    pub fn written(&self) -> u64 {
        lock(&self.inner).written
    }

    /// Writes all chunks. Call it before an outcome is sent, so that its output can be read.
    pub fn flush_sealed(&self) {
        lock(&self.inner).write_pending();
    }

    /// Flushes periodically, so that the output survives the death of the worker. Any number of
    /// threads may call this. Returns the time of the next flush.
    pub fn flush_if_due(&self, now: Instant) -> Instant {
        let mut inner = lock(&self.inner);
        if now >= inner.next_flush {
            inner.next_flush = now + FLUSH_INTERVAL;
            inner.flush();
        }
        inner.next_flush
    }

    /// Writes all output in memory, also of running attempts.
    pub fn flush(&self) {
        lock(&self.inner).flush();
    }

    /// Writes all output, and returns the reason if some of it is lost.
    pub fn flush_and_check(&self) -> Option<String> {
        self.flush();
        let inner = lock(&self.inner);
        inner.loss_reason.clone().or_else(|| inner.fault.clone())
    }

    /// Reads about `max_bytes` bytes of a running attempt's output, from position `from` on. None
    /// if the attempt does not run; its outcome then names the location of its output.
    pub fn read_live(
        &self,
        fence: Fence,
        from: u64,
        max_bytes: usize,
    ) -> Result<Option<LiveLogPage>, LogSegmentError> {
        lock(&self.inner).read_live(fence, from, max_bytes)
    }
}

impl Segment {
    fn is_full(&self) -> bool {
        self.written + self.pending.len() as u64 >= SEGMENT_BYTES
    }

    fn is_in_use(&self) -> bool {
        self.running_attempts > 0 || !self.pending.is_empty()
    }
}

impl Attempt {
    fn new(namespace: &Namespace, fence: Fence) -> Self {
        let namespace = namespace.clone();
        let body = ChunkBuilder::new(&LogOwner { namespace, fence });
        Attempt {
            body,
            segment: None,
            chunks: Vec::new(),
            stored: 0,
            dropped: 0,
            metric_bytes: 0,
            has_series: false,
        }
    }

    /// Bytes of both streams that were appended.
    fn position(&self) -> u64 {
        self.stored + self.body.payload.output + self.dropped
    }

    fn location(&self, dropped: u64) -> Option<LogRange> {
        let dropped = self.dropped + dropped;
        let mut range = LogRange {
            fence: self.body.fence(),
            dropped_bytes: dropped,
            ..LogRange::default()
        };
        let (Some(first), Some(last)) = (self.chunks.first(), self.chunks.last()) else {
            return (dropped > 0).then_some(range);
        };
        range.segment = self.segment?;
        range.offset = first.offset;
        range.length = last.offset + u64::from(last.length) - first.offset;
        Some(range)
    }
}

impl Inner {
    fn flush(&mut self) {
        let waiting: Vec<Fence> = self
            .attempts
            .iter()
            .filter(|(_, attempt)| !attempt.body.is_empty())
            .map(|(fence, _)| *fence)
            .collect();
        for fence in waiting {
            self.seal(fence);
        }
        self.write_pending();
    }

    fn resume(&mut self, fences: &SortedSet<Fence>, first: u32) -> io::Result<()> {
        for number in segments_in(&self.directory)? {
            if number >= first {
                let valid_length = self.restore_chunks(number, fences)?;
                self.reopen_if_used(number, valid_length)?;
            }
        }
        Ok(())
    }

    /// Gives these attempts their chunks in a segment. Returns the offset at which the last
    /// complete chunk of any attempt ends.
    fn restore_chunks(&mut self, number: u32, fences: &SortedSet<Fence>) -> io::Result<u64> {
        let mut end = 0;
        let visited = visit_chunks(&self.directory, number, &mut |range, owner, payload| {
            end = range.end;
            if fences.contains(&owner.fence)
                && let Some(attempt) = self.attempts.get_mut(&owner.fence)
            {
                attempt.segment = Some(number);
                attempt.chunks.push(StoredChunk {
                    offset: range.start,
                    length: (range.end - range.start) as u32,
                    output: payload.output,
                });
                attempt.stored += payload.output;
                attempt.metric_bytes += payload.metrics;
                attempt.has_series |= payload.metrics + payload.usage > 0;
            }
        });
        visited.map_err(io::Error::other)?;
        Ok(end)
    }

    /// Opens a segment of an earlier daemon for appending, if running attempts have chunks in it.
    fn reopen_if_used(&mut self, number: u32, valid_length: u64) -> io::Result<()> {
        let running_attempts = self
            .attempts
            .values()
            .filter(|attempt| attempt.segment == Some(number))
            .count();
        if let Some(segment) = self.open.get_mut(&number) {
            // The segment is already open for the attempts of another tenant.
            segment.running_attempts = running_attempts;
        } else if running_attempts > 0 {
            let path = segment_path(&self.directory, number);
            let file = File::options().read(true).write(true).open(path)?;
            // The earlier daemon may have died within a write.
            file.set_len(valid_length)?;
            let segment = Segment {
                file,
                written: valid_length,
                pending: Vec::new(),
                running_attempts,
            };
            self.open.insert(number, segment);
        }
        Ok(())
    }

    /// Turns an attempt's output in memory into a chunk.
    fn seal(&mut self, fence: Fence) {
        let Some(attempt) = self.attempts.get_mut(&fence) else {
            return;
        };
        if attempt.body.is_empty() {
            return;
        }

        let number = match attempt.segment {
            Some(number) => number,
            None => match open_for_attempt(&self.directory, &mut self.current, &mut self.open) {
                Ok(number) => number,
                Err(error) => {
                    self.record_error(&error);
                    self.drop_body(fence);
                    return;
                }
            },
        };

        let Some(segment) = self.open.get_mut(&number) else {
            return;
        };
        if segment.pending.len() >= BACKLOG_BYTES_MAX {
            self.drop_body(fence);
            return;
        }
        if attempt.segment.is_none() {
            attempt.segment = Some(number);
            segment.running_attempts += 1;
        }

        let offset = segment.written + segment.pending.len() as u64;
        let output = attempt.body.payload.output;
        attempt.stored += output;
        let length = attempt.body.seal_into(&mut segment.pending);
        attempt.chunks.push(StoredChunk {
            offset,
            length,
            output,
        });
        if segment.pending.len() >= PENDING_BYTES {
            self.write_pending();
        }
    }

    fn drop_body(&mut self, fence: Fence) {
        if let Some(attempt) = self.attempts.get_mut(&fence) {
            attempt.dropped += attempt.body.payload.output;
            attempt.body.clear();
            if self.loss_reason.is_none() {
                self.loss_reason.clone_from(&self.fault);
            }
        }
    }

    fn write_pending(&mut self) {
        let mut failed = None;
        self.unwritten = 0;
        for segment in self.open.values_mut() {
            if segment.pending.is_empty() {
                continue;
            }
            match segment.file.write_all_at(&segment.pending, segment.written) {
                Ok(()) => {
                    segment.written += segment.pending.len() as u64;
                    self.written += segment.pending.len() as u64;
                    segment.pending.clear();
                    segment.pending.shrink_to(PENDING_BYTES);
                }
                // The bytes are kept; the next write replaces the torn one.
                Err(error) => failed = Some(error),
            }
        }

        match failed {
            Some(error) => self.record_error(&error),
            None => self.fault = None,
        }
        let current = self.current;
        self.open
            .retain(|number, segment| *number == current || segment.is_in_use());
    }

    fn record_error(&mut self, error: &io::Error) {
        let fault = format!("cannot write to {}: {error}", self.directory.display());
        if self.fault.is_none() {
            error!("step logs: {fault}; buffering in memory until the buffer is full");
        }
        self.fault = Some(fault);
    }

    fn tail(&self, fence: Fence) -> Tail {
        let mut tail = Tail::default();
        let Some(attempt) = self.attempts.get(&fence) else {
            return tail;
        };
        // Go back from the newest chunk until there is enough output for the tail.
        let mut needed = Vec::new();
        let mut output = attempt.body.payload.output;
        for chunk in attempt.chunks.iter().rev().filter(|chunk| chunk.output > 0) {
            if output >= RETAINED_BYTES as u64 {
                break;
            }
            output += chunk.output;
            needed.push(*chunk);
        }

        for chunk in needed.into_iter().rev() {
            if let Some(segment) = attempt.segment
                && let Ok(bytes) = self.read_chunk(segment, chunk)
                && let Ok((_, texts, _)) = chunk::open_first(&bytes)
            {
                for text in texts {
                    tail.push(text.stream, text.bytes);
                }
            }
        }

        for text in attempt.body.records() {
            tail.push(text.stream, text.bytes);
        }
        tail
    }

    fn read_live(
        &self,
        fence: Fence,
        from: u64,
        max_bytes: usize,
    ) -> Result<Option<LiveLogPage>, LogSegmentError> {
        let Some(attempt) = self.attempts.get(&fence) else {
            return Ok(None);
        };
        let mut live = LiveLogPage {
            texts: Vec::new(),
            next: from,
        };
        let mut position = 0;
        if from < attempt.stored
            && let Some(segment) = attempt.segment
        {
            for chunk in &attempt.chunks {
                if position + chunk.output <= live.next {
                    position += chunk.output;
                    continue;
                }
                let bytes = self.read_chunk(segment, *chunk)?;
                let (_, texts, _) = chunk::open_first(&bytes)
                    .map_err(|error| LogSegmentError::Damaged(segment, error))?;
                for text in texts {
                    position = live.push_unread(text, position);
                }

                if live.next - from >= max_bytes as u64 {
                    return Ok(Some(live));
                }
            }
        }

        position = attempt.stored;
        for text in attempt.body.records() {
            position = live.push_unread(text, position);
        }
        Ok(Some(live))
    }

    fn read_chunk(
        &self,
        number: u32,
        StoredChunk { offset, length, .. }: StoredChunk,
    ) -> Result<Vec<u8>, LogSegmentError> {
        let Some(segment) = self.open.get(&number) else {
            return Err(LogSegmentError::Missing(number));
        };
        let length = length as usize;
        if offset >= segment.written {
            let start = (offset - segment.written) as usize;
            return Ok(segment.pending[start..start + length].to_vec());
        }

        let mut bytes = vec![0; length];
        segment.file.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }
}

impl LiveLogPage {
    /// Appends the unread part of a text that is at position `start` of the attempt's output.
    /// Returns the position after the text.
    fn push_unread(&mut self, text: LogText<&[u8]>, start: u64) -> u64 {
        if !text.stream.is_output() {
            return start;
        }
        let end = start + text.bytes.len() as u64;
        let already_read = usize::try_from(self.next.saturating_sub(start)).unwrap_or(usize::MAX);
        if let Some(new) = text.skip(already_read) {
            self.texts.push(new.to_vec());
            self.next = end;
        }
        end
    }
}

fn last_removed(directory: &Path) -> io::Result<u32> {
    let path = directory.join(LAST_REMOVED_FILE);
    let Some(text) = dagmar_storage::files::if_exists(fs::read_to_string(&path))? else {
        return Ok(0);
    };
    text.parse()
        .map_err(|error| io::Error::other(format!("{} is damaged: {error}", path.display())))
}

fn note_removed(directory: &Path, number: u32) -> io::Result<()> {
    // Segments can be removed out of order, because a long attempt keeps an old one in use.
    if number > last_removed(directory)? {
        let path = directory.join(LAST_REMOVED_FILE);
        AtomicFile::write(&path, number.to_string().as_bytes(), Durability::Full)?;
    }
    Ok(())
}

/// Finds or creates the segment for a new attempt.
fn open_for_attempt(
    directory: &Path,
    current: &mut u32,
    open: &mut HashMap<u32, Segment>,
) -> io::Result<u32> {
    if open.get(current).is_some_and(Segment::is_full) {
        *current += 1;
    }

    if !open.contains_key(current) {
        let path = segment_path(directory, *current);
        let file = File::options()
            .read(true)
            .write(true)
            .create_new(true)
            .open(&path)?;
        // If a power failure lost the name, the number would be used again for other output.
        if let Err(error) = dagmar_storage::files::sync_parent(&path) {
            // The file exists now, so the next try needs another number.
            *current += 1;
            return Err(error);
        }
        let segment = Segment {
            file,
            written: 0,
            pending: Vec::new(),
            running_attempts: 0,
        };
        open.insert(*current, segment);
    }
    Ok(*current)
}

impl LogStore {
    /// Redacts the output of finished attempts. Segments older than `since` contain none of it.
    pub fn redact_attempts(
        &self,
        namespace: &Namespace,
        attempts: &SortedSet<Fence>,
        since: SystemTime,
    ) -> Result<(), LogSegmentError> {
        if attempts.is_empty() {
            return Ok(());
        }
        // Redaction reads the files, so it would miss chunks that still wait in memory.
        self.flush_sealed();
        let directory = self.directory();
        for number in segments_in(&directory)? {
            redact(&directory, number, namespace, attempts, since)?;
        }
        Ok(())
    }

    /// Whether attempts are still writing to a segment.
    pub fn is_in_use(&self, number: u32) -> bool {
        let inner = lock(&self.inner);
        inner.open.get(&number).is_some_and(Segment::is_in_use)
    }

    /// Removes a segment, unless it is in use or has grown beyond `length`.
    pub fn remove_if_unchanged(&self, number: u32, length: u64) -> io::Result<()> {
        let mut inner = lock(&self.inner);
        let path = segment_path(&inner.directory, number);
        let is_in_use = inner.open.get(&number).is_some_and(Segment::is_in_use);
        if is_in_use || fs::metadata(&path)?.len() > length {
            return Ok(());
        }
        // Do not reuse the number, or new output would count as stored already.
        let is_newest = segments_in(&inner.directory)?.last() == Some(&number);
        inner.open.remove(&number);
        inner.current = inner.current.max(number + 1);
        if is_newest {
            // Free the space first, because the note cannot be written to a full disk.
            File::create(&path)?;
            note_removed(&inner.directory, number)?;
        }
        fs::remove_file(path)
    }
}

#[cfg(test)]
mod tests;
