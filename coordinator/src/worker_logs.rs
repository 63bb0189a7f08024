//! Task output from worker daemons: exact copies of their log segments, in a directory per worker.
//!
//! A *segment* is an append-only file in which the output of a worker's attempts is interleaved, in
//! *chunks*. Each chunk carries the *fence* (the lease number) of its attempt. Because the copies
//! are exact, the offsets that a worker reports with an outcome are valid here too.

pub(crate) mod tombstones;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::Write;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Fence, ShortWorkerId, WorkerId};
use dagmar_common::lease::LogRange;
use dagmar_common::record::watch::{LogStream, LogText};
use dagmar_common::time::WallTime;
use dagmar_daemon::clock;
use dagmar_runs::logs::{LiveOutput, LogReader};
use dagmar_storage::files;
use dagmar_storage::log_segments::{
    self, LogSegmentError, complete_chunks, segment_path, segments_in,
};

use self::tombstones::{Tombstone, Tombstones};

/// The file that lists a worker's removed segments.
const REMOVED_FILE: &str = "removed";
/// The file with the number of the last removal that a worker has applied.
const APPLIED_REMOVAL_FILE: &str = "followed";
/// How long a reader waits for output that its worker has written and not yet sent.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The size of the in-memory index of attempts. The oldest are evicted, and then found by search.
const ATTEMPTS_MAX: usize = 100_000;
/// The approximate size of one read from a running attempt.
const LIVE_READ_BYTES: u64 = 64 << 10;

/// The segments of all workers, and an index of recent attempts in them.
pub struct WorkerLogs {
    root: PathBuf,
    /// Tombstones that tell workers what to delete.
    pub tombstones: Tombstones,
    inner: Mutex<LogIndexState>,
    appended: Condvar,
}

#[derive(Default)]
struct LogIndexState {
    /// The length of the complete chunks, by worker and segment number. After a crash, the file
    /// may be longer.
    lengths: HashMap<(WorkerId, u32), u64>,
    /// The segment and chunks of each attempt. The key includes the worker, which could otherwise
    /// forge another worker's output by using its fence.
    attempts: BTreeMap<(Fence, ShortWorkerId), AttemptChunks>,
    /// Why workers currently cannot start steps or store their files.
    faults: BTreeMap<WorkerId, String>,
    /// Attempts of removed runs, whose output may still be in transit.
    redacted: BTreeSet<Fence>,
    /// Output from before this time belongs to expired runs, and is removed.
    horizon: Option<WallTime>,
}

/// The byte ranges of an attempt's chunks, in order. All of them are in one segment.
struct AttemptChunks {
    segment: u32,
    ranges: Vec<Range<u64>>,
}

impl WorkerLogs {
    pub fn open(root: &Path) -> Result<Self, Error> {
        files::create_dir_all(root)?;
        let inner = Mutex::default();
        let appended = Condvar::new();
        let tombstones = Tombstones::open(&root.with_file_name("notices"))?;
        Ok(WorkerLogs {
            root: root.to_owned(),
            tombstones,
            inner,
            appended,
        })
    }

    /// The number and length of each segment of one worker, including the removed segments.
    ///
    /// The first call after a start indexes the segments, so that clients that follow a running
    /// attempt find its earlier output.
    pub fn segment_lengths(&self, worker: WorkerId) -> Result<Vec<(u32, u64)>, Error> {
        let directory = self.directory(worker.short());
        let to_error = |error| Error::storage("read", &directory, &error);
        fs::create_dir_all(&directory).map_err(to_error)?;
        let mut inner = self.lock();
        let mut stored = removed_segments(&directory)?;
        for number in segments_in(&directory).map_err(to_error)? {
            stored.push((number, inner.index_segment(&directory, worker, number)?));
        }
        Ok(stored)
    }

    /// Appends complete chunks, and returns the segment's new length. An offset beyond the end is
    /// rejected, and the worker resumes from what is stored.
    pub fn append(
        &self,
        worker: WorkerId,
        number: u32,
        offset: u64,
        bytes: &[u8],
    ) -> Result<u64, Error> {
        let directory = self.directory(worker.short());
        let path = segment_path(&directory, number);
        let mut inner = self.lock();
        let length = if path.exists() {
            inner.index_segment(&directory, worker, number)?
        } else {
            0
        };

        if offset < length {
            // A duplicate: the same bytes arrived directly and through another coordinator.
            return Ok(length);
        }
        if offset != length {
            let message = format!("segment {number} has {length} bytes, not {offset}");
            return Err(Error::new(Code::Usage, message));
        }

        let parsed =
            complete_chunks(bytes).map_err(|error| damaged_upload_error(&error.to_string()))?;
        if parsed.last().map_or(0, |(_, range)| range.end) != bytes.len() {
            return Err(damaged_upload_error("the last chunk is truncated"));
        }

        write_at(&path, offset, bytes).map_err(|e| Error::storage("write", &path, &e))?;
        // The run was removed while this output was in transit. It had to be written to keep the
        // offsets in step with the worker's, so erase it in place.
        let has_redacted_output = parsed
            .iter()
            .any(|(fence, _)| inner.redacted.contains(fence));
        if has_redacted_output {
            let any_age = SystemTime::UNIX_EPOCH;
            let redacted = log_segments::redact(&directory, number, &inner.redacted, any_age);
            redacted.map_err(|error| read_error(&directory, &error))?;
        }

        let chunks = parsed.into_iter().map(|(fence, range)| {
            (
                fence,
                offset + range.start as u64..offset + range.end as u64,
            )
        });
        inner.add_chunks(worker, number, chunks);
        let length = offset + bytes.len() as u64;
        inner.lengths.insert((worker, number), length);
        drop(inner);
        self.appended.notify_all();
        Ok(length)
    }

    /// Records why a worker cannot work. An empty string clears the fault.
    pub fn set_fault(&self, worker: WorkerId, reason: String) {
        let faults = &mut self.lock().faults;
        if reason.is_empty() {
            faults.remove(&worker)
        } else {
            faults.insert(worker, reason)
        };
    }

    /// Removes segments last written before `time`. Their lengths are recorded, or a worker that
    /// still has them would send them again.
    pub fn remove_before(&self, time: WallTime) -> Result<(), Error> {
        self.lock().horizon = Some(time);
        self.tombstones.notify_workers();
        let time = clock::system(time);
        let to_error = |error| Error::storage("clean up", &self.root, &error);
        for worker in fs::read_dir(&self.root).map_err(to_error)? {
            let directory = worker.map_err(to_error)?.path();
            for number in segments_in(&directory).map_err(to_error)? {
                let path = segment_path(&directory, number);
                let metadata = fs::metadata(&path).map_err(to_error)?;
                if metadata.modified().map_err(to_error)? < time {
                    record_removal(&directory, number, metadata.len()).map_err(to_error)?;
                    fs::remove_file(&path).map_err(to_error)?;
                }
            }
        }
        Ok(())
    }

    /// Permanently redacts the output of attempts. Segments last written before `since` are
    /// skipped.
    pub fn redact(&self, attempts: &BTreeSet<Fence>, since: SystemTime) -> Result<(), Error> {
        let to_error = |error| Error::storage("clean up", &self.root, &error);
        {
            let redacted = &mut self.lock().redacted;
            redacted.extend(attempts);
            while redacted.len() > ATTEMPTS_MAX {
                redacted.pop_first();
            }
        }

        for worker in fs::read_dir(&self.root).map_err(to_error)? {
            let directory = worker.map_err(to_error)?.path();
            for number in segments_in(&directory).map_err(to_error)? {
                // Keeps workers from appending to the segment meanwhile.
                let _inner = self.lock();
                let redacted = log_segments::redact(&directory, number, attempts, since);
                redacted.map_err(|error| read_error(&directory, &error))?;
            }
        }
        Ok(())
    }

    /// The time before which output was removed; None if all of it is kept.
    pub fn horizon(&self) -> Option<WallTime> {
        self.lock().horizon
    }

    /// The next removal that a worker must apply; `applied` is the last one that it has completed.
    pub fn next_removal(
        &self,
        worker: WorkerId,
        applied: u64,
    ) -> Result<Option<(u64, Tombstone)>, Error> {
        let directory = self.directory(worker.short());
        let path = directory.join(APPLIED_REMOVAL_FILE);
        let recorded: u64 = files::read_if_exists(&path)?
            .and_then(|bytes| String::from_utf8(bytes).ok()?.parse().ok())
            .unwrap_or(0);
        if applied > recorded {
            files::create_dir_all(&directory)?;
            files::replace(&path, applied.to_string().as_bytes())?;
        }
        self.tombstones.next_after(applied.max(recorded))
    }

    fn directory(&self, worker: ShortWorkerId) -> PathBuf {
        self.root.join(format!("{:016x}", worker.0))
    }

    fn lock(&self) -> MutexGuard<'_, LogIndexState> {
        // Every change is complete before anything can panic.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LogReader for WorkerLogs {
    fn host_faults(&self) -> Vec<(Option<WorkerId>, String)> {
        let faults = self.lock().faults.clone();
        faults
            .into_iter()
            .map(|(worker, reason)| (Some(worker), reason))
            .collect()
    }

    fn read(
        &self,
        location: &LogRange,
        consume: &mut dyn FnMut(LogText<&[u8]>) -> bool,
    ) -> Result<(), Error> {
        // A segment read cannot be stopped, so discard the rest once `consume` has had enough.
        let mut wants_more = true;
        let visit = &mut |text: LogText<&[u8]>| {
            if wants_more {
                wants_more = consume(text);
            }
        };
        // The range is unknown if the worker was lost before it could report it.
        let is_range_known = !location.is_truncated();
        if is_range_known {
            if location.length == 0 {
                return Ok(());
            }
            if !self.wait_for(location) {
                return Err(output_missing_error(location));
            }
        }

        let directory = self.directory(location.worker);
        if !directory.exists() {
            return Ok(());
        }
        let read = if is_range_known {
            log_segments::read(&directory, location.fence, location, visit)
        } else {
            log_segments::search(&directory, location.fence, visit)
        };
        read.map_err(|error| read_error(&directory, &error))
    }

    fn read_running(
        &self,
        location: &LogRange,
        visit: &mut dyn FnMut(LogText<&[u8]>),
    ) -> Result<(), Error> {
        self.read_if_available(location, visit).map(drop)
    }

    /// A running attempt without output still counts as present: its output may arrive any moment.
    fn live(&self, location: &LogRange, from: u64) -> Result<Option<LiveOutput>, Error> {
        let mut live = LiveOutput {
            records: Vec::new(),
            next: from,
        };
        let LogRange { fence, worker, .. } = *location;
        let (segment, ranges) = match self.lock().attempts.get(&(fence, worker)) {
            Some(chunks) => (chunks.segment, chunks.ranges.clone()),
            None => return Ok(Some(live)),
        };
        let directory = self.directory(worker);
        // `from` counts bytes of output, not of the file, so start at the first chunk and skip
        // ahead.
        let mut position = 0;
        for range in ranges {
            let length = range.end - range.start;
            let location = LogRange {
                worker,
                fence,
                segment,
                offset: range.start,
                length,
                dropped_bytes: 0,
            };
            let read = log_segments::read(&directory, fence, &location, &mut |text| {
                if text.stream == LogStream::Metrics {
                    return;
                }
                let skipped =
                    usize::try_from(live.next.saturating_sub(position)).unwrap_or(usize::MAX);
                position += text.bytes.len() as u64;
                if let Some(new) = text.skip(skipped) {
                    live.records.push(new.to_vec());
                    live.next = position;
                }
            });
            read.map_err(|error| read_error(&directory, &error))?;
            if live.next - from >= LIVE_READ_BYTES {
                break;
            }
        }
        Ok(Some(live))
    }
}

impl WorkerLogs {
    /// Reads an attempt's output without waiting or scanning segments. Returns false if it cannot.
    pub fn read_if_available(
        &self,
        location: &LogRange,
        visit: &mut dyn FnMut(LogText<&[u8]>),
    ) -> Result<bool, Error> {
        let Some(location) = self.find_stored(location) else {
            return Ok(false);
        };
        let directory = self.directory(location.worker);
        match log_segments::read(&directory, location.fence, &location, visit) {
            Err(LogSegmentError::Missing(_)) => Ok(false),
            Err(error) => Err(read_error(&directory, &error)),
            Ok(()) => Ok(true),
        }
    }

    /// The range to read, if the output has arrived. The index has only recent attempts, so a
    /// reported range that it lacks is looked up on disk.
    fn find_stored(&self, location: &LogRange) -> Option<LogRange> {
        let indexed = self.lock().find(location);
        if indexed.is_some() || location.is_truncated() {
            return indexed;
        }
        let is_stored = log_segments::contains(&self.directory(location.worker), location);
        is_stored.then_some(*location)
    }

    /// Whether an attempt's output is here. Waits briefly, since the outcome may arrive first.
    fn wait_for(&self, location: &LogRange) -> bool {
        if self.find_stored(location).is_some() {
            return true;
        }
        let is_missing = |inner: &mut LogIndexState| inner.find(location).is_none();
        let waited = self
            .appended
            .wait_timeout_while(self.lock(), ARRIVAL_TIMEOUT, is_missing);
        let (_inner, timeout) = waited.unwrap_or_else(PoisonError::into_inner);
        !timeout.timed_out()
    }
}

impl LogIndexState {
    /// Adds a segment's chunks to the index unless that has been done, and returns their length.
    fn index_segment(
        &mut self,
        directory: &Path,
        worker: WorkerId,
        number: u32,
    ) -> Result<u64, Error> {
        if let Some(length) = self.lengths.get(&(worker, number)) {
            return Ok(*length);
        }
        let chunks = log_segments::chunks_in(directory, number)
            .map_err(|error| read_error(directory, &error))?;
        let length = chunks.last().map_or(0, |(_, range)| range.end);
        self.add_chunks(worker, number, chunks);
        self.lengths.insert((worker, number), length);
        Ok(length)
    }

    fn add_chunks(
        &mut self,
        worker: WorkerId,
        segment: u32,
        chunks: impl IntoIterator<Item = (Fence, Range<u64>)>,
    ) {
        for (fence, range) in chunks {
            let attempt = self
                .attempts
                .entry((fence, worker.short()))
                .or_insert_with(|| AttemptChunks {
                    segment,
                    ranges: Vec::new(),
                });
            attempt.ranges.push(range);
        }
        // Fences grow with time, so the first keys are the oldest attempts.
        while self.attempts.len() > ATTEMPTS_MAX {
            self.attempts.pop_first();
        }
    }

    /// Returns `location` once all of it has arrived. If no outcome has reported a range
    /// (`is_truncated`), returns the range of the attempt's chunks so far.
    fn find(&self, location: &LogRange) -> Option<LogRange> {
        let chunks = self.attempts.get(&(location.fence, location.worker))?;
        let offset = chunks.ranges.first()?.start;
        let end = chunks.ranges.last()?.end;
        if location.is_truncated() {
            let length = end.checked_sub(offset)?;
            return Some(LogRange {
                segment: chunks.segment,
                offset,
                length,
                ..*location
            });
        }
        (end >= location.offset.saturating_add(location.length)).then_some(*location)
    }
}

fn record_removal(directory: &Path, number: u32, length: u64) -> std::io::Result<()> {
    let path = directory.join(REMOVED_FILE);
    let mut file = File::options().create(true).append(true).open(path)?;
    writeln!(file, "{number} {length}")
}

/// The numbers and lengths of the segments that were removed.
fn removed_segments(directory: &Path) -> Result<Vec<(u32, u64)>, Error> {
    let bytes = files::read_if_exists(&directory.join(REMOVED_FILE))?.unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let segment = |line: &str| {
        let (number, length) = line.split_once(' ')?;
        Some((number.parse().ok()?, length.parse().ok()?))
    };
    Ok(text.lines().filter_map(segment).collect())
}

/// Writes after a segment's complete chunks, truncating one that a crash has torn.
fn write_at(path: &Path, offset: u64, bytes: &[u8]) -> std::io::Result<()> {
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path)?;
    file.set_len(offset)?;
    file.write_all_at(bytes, offset)
}

fn output_missing_error(location: &LogRange) -> Error {
    let message = format!("{} bytes of output are unavailable", location.length);
    Error::new(Code::Unreachable, message)
        .with_detail("the worker disconnected before uploading them")
        .with_help("try again when the worker has reconnected")
}

fn damaged_upload_error(reason: &str) -> Error {
    Error::new(Code::Damaged, "a worker's log upload is corrupt").with_detail(reason)
}

fn read_error(directory: &Path, error: &LogSegmentError) -> Error {
    Error::new(Code::Damaged, "cannot read the log of this step")
        .at(error.path(directory).display().to_string())
        .with_detail(error.to_string())
}

#[cfg(test)]
mod tests {
    use dagmar_storage::log_segments::LogStream;
    use dagmar_storage::log_segments::chunk::ChunkBuilder;
    use tempfile::TempDir;

    use super::*;

    const WORKER: WorkerId = WorkerId(7);

    fn chunk(fence: u64, text: &str) -> Vec<u8> {
        let mut body = ChunkBuilder::new(Fence(fence));
        let mut bytes = Vec::new();
        let stream = LogStream::Stdout;
        let payload = text.as_bytes();
        body.push(LogText {
            stream,
            at: None,
            omitted_bytes: 0,
            bytes: payload,
        });
        body.seal_into(&mut bytes);
        bytes
    }

    fn live(logs: &WorkerLogs, fence: u64) -> String {
        let location = LogRange {
            worker: WORKER.short(),
            fence: Fence(fence),
            ..<_>::default()
        };
        let live = logs.live(&location, 0).unwrap().unwrap();
        live.records
            .iter()
            .map(|text| String::from_utf8_lossy(&text.bytes).into_owned())
            .collect()
    }

    #[test]
    fn a_worker_cannot_add_to_the_output_of_another() {
        let dir = TempDir::new().unwrap();
        let logs = WorkerLogs::open(dir.path()).unwrap();
        for (worker, text) in [(WorkerId(8), "forged"), (WORKER, "real")] {
            logs.segment_lengths(worker).unwrap();
            logs.append(worker, 1, 0, &chunk(1, text)).unwrap();
        }
        assert_eq!(live(&logs, 1), "real");
    }

    #[test]
    fn a_chunk_torn_by_a_crash_is_stored_again_and_followers_miss_nothing() {
        let dir = TempDir::new().unwrap();
        let first = chunk(1, "one ");
        let second = chunk(1, "two");
        let length = first.len() as u64;
        let logs = WorkerLogs::open(dir.path()).unwrap();
        assert_eq!(logs.segment_lengths(WORKER), Ok(Vec::new()));
        assert_eq!(logs.append(WORKER, 1, 0, &first), Ok(length));
        assert_eq!(
            logs.append(WORKER, 1, 0, &first),
            Ok(length),
            "a duplicate is ignored"
        );

        // The coordinator dies in the middle of the next write.
        let path = segment_path(&logs.directory(WORKER.short()), 1);
        fs::write(&path, [&first[..], &second[..second.len() - 1]].concat()).unwrap();
        let logs = WorkerLogs::open(dir.path()).unwrap();
        assert_eq!(logs.segment_lengths(WORKER), Ok(vec![(1, length)]));
        assert_eq!(live(&logs, 1), "one ");
        assert!(logs.append(WORKER, 1, length, &second).is_ok());
        assert_eq!(live(&logs, 1), "one two");
        assert_eq!(fs::read(path).unwrap(), [first, second].concat());
    }
}
