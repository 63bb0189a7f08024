//! The newest output of all workers, in memory, until the store has it.
//!
//! A worker appends the output of its attempts to numbered segment files, in chunks that each carry
//! the namespace and the fence of one attempt. It sends them to every coordinator. The leader
//! writes them to the store, and tells the worker how far each segment is stored. The worker passes
//! that on to the other coordinators, which then drop their copies.
//!
//! Workers keep what is not stored. So this tail can refuse output when it is full, and nothing is
//! lost when a coordinator restarts.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dagmar_proto::v1;
use dagmar_storage::log_segments::complete_chunks;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Fence, ShortWorkerId};
use dagmar_types::lease::LogRange;
use dagmar_types::limits::{LOG_UPLOAD_BYTES_MAX, LOG_UPLOAD_SEGMENTS_MAX};
use dagmar_types::namespace::Namespace;
use parking_lot::{Condvar, Mutex, MutexGuard};

/// The memory limit for all workers together. Once half of it is used, output is accepted only from
/// workers that hold less than [`QUIET_WORKER_BYTES`] here, so that a flood on one worker does not
/// stop the logs of the others.
const BYTES_MAX: usize = 64 << 20;
const QUIET_WORKER_BYTES: usize = 256 << 10;
/// The memory that a chunk takes besides its bytes.
const CHUNK_OVERHEAD_BYTES: usize = 128;
/// The leader stores the tail when it has this size, or when its oldest chunk has this age.
const STORE_AT_BYTES: usize = 12 << 20;
const STORE_AT_AGE: Duration = Duration::from_secs(30);
/// How often one worker can have the tail stored early, by exiting or disconnecting, in each period.
const EARLY_WRITES_MAX: u32 = 10;
const EARLY_WRITES_PERIOD: Duration = Duration::from_secs(60);
/// How long a follower keeps the output of a disconnected worker, in case the leader dies before it
/// has stored its own copy.
const ABANDON_AFTER: Duration = Duration::from_secs(3_600);

/// A place in the segments of one worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChunkPosition {
    pub(crate) segment: u32,
    pub offset: u64,
}

impl ChunkPosition {
    /// Where the chunks of an attempt are. That is anywhere if no outcome has reported their range.
    pub fn range_of(location: &LogRange) -> Range<ChunkPosition> {
        let at = |segment, offset| ChunkPosition { segment, offset };
        if location.is_truncated() {
            return at(0, 0)..at(u32::MAX, u64::MAX);
        }
        let end = location.offset.saturating_add(location.length);
        at(location.segment, location.offset)..at(location.segment, end)
    }
}

/// One chunk, exactly as its worker wrote it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutputChunk {
    pub worker: ShortWorkerId,
    pub namespace: Namespace,
    pub fence: Fence,
    pub start: ChunkPosition,
    pub(crate) bytes: Arc<[u8]>,
}

impl OutputChunk {
    pub fn end(&self) -> ChunkPosition {
        ChunkPosition {
            offset: self.start.offset.saturating_add(self.bytes.len() as u64),
            ..self.start
        }
    }

    pub fn memory(&self) -> usize {
        self.bytes.len() + CHUNK_OVERHEAD_BYTES
    }
}

/// Whether output that has not arrived yet is worth waiting for.
#[derive(Debug, PartialEq, Eq)]
pub enum UploadStatus {
    /// The worker is connected, and has more of that segment to send.
    Pending,
    /// The tail has no room for it, because storing fails.
    Blocked,
    /// The worker has restarted, and has sent all that is left of that segment.
    Lost,
    Unknown,
}

#[derive(Default)]
pub struct OutputTail {
    state: Mutex<TailState>,
    received: Condvar,
    storing: Mutex<()>,
}

#[derive(Default)]
struct TailState {
    /// Workers are kept apart, because one could otherwise forge output with the fence of another.
    workers: SortedMap<ShortWorkerId, WorkerTail>,
    /// The workers that have chunks here. With this and `leaving`, periodic checks skip idle workers.
    by_oldest_arrival: SortedSet<(Instant, ShortWorkerId)>,
    /// The workers that are disconnected, or about to exit.
    leaving: SortedSet<ShortWorkerId>,
    bytes: usize,
    store_version: u64,
    store_error: Option<Error>,
    /// Kept apart from `workers`, so that reconnecting does not reset a count.
    early_writes: SortedMap<ShortWorkerId, u32>,
    early_writes_reset_at: Option<Instant>,
}

#[derive(Default)]
struct WorkerTail {
    chunks: SortedMap<(Fence, ChunkPosition), HeldChunk>,
    /// For each segment, the range from the first byte that is not stored to the end of what has
    /// arrived. An empty range stays until the worker has shown that it knows of it.
    unstored: SortedMap<u32, Range<u64>>,
    bytes: usize,
    oldest_arrival: Option<Instant>,
    /// A worker can have two streams: a direct one, and one through another coordinator.
    streams: usize,
    unsent_segments: Vec<u32>,
    first_own_segment: u32,
    is_exiting: bool,
}

struct HeldChunk {
    chunk: OutputChunk,
    arrived_at: Instant,
}

/// A worker counts as connected until this is dropped.
pub struct WorkerConnection<'a> {
    tail: &'a OutputTail,
    worker: ShortWorkerId,
}

impl OutputTail {
    pub fn connect(&self, worker: ShortWorkerId) -> WorkerConnection<'_> {
        self.state.lock().change(worker, |tail| tail.streams += 1);
        WorkerConnection { tail: self, worker }
    }

    pub fn is_connected(&self, worker: ShortWorkerId) -> bool {
        let state = self.state.lock();
        state
            .workers
            .get(&worker)
            .is_some_and(|tail| tail.streams > 0)
    }

    /// The first chunks of an attempt within `range`, until they exceed `bytes_max`.
    pub fn chunks_of(
        &self,
        namespace: &Namespace,
        location: &LogRange,
        range: Range<ChunkPosition>,
        bytes_max: usize,
    ) -> Vec<OutputChunk> {
        let state = self.state.lock();
        let mut chunks = Vec::new();
        let Some(tail) = state.workers.get(&location.worker) else {
            return chunks;
        };
        let mut bytes = 0;
        for (_, HeldChunk { chunk, .. }) in tail.chunks.range((location.fence, range.start)..) {
            let is_own = chunk.namespace == *namespace && chunk.fence == location.fence;
            if !is_own || chunk.start >= range.end || bytes > bytes_max {
                break;
            }
            bytes += chunk.memory();
            chunks.push(chunk.clone());
        }
        chunks
    }

    pub fn all_chunks(&self) -> Vec<OutputChunk> {
        let state = self.state.lock();
        let with_chunks =
            SortedSet::from_iter(state.by_oldest_arrival.iter().map(|(_, worker)| worker));
        let held = with_chunks
            .into_iter()
            .flat_map(|worker| state.workers[worker].chunks.values());
        held.map(|held| held.chunk.clone()).collect()
    }

    /// Whether the last chunk of an ended attempt is here. Waits for it up to `timeout`.
    pub fn wait_for_end(
        &self,
        namespace: &Namespace,
        location: &LogRange,
        timeout: Duration,
    ) -> bool {
        let is_missing = |state: &mut TailState| !state.has_end_of(namespace, location);
        let mut state = self.state.lock();
        self.received
            .wait_while_for(&mut state, is_missing, timeout);
        state.has_end_of(namespace, location)
    }

    pub fn has_end_of(&self, namespace: &Namespace, location: &LogRange) -> bool {
        self.state.lock().has_end_of(namespace, location)
    }

    pub fn upload_status(&self, location: &LogRange) -> UploadStatus {
        let state = self.state.lock();
        let Some(tail) = state.workers.get(&location.worker) else {
            return UploadStatus::Unknown;
        };
        // The list is cut at its limit, so a full one may lack this segment.
        let has_more = tail.unsent_segments.contains(&location.segment)
            || tail.unsent_segments.len() == LOG_UPLOAD_SEGMENTS_MAX;
        if !has_more && location.segment < tail.first_own_segment {
            return UploadStatus::Lost;
        }
        if tail.streams == 0 || !has_more {
            return UploadStatus::Unknown;
        }
        if state.store_error.is_some() && !state.has_room_for(location.worker) {
            UploadStatus::Blocked
        } else {
            UploadStatus::Pending
        }
    }

    /// Whether a worker has output for which there is no room, because storing fails.
    pub fn is_blocked(&self, worker: ShortWorkerId) -> bool {
        let state = self.state.lock();
        let has_more = |tail: &WorkerTail| tail.streams > 0 && !tail.unsent_segments.is_empty();
        state.store_error.is_some()
            && !state.has_room_for(worker)
            && state.workers.get(&worker).is_some_and(has_more)
    }

    /// A number that changes whenever output may have moved to the store. While it stays the same,
    /// a reader finds all new output here.
    pub fn store_version(&self) -> u64 {
        self.state.lock().store_version
    }

    pub fn bytes(&self) -> usize {
        self.state.lock().bytes
    }

    /// Whether the leader should write the tail to the store now. An early write is counted against
    /// the worker that causes it.
    pub fn is_due(&self, now: Instant) -> bool {
        let mut state = self.state.lock();
        let oldest = state.by_oldest_arrival.first();
        let is_old = oldest.is_some_and(|(arrived_at, _)| now >= *arrived_at + STORE_AT_AGE);
        state.bytes >= STORE_AT_BYTES || is_old || state.take_early_write(now)
    }

    /// Held while chunks are written to the store, so that [`discard`](Self::discard) can wait.
    pub fn lock_for_storing(&self) -> MutexGuard<'_, ()> {
        self.storing.lock()
    }

    /// Drops chunks that are in the store, or that belong to no run. Workers then delete them too.
    pub fn release(&self, chunks: &[OutputChunk]) {
        let mut by_worker = SortedMap::<ShortWorkerId, SortedSet<ChunkPosition>>::new();
        for chunk in chunks {
            let starts = by_worker.entry(chunk.worker).or_default();
            starts.insert(chunk.start);
        }
        let mut state = self.state.lock();
        for (worker, starts) in by_worker {
            state.store_version += 1;
            state.change(worker, |tail| {
                tail.drop_chunks(|chunk| starts.contains(&chunk.start));
            });
        }
    }

    /// Drops the output of removed runs. Afterwards, none of it is on its way to the store.
    pub fn discard(&self, namespace: &Namespace, attempts: &SortedSet<Fence>) {
        let _storing = self.lock_for_storing();
        let mut chunks = self.all_chunks();
        chunks.retain(|chunk| chunk.namespace == *namespace && attempts.contains(&chunk.fence));
        self.release(&chunks);
    }

    /// Forgets the workers that have gone. One that returns sends again what is not stored.
    pub fn forget_disconnected(&self, now: Instant, is_leader: bool) {
        let mut state = self.state.lock();
        for worker in state.leaving.clone() {
            let tail = &state.workers[&worker];
            let has_needed_output = tail
                .oldest_arrival
                .is_some_and(|arrived_at| is_leader || now < arrived_at + ABANDON_AFTER);
            if tail.streams == 0 && !has_needed_output {
                state.remove(worker);
                state.store_version += 1;
            }
        }
    }

    /// Why the last attempt to store the tail has failed.
    pub fn store_error(&self) -> Option<Error> {
        self.state.lock().store_error.clone()
    }

    pub fn set_store_error(&self, error: Option<Error>) {
        self.state.lock().store_error = error;
    }
}

impl WorkerConnection<'_> {
    /// Handles one message. Its data is ignored if there is no room for it, or if it does not
    /// continue its segment. Either way, the response tells the worker where to go on.
    pub fn receive(&self, request: &v1::StoreLogsRequest) -> Result<v1::StoreLogsResponse, Error> {
        let chunks = parse(self.worker, request)?;

        let mut state = self.tail.state.lock();
        let has_room = state.has_room_for(self.worker);
        let mut has_moved = false;
        let segments = state.change(self.worker, |tail| {
            tail.unsent_segments.clone_from(&request.unsent_segments);
            tail.first_own_segment = request.first_own_segment;
            tail.is_exiting = request.is_exiting;
            has_moved |= tail.drop_stored(&request.stored_segments);
            if has_room && !chunks.is_empty() {
                has_moved |= tail.open_segment(request);
                tail.append(chunks);
            }
            tail.progress()
        });
        state.store_version += u64::from(has_moved);
        let is_full = !state.has_room_for(self.worker);
        drop(state);

        self.tail.received.notify_all();
        Ok(v1::StoreLogsResponse {
            segments,
            is_full,
            ..<_>::default()
        })
    }
}

impl Drop for WorkerConnection<'_> {
    fn drop(&mut self) {
        let mut state = self.tail.state.lock();
        state.change(self.worker, |tail| tail.streams -= 1);
    }
}

impl TailState {
    /// Changes the tail of one worker, and keeps the total size and the indexes in step.
    fn change<T>(&mut self, worker: ShortWorkerId, change: impl FnOnce(&mut WorkerTail) -> T) -> T {
        let mut tail = self.remove(worker).unwrap_or_default();
        let result = change(&mut tail);

        self.bytes += tail.bytes;
        if let Some(arrived_at) = tail.oldest_arrival {
            self.by_oldest_arrival.insert((arrived_at, worker));
        }
        if tail.streams == 0 || tail.is_exiting {
            self.leaving.insert(worker);
        }
        self.workers.insert(worker, tail);
        result
    }

    fn remove(&mut self, worker: ShortWorkerId) -> Option<WorkerTail> {
        let tail = self.workers.remove(&worker)?;
        self.bytes -= tail.bytes;
        if let Some(arrived_at) = tail.oldest_arrival {
            self.by_oldest_arrival.remove(&(arrived_at, worker));
        }
        self.leaving.remove(&worker);
        Some(tail)
    }

    /// Whether a leaving worker has output here and may still cause an early write. If so, the
    /// write is counted against its limit.
    fn take_early_write(&mut self, now: Instant) -> bool {
        if self.early_writes_reset_at.is_none_or(|at| now >= at) {
            self.early_writes.clear();
            self.early_writes_reset_at = Some(now + EARLY_WRITES_PERIOD);
        }
        // If a worker has gone, the coordinators may have the only copies.
        for worker in &self.leaving {
            if self.workers[worker].chunks.is_empty() {
                continue;
            }
            let count = self.early_writes.entry(*worker).or_default();
            if *count < EARLY_WRITES_MAX {
                *count += 1;
                return true;
            }
        }
        false
    }

    fn has_room_for(&self, worker: ShortWorkerId) -> bool {
        let own_bytes = self.workers.get(&worker).map_or(0, |tail| tail.bytes);
        if own_bytes < QUIET_WORKER_BYTES {
            self.bytes < BYTES_MAX
        } else {
            self.bytes < BYTES_MAX / 2
        }
    }

    fn has_end_of(&self, namespace: &Namespace, location: &LogRange) -> bool {
        let Range { start, end } = ChunkPosition::range_of(location);
        let keys = (location.fence, start)..(location.fence, end);
        self.workers
            .get(&location.worker)
            .and_then(|tail| tail.chunks.range(keys).next_back())
            .is_some_and(|(_, last)| last.chunk.namespace == *namespace && last.chunk.end() == end)
    }
}

impl WorkerTail {
    /// Drops the chunks that the worker reports as stored. Returns whether the report covers any
    /// output that this coordinator still considered unstored.
    fn drop_stored(&mut self, reported: &[v1::StoredSegment]) -> bool {
        let mut stored_lengths = SortedMap::new();
        for stored in reported {
            let Some(range) = self.unstored.get(&stored.segment) else {
                continue;
            };
            if stored.stored_length > range.start {
                stored_lengths.insert(stored.segment, stored.stored_length);
            }
            if stored.stored_length >= range.end {
                self.unstored.remove(&stored.segment);
            }
        }
        if stored_lengths.is_empty() {
            return false;
        }
        self.drop_chunks(|chunk| {
            stored_lengths
                .get(&chunk.start.segment)
                .is_some_and(|stored_length| chunk.start.offset < *stored_length)
        });
        true
    }

    /// Starts to track the segment of a request's data. Returns whether it was new.
    fn open_segment(&mut self, request: &v1::StoreLogsRequest) -> bool {
        if self.unstored.contains_key(&request.segment)
            || self.unstored.len() >= LOG_UPLOAD_SEGMENTS_MAX
        {
            return false;
        }
        // Start at the length that the worker reports as stored, not at the offset of this data.
        // Our response reports everything before `start` as stored, so a later start would let the
        // worker delete output that never reached the store.
        let start = request
            .stored_segments
            .iter()
            .find(|stored| stored.segment == request.segment)
            .map_or(0, |stored| stored.stored_length);
        self.unstored.insert(request.segment, start..start);
        true
    }

    fn append(&mut self, chunks: Vec<OutputChunk>) {
        let arrived_at = Instant::now();
        for chunk in chunks {
            // Accept only the chunk that continues its segment. Any other is a duplicate or would
            // leave a gap; the response tells the worker from where to send again.
            if let Some(range) = self.unstored.get_mut(&chunk.start.segment)
                && range.end == chunk.start.offset
            {
                range.end = chunk.end().offset;
                self.bytes += chunk.memory();
                self.oldest_arrival.get_or_insert(arrived_at);
                let key = (chunk.fence, chunk.start);
                self.chunks.insert(key, HeldChunk { chunk, arrived_at });
            }
        }
    }

    /// Afterwards, each segment counts as stored up to its first remaining chunk.
    fn drop_chunks(&mut self, is_dropped: impl Fn(&OutputChunk) -> bool) {
        self.chunks.retain(|_, held| !is_dropped(&held.chunk));
        self.bytes = self.chunks.values().map(|held| held.chunk.memory()).sum();
        self.oldest_arrival = self.chunks.values().map(|held| held.arrived_at).min();
        // Recompute the unstored ranges: empty each one, then extend it back to the earliest chunk
        // that is still held.
        for range in self.unstored.values_mut() {
            range.start = range.end;
        }
        for (_, position) in self.chunks.keys() {
            if let Some(range) = self.unstored.get_mut(&position.segment) {
                range.start = range.start.min(position.offset);
            }
        }
    }

    fn progress(&self) -> Vec<v1::StoredSegment> {
        let describe = |(segment, range): (&u32, &Range<u64>)| v1::StoredSegment {
            segment: *segment,
            length: range.end,
            stored_length: range.start,
        };
        self.unstored.iter().map(describe).collect()
    }
}

/// Checks the limits of a request, and splits its data into verified chunks.
fn parse(worker: ShortWorkerId, request: &v1::StoreLogsRequest) -> Result<Vec<OutputChunk>, Error> {
    let corrupt = |reason: &str| {
        Error::new(Code::Damaged, "a worker's log upload is corrupt").with_detail(reason)
    };
    let data = &request.data;
    if data.len() > LOG_UPLOAD_BYTES_MAX
        || request.unsent_segments.len() > LOG_UPLOAD_SEGMENTS_MAX
        || request.offset.checked_add(data.len() as u64).is_none()
    {
        return Err(corrupt("the message exceeds a limit"));
    }
    let ranges = complete_chunks(data).map_err(|error| corrupt(&error.to_string()))?;
    if ranges.last().map_or(0, |(_, range)| range.end) != data.len() {
        return Err(corrupt("the last chunk is truncated"));
    }

    let chunks = ranges.into_iter().map(|(owner, range)| OutputChunk {
        worker,
        namespace: owner.namespace,
        fence: owner.fence,
        start: ChunkPosition {
            segment: request.segment,
            offset: request.offset + range.start as u64,
        },
        bytes: data[range].into(),
    });
    Ok(chunks.collect())
}

#[cfg(test)]
mod tests;
