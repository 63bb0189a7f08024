//! Task output from worker daemons: exact copies of their log segments, in a directory per worker.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::Write;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Fence, WorkerId};
use dagmar_common::lease::LogPlace;
use dagmar_common::record::follow::LogText;
use dagmar_common::time::WallTime;
use dagmar_storage::segments::{LogError, segment_path, segments_in, whole_chunks};

use crate::background::tombstones::{Notice, Notices};
use dagmar_daemon::clock;
use dagmar_runs::logs::{LiveOutput, Logs};
use dagmar_storage::files;

/// The file that lists a worker's removed segments.
const REMOVED: &str = "removed";
/// The file with the number of the last removal that a worker has applied.
const FOLLOWED: &str = "followed";
/// How long a reader waits for output that its worker has written and not yet sent.
const ARRIVES_WITHIN: Duration = Duration::from_secs(2);
/// The size of the in-memory index of attempts. The oldest are evicted, and then found by search.
const ATTEMPTS_MAX: usize = 100_000;
/// The approximate size of one read from a running attempt.
const PIECE_BYTES: u64 = 64 << 10;

/// The segments of all workers, and an index of recent attempts in them.
pub struct WorkerLogs {
    root: PathBuf,
    /// Tombstones that tell workers what to delete.
    pub notices: Notices,
    inner: Mutex<Inner>,
    grown: Condvar,
}

#[derive(Default)]
struct Inner {
    /// The length of each segment's complete chunks. A file may be longer after a crash.
    lengths: HashMap<(WorkerId, u32), u64>,
    /// The segment and chunks of each attempt.
    attempts: BTreeMap<Fence, Chunks>,
    /// Why workers currently cannot start steps or store their files.
    faults: BTreeMap<WorkerId, String>,
    /// Attempts of removed runs, whose output may still be in transit.
    blanked: BTreeSet<Fence>,
    /// Older output belongs to expired runs.
    horizon: Option<WallTime>,
}

struct Chunks {
    worker: WorkerId,
    segment: u32,
    ranges: Vec<Range<u64>>,
}

impl WorkerLogs {
    pub fn open(root: &Path) -> Result<Self, Error> {
        fs::create_dir_all(root).map_err(|error| Error::storage("make", root, &error))?;
        let (inner, grown) = (Mutex::default(), Condvar::new());
        let notices = Notices::open(&root.with_file_name("notices"))?;
        Ok(WorkerLogs { root: root.to_owned(), notices, inner, grown })
    }

    /// The length of each segment of one worker. The first call after a start indexes the segments,
    /// so that followers find earlier output.
    pub fn stored(&self, worker: WorkerId) -> Result<Vec<(u32, u64)>, Error> {
        let directory = self.directory(worker);
        let fault = |error| Error::storage("read", &directory, &error);
        fs::create_dir_all(&directory).map_err(fault)?;
        let mut inner = self.lock();
        let mut stored = removed(&directory)?;
        for number in segments_in(&directory).map_err(fault)? {
            stored.push((number, inner.length(&directory, worker, number)?));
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
        let directory = self.directory(worker);
        let path = segment_path(&directory, number);
        let mut inner = self.lock();
        let length = if path.exists() { inner.length(&directory, worker, number)? } else { 0 };
        if offset < length {
            // A duplicate: the same bytes arrived directly and through another coordinator.
            return Ok(length);
        }
        if offset != length {
            let message = format!("segment {number} has {length} bytes, not {offset}");
            return Err(Error::new(Code::Usage, message));
        }
        let found = whole_chunks(bytes).map_err(|error| damaged(&error.to_string()))?;
        let is_late = found.iter().any(|(fence, _)| inner.blanked.contains(fence));
        if found.last().map_or(0, |(_, range)| range.end) != bytes.len() {
            return Err(damaged("it ends within a chunk"));
        }
        write_at(&path, offset, bytes).map_err(|e| Error::storage("write", &path, &e))?;
        if is_late {
            let since = SystemTime::UNIX_EPOCH;
            let blanked =
                dagmar_storage::segments::redact(&directory, number, &inner.blanked, since);
            blanked.map_err(|error| unreadable(&directory, &error))?;
        }
        let chunks = found
            .into_iter()
            .map(|(fence, range)| (fence, offset + range.start as u64..offset + range.end as u64));
        inner.add(worker, number, chunks);
        let length = offset + bytes.len() as u64;
        inner.lengths.insert((worker, number), length);
        drop(inner);
        self.grown.notify_all();
        Ok(length)
    }

    /// Records why a worker cannot work. An empty string clears the fault.
    pub fn note_fault(&self, worker: WorkerId, why: String) {
        let faults = &mut self.lock().faults;
        match why.is_empty() {
            true => faults.remove(&worker),
            false => faults.insert(worker, why),
        };
    }

    /// Removes segments last written before `time`. Their lengths are recorded, or a worker that
    /// still has them would send them again.
    pub fn remove_before(&self, time: WallTime) -> Result<(), Error> {
        self.lock().horizon = Some(time);
        self.notices.announce();
        let time = clock::system(time);
        let fault = |error| Error::storage("clean up", &self.root, &error);
        for worker in fs::read_dir(&self.root).map_err(fault)? {
            let directory = worker.map_err(fault)?.path();
            for number in segments_in(&directory).map_err(fault)? {
                let path = segment_path(&directory, number);
                let found = fs::metadata(&path).map_err(fault)?;
                if found.modified().map_err(fault)? < time {
                    let removed = directory.join(REMOVED);
                    let file = File::options().create(true).append(true).open(removed);
                    let mut file = file.map_err(fault)?;
                    writeln!(file, "{number} {}", found.len()).map_err(fault)?;
                    fs::remove_file(&path).map_err(fault)?;
                }
            }
        }
        Ok(())
    }

    /// Permanently redacts the output of attempts. Segments last written before `since` are
    /// skipped.
    pub fn blank(&self, attempts: &BTreeSet<Fence>, since: SystemTime) -> Result<(), Error> {
        let fault = |error| Error::storage("clean up", &self.root, &error);
        {
            let blanked = &mut self.lock().blanked;
            blanked.extend(attempts);
            while blanked.len() > ATTEMPTS_MAX {
                blanked.pop_first();
            }
        }
        for worker in fs::read_dir(&self.root).map_err(fault)? {
            let directory = worker.map_err(fault)?.path();
            for number in segments_in(&directory).map_err(fault)? {
                // Keeps workers from appending to the segment meanwhile.
                let _inner = self.lock();
                let blanked = dagmar_storage::segments::redact(&directory, number, attempts, since);
                blanked.map_err(|error| unreadable(&directory, &error))?;
            }
        }
        Ok(())
    }

    /// The time before which output was removed; None if all of it is kept.
    pub fn horizon(&self) -> Option<WallTime> {
        self.lock().horizon
    }

    /// The next removal that a worker must apply; `done` is the last one that it has applied.
    pub fn next_removal(
        &self,
        worker: WorkerId,
        done: u64,
    ) -> Result<Option<(u64, Notice)>, Error> {
        let directory = self.directory(worker);
        let path = directory.join(FOLLOWED);
        let known =
            files::read_if_exists(&path)?.and_then(|it| String::from_utf8(it).ok()?.parse().ok());
        let known: u64 = known.unwrap_or(0);
        if done > known {
            let made = fs::create_dir_all(&directory);
            made.map_err(|error| Error::storage("make", &directory, &error))?;
            files::replace(&path, done.to_string().as_bytes())?;
        }
        self.notices.after(done.max(known))
    }

    fn directory(&self, worker: WorkerId) -> PathBuf {
        self.root.join(format!("{:032x}", worker.0))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // Every change is complete before anything can panic.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Logs for WorkerLogs {
    fn host_faults(&self) -> Vec<(Option<WorkerId>, String)> {
        let faults = self.lock().faults.clone();
        faults.into_iter().map(|(worker, why)| (Some(worker), why)).collect()
    }

    fn read(
        &self,
        place: &LogPlace,
        take: &mut dyn FnMut(LogText<&[u8]>) -> bool,
    ) -> Result<(), Error> {
        let mut wanted = true;
        let visit = &mut |text: LogText<&[u8]>| wanted = wanted && take(text);
        if place.length == 0 && !place.is_cut() {
            return Ok(());
        }
        let Some(worker) = self.worker_of(place)? else {
            return if place.is_cut() { Ok(()) } else { Err(output_missing_error(place)) };
        };
        let directory = self.directory(worker);
        let read = if place.is_cut() {
            // The worker was lost before it could report the output's location.
            dagmar_storage::segments::search(&directory, place.fence, visit)
        } else {
            dagmar_storage::segments::read(&directory, place.fence, place, visit)
        };
        read.map_err(|error| unreadable(&directory, &error))
    }

    /// A running attempt without output still counts as present: its output may arrive any moment.
    fn live(&self, fence: Fence, from: u64) -> Result<Option<LiveOutput>, Error> {
        let mut live = LiveOutput { pieces: Vec::new(), next: from };
        let (worker, segment, ranges) = match self.lock().attempts.get(&fence) {
            Some(chunks) => (chunks.worker, chunks.segment, chunks.ranges.clone()),
            None => return Ok(Some(live)),
        };
        let directory = self.directory(worker);
        let mut at = 0;
        for range in ranges {
            let length = range.end - range.start;
            let place = LogPlace { fence, segment, offset: range.start, length, dropped: 0 };
            let read = dagmar_storage::segments::read(&directory, fence, &place, &mut |text| {
                let skipped = usize::try_from(live.next.saturating_sub(at)).unwrap_or(usize::MAX);
                at += text.bytes.len() as u64;
                if let Some(new) = text.behind(skipped) {
                    live.pieces.push(new.to_vec());
                    live.next = at;
                }
            });
            read.map_err(|error| unreadable(&directory, &error))?;
            if live.next - from >= PIECE_BYTES {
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
        place: &LogPlace,
        visit: &mut dyn FnMut(LogText<&[u8]>),
    ) -> Result<bool, Error> {
        let known = self.lock().find(place);
        let found = match known {
            None if !place.is_cut() => self.search(place)?.map(|worker| (worker, *place)),
            known => known,
        };
        let Some((worker, place)) = found else { return Ok(false) };
        let directory = self.directory(worker);
        match dagmar_storage::segments::read(&directory, place.fence, &place, visit) {
            Err(LogError::Gone(_)) => Ok(false),
            read => read.map(|()| true).map_err(|error| unreadable(&directory, &error)),
        }
    }

    /// The worker whose segments hold an attempt's output. Waits briefly, since the outcome may
    /// arrive before the output.
    fn worker_of(&self, place: &LogPlace) -> Result<Option<WorkerId>, Error> {
        let known = self.lock().worker_of(place);
        if let Some(worker) = known {
            return Ok(Some(worker));
        }
        let found = self.search(place)?;
        if found.is_some() || place.is_cut() {
            return Ok(found);
        }
        let is_missing = |inner: &mut Inner| inner.worker_of(place).is_none();
        let waited = self.grown.wait_timeout_while(self.lock(), ARRIVES_WITHIN, is_missing);
        let (inner, _) = waited.unwrap_or_else(PoisonError::into_inner);
        Ok(inner.worker_of(place))
    }

    /// Searches all workers. Each chunk carries the fence of its attempt.
    fn search(&self, place: &LogPlace) -> Result<Option<WorkerId>, Error> {
        let fault = |error| Error::storage("read", &self.root, &error);
        for entry in fs::read_dir(&self.root).map_err(fault)? {
            let name = entry.map_err(fault)?.file_name();
            let id = name.to_str().and_then(|name| u128::from_str_radix(name, 16).ok());
            let Some(worker) = id.map(WorkerId) else { continue };
            let directory = self.directory(worker);
            let is_here = if place.is_cut() {
                let located = dagmar_storage::segments::locate(&directory, place.fence);
                located.map_err(|error| unreadable(&directory, &error))?.is_some()
            } else {
                dagmar_storage::segments::holds(&directory, place)
            };
            if is_here {
                return Ok(Some(worker));
            }
        }
        Ok(None)
    }
}

impl Inner {
    fn length(&mut self, directory: &Path, worker: WorkerId, number: u32) -> Result<u64, Error> {
        if let Some(length) = self.lengths.get(&(worker, number)) {
            return Ok(*length);
        }
        let chunks = dagmar_storage::segments::chunks_in(directory, number);
        let chunks = chunks.map_err(|error| unreadable(directory, &error))?;
        let length = chunks.last().map_or(0, |(_, range)| range.end);
        self.add(worker, number, chunks);
        self.lengths.insert((worker, number), length);
        Ok(length)
    }

    fn add(
        &mut self,
        worker: WorkerId,
        segment: u32,
        chunks: impl IntoIterator<Item = (Fence, Range<u64>)>,
    ) {
        for (fence, range) in chunks {
            let known = self.attempts.entry(fence);
            let known = known.or_insert_with(|| Chunks { worker, segment, ranges: Vec::new() });
            known.ranges.push(range);
        }
        while self.attempts.len() > ATTEMPTS_MAX {
            self.attempts.pop_first();
        }
    }

    /// An attempt's worker and the location of its chunks, even if no outcome has reported one.
    fn find(&self, place: &LogPlace) -> Option<(WorkerId, LogPlace)> {
        let worker = self.worker_of(place)?;
        let Chunks { segment, ranges, .. } = self.attempts.get(&place.fence)?;
        let offset = ranges.first()?.start;
        let length = ranges.last()?.end.checked_sub(offset)?;
        let seen = LogPlace { segment: *segment, offset, length, ..*place };
        Some((worker, if place.is_cut() { seen } else { *place }))
    }

    fn worker_of(&self, place: &LogPlace) -> Option<WorkerId> {
        let chunks = self.attempts.get(&place.fence)?;
        let end = chunks.ranges.last().map_or(0, |last| last.end);
        (place.is_cut() || end >= place.offset + place.length).then_some(chunks.worker)
    }
}

/// The numbers and lengths of the segments that were removed.
fn removed(directory: &Path) -> Result<Vec<(u32, u64)>, Error> {
    let bytes = files::read_if_exists(&directory.join(REMOVED))?.unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let segment = |line: &str| {
        let (number, length) = line.split_once(' ')?;
        Some((number.parse().ok()?, length.parse().ok()?))
    };
    Ok(text.lines().filter_map(segment).collect())
}

/// Writes after a segment's complete chunks, truncating one that a crash has torn.
fn write_at(path: &Path, offset: u64, bytes: &[u8]) -> std::io::Result<()> {
    let file = File::options().create(true).truncate(false).write(true).open(path)?;
    file.set_len(offset)?;
    file.write_all_at(bytes, offset)
}

fn output_missing_error(place: &LogPlace) -> Error {
    let message = format!("{} bytes of output are not here", place.length);
    Error::new(Code::Unreachable, message)
        .with_detail("their worker left before it had sent them")
        .with_help("the same again, once that worker is back")
}

fn damaged(why: &str) -> Error {
    Error::new(Code::Damaged, "output of a worker was damaged on its way").with_detail(why)
}

fn unreadable(directory: &Path, error: &LogError) -> Error {
    Error::new(Code::Damaged, "the output of this step cannot be read")
        .at(error.place(directory).display().to_string())
        .with_detail(error.to_string())
}

#[cfg(test)]
mod tests {
    use dagmar_storage::segments::Stream;
    use dagmar_storage::segments::chunk::ChunkBuilder;
    use tempfile::TempDir;

    use super::*;

    const WORKER: WorkerId = WorkerId(7);

    fn chunk(fence: u64, text: &str) -> Vec<u8> {
        let (mut body, mut bytes) = (ChunkBuilder::new(Fence(fence)), Vec::new());
        let (stream, bytes_of) = (Stream::Stdout, text.as_bytes());
        body.push(LogText { stream, at: None, omitted: 0, bytes: bytes_of });
        body.seal_into(&mut bytes);
        bytes
    }

    fn live(logs: &WorkerLogs, fence: u64) -> String {
        let live = logs.live(Fence(fence), 0).unwrap().unwrap();
        live.pieces.iter().map(|text| String::from_utf8_lossy(&text.bytes).into_owned()).collect()
    }

    #[test]
    fn a_chunk_torn_by_a_crash_is_stored_again_and_followers_miss_nothing() {
        let scratch = TempDir::new().unwrap();
        let (first, second) = (chunk(1, "one "), chunk(1, "two"));
        let whole = first.len() as u64;
        let logs = WorkerLogs::open(scratch.path()).unwrap();
        assert_eq!(logs.stored(WORKER), Ok(Vec::new()));
        assert_eq!(logs.append(WORKER, 1, 0, &first), Ok(whole));
        assert_eq!(logs.append(WORKER, 1, 0, &first), Ok(whole), "the same by another way");
        // The coordinator dies in the middle of the next write.
        let path = segment_path(&logs.directory(WORKER), 1);
        fs::write(&path, [&first[..], &second[..second.len() - 1]].concat()).unwrap();
        let logs = WorkerLogs::open(scratch.path()).unwrap();
        assert_eq!(logs.stored(WORKER), Ok(vec![(1, whole)]));
        assert_eq!(live(&logs, 1), "one ");
        assert!(logs.append(WORKER, 1, whole, &second).is_ok());
        assert_eq!(live(&logs, 1), "one two");
        assert_eq!(fs::read(path).unwrap(), [first, second].concat());
    }
}
