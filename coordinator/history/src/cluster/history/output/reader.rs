//! Reads the output of a run: its older part from the history, and the rest from the tail, which is
//! what this coordinator has in memory.
//!
//! An attempt is read in pages. A cursor remembers the position in the worker's log segment, so
//! chunks that exist in both places, or twice in the history, are delivered once.
//!
//! Each chunk of output has the fence of its attempt. The history stores chunks in compressed
//! blocks, which attempts may share.

use std::collections::{HashMap, HashSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dagmar_storage::log_segments::{LogOwner, LogStream, LogText, chunk};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Fence, RunId, ShortWorkerId, WorkerId};
use dagmar_types::lease::LogRange;
use dagmar_types::namespace::Namespace;
use parking_lot::{Mutex, MutexGuard};

use super::block;
use super::stored::{StoredBlock, StoredOutput, positions};
use crate::cluster::history::store::CONCURRENCY;
use crate::cluster::history::{ClusterHistory, removed_error};
use crate::cluster::worker_logs::tail::{ChunkPosition, OutputChunk, OutputTail, UploadStatus};
use crate::logs::{InspectionQueries, Inspections, LiveOutput, LogReader};
use crate::store::segment::BlockExtent;
use crate::store::segment_index::{BodyKey, BodyKind};
use crate::threads::concurrently;

/// A page ends when it exceeds this size.
const PAGE_BYTES: usize = 2 << 20;
/// The size of one reader's cache of entries. The oldest is evicted first.
const CACHE_BYTES_MAX: usize = 32 << 20;
/// How long a reader waits for output of which nothing is known. An outcome can overtake the output,
/// and a worker needs a moment to reconnect to a restarted coordinator.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long it waits for output that a worker has announced.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(600);
const ARRIVAL_POLL_INTERVAL: Duration = Duration::from_millis(50);

const LOSS_NOTICE: LogText<&[u8]> = LogText {
    stream: LogStream::Stderr,
    at: None,
    omitted_bytes: 0,
    bytes: b"dagmar: the rest of this output was lost when its worker crashed or lost power\n",
};

/// The chunks of an entry, sorted by fence and then by offset.
type EntryChunks = Arc<[OutputChunk]>;
type Visitor<'a> = dyn FnMut(LogText<&[u8]>) -> bool + 'a;

/// Reads one run's output for one call.
pub struct RunOutputReader {
    history: ClusterHistory,
    run: RunId,
    listing: Mutex<Option<Listing>>,
    cache: Mutex<EntryCache>,
    followed: Mutex<HashMap<Fence, FollowedAttempt>>,
    /// The log segments for which this reader has waited in vain, by worker and number. A lost
    /// worker may have had thousands of attempts, which must not each cost another wait.
    given_up: Mutex<HashSet<(ShortWorkerId, u32)>>,
}

/// The run's entries in the history, cached until [`OutputTail::store_version`] changes.
struct Listing {
    /// None if the index may have been behind.
    store_version: Option<u64>,
    stored: Arc<StoredOutput>,
}

/// The position of a reader in the output of one attempt.
struct Cursor {
    location: LogRange,
    unread: Range<ChunkPosition>,
    /// Blocks that were read, and still overlap `unread` because of other attempts' chunks.
    visited: HashSet<BlockExtent>,
    /// The [`OutputTail::store_version`] at which the history had nothing more.
    exhausted_at: Option<u64>,
    needs_only_metrics: bool,
}

struct FollowedAttempt {
    cursor: Cursor,
    /// The bytes of stdout and stderr before the cursor.
    output_bytes: u64,
}

impl LogReader for RunOutputReader {
    fn read(
        &self,
        location: &LogRange,
        visit: &mut dyn FnMut(LogText<&[u8]>) -> bool,
    ) -> Result<(), Error> {
        lock(&self.followed).remove(&location.fence);
        // The range is unknown if the worker was lost before it could report it.
        if location.is_truncated() {
            self.read_available(Cursor::new(location), visit)
        } else {
            self.read_to_end(location, visit)
        }
    }

    fn read_running(
        &self,
        location: &LogRange,
        visit: &mut dyn FnMut(LogText<&[u8]>),
    ) -> Result<(), Error> {
        let cursor = Cursor {
            needs_only_metrics: true,
            ..Cursor::new(location)
        };
        self.read_available(cursor, &mut |text| {
            visit(text);
            true
        })
    }

    fn read_latest_metrics(
        &self,
        location: &LogRange,
        visit: &mut dyn FnMut(LogText<&[u8]>),
    ) -> Result<(), Error> {
        let cache = &self.history.logs().latest_metrics;
        let owner = LogOwner {
            namespace: self.namespace().clone(),
            fence: location.fence,
        };
        let mut latest = cache.get(&owner);
        let mut cursor = Cursor {
            needs_only_metrics: true,
            ..Cursor::new(location)
        };
        cursor.unread.start = cursor.unread.start.max(latest.read_until);
        loop {
            let page = self.next_page(&mut cursor)?;
            if page.is_empty() {
                break;
            }
            visit_records(&page, &mut |text| {
                if text.stream == LogStream::Metrics {
                    latest.lines.extend_from_slice(text.bytes);
                }
                true
            })?;
            latest.drop_superseded();
            // These metrics are too large to cache, so pass all of them to the caller instead.
            if latest.is_too_large() {
                return self.read_running(location, visit);
            }
        }
        visit(LogText {
            stream: LogStream::Metrics,
            at: None,
            omitted_bytes: 0,
            bytes: latest.lines.as_slice(),
        });
        latest.read_until = cursor.unread.start;
        cache.insert(owner, latest);
        Ok(())
    }

    /// A running attempt without output still counts as present: its output may arrive any moment.
    fn live(&self, location: &LogRange, from: u64) -> Result<Option<LiveOutput>, Error> {
        let from_start = || FollowedAttempt {
            cursor: Cursor::new(location),
            output_bytes: 0,
        };
        let mut followed = lock(&self.followed);
        let attempt = followed.entry(location.fence).or_insert_with(from_start);
        // A cursor only moves forward, so start again if the caller asks for earlier output.
        if attempt.output_bytes > from {
            *attempt = from_start();
        }

        let mut records = Vec::new();
        while records.is_empty() {
            let page = self.next_page(&mut attempt.cursor)?;
            if page.is_empty() {
                break;
            }
            visit_records(&page, &mut |text| {
                if text.stream.is_output() {
                    let known_bytes = from.saturating_sub(attempt.output_bytes);
                    attempt.output_bytes += text.bytes.len() as u64;
                    if let Some(new) = text.skip(known_bytes as usize) {
                        records.push(new.to_vec());
                    }
                }
                true
            })?;
        }
        if records.is_empty() && self.tail().is_blocked(location.worker) {
            return Err(blocked_error());
        }
        let next = from.max(attempt.output_bytes);
        Ok(Some(LiveOutput { records, next }))
    }

    fn inspect(&self, queries: InspectionQueries) -> Inspections {
        self.history.logs().inspect(queries)
    }

    fn host_faults(&self) -> Vec<(Option<WorkerId>, String)> {
        self.history.logs().host_faults()
    }
}

impl RunOutputReader {
    pub fn new(history: ClusterHistory, run: RunId) -> Self {
        RunOutputReader {
            history,
            run,
            listing: Mutex::default(),
            cache: Mutex::default(),
            followed: Mutex::default(),
            given_up: Mutex::default(),
        }
    }

    fn read_available(&self, mut cursor: Cursor, visit: &mut Visitor<'_>) -> Result<(), Error> {
        loop {
            let page = self.next_page(&mut cursor)?;
            if page.is_empty() || !visit_records(&page, visit)? {
                return Ok(());
            }
        }
    }

    /// Reads the whole range that an outcome has reported. Fails if a part is unavailable, unless
    /// its worker has lost that part, so that trying again cannot help.
    fn read_to_end(&self, location: &LogRange, visit: &mut Visitor<'_>) -> Result<(), Error> {
        let mut cursor = Cursor::new(location);
        let start = cursor.unread.start;
        while !cursor.unread.is_empty() {
            let is_first_page = cursor.unread.start == start;
            let Some(page) = self.await_page(&mut cursor)? else {
                visit(LOSS_NOTICE);
                break;
            };
            if is_first_page && page[0].start != start {
                return Err(self.damage_error(&"lacks its beginning"));
            }
            if !visit_records(&page, visit)? {
                break;
            }
        }
        Ok(())
    }

    /// Like [`next_page`](Self::next_page), but waits for the worker, so the page is never empty.
    /// None if the worker has lost the rest.
    fn await_page(&self, cursor: &mut Cursor) -> Result<Option<Vec<OutputChunk>>, Error> {
        let segment = (cursor.location.worker, cursor.location.segment);
        let has_given_up = lock(&self.given_up).contains(&segment);
        let started_at = Instant::now();
        let mut deadline = started_at + ARRIVAL_TIMEOUT;
        loop {
            // Take these two first, so that a slow read is followed by one more look.
            let now = Instant::now();
            let upload = self.tail().upload_status(&cursor.location);
            let page = self.next_page(cursor)?;
            if !page.is_empty() {
                return Ok(Some(page));
            }

            match upload {
                UploadStatus::Blocked => return Err(blocked_error()),
                UploadStatus::Pending if !has_given_up && now < started_at + BACKLOG_TIMEOUT => {
                    deadline = now + ARRIVAL_TIMEOUT;
                }
                _ if has_given_up || now >= deadline => {
                    lock(&self.given_up).insert(segment);
                    let over_budget = self.stored_without_waiting()?.workers_over_budget();
                    if over_budget.contains(&cursor.location.worker) {
                        return Err(over_budget_error());
                    }
                    if upload == UploadStatus::Lost {
                        // The cached listing lacks what another coordinator has stored since.
                        *lock(&self.listing) = None;
                        let page = self.next_stored_page(cursor)?;
                        return Ok((!page.is_empty()).then_some(page));
                    }
                    let is_connected = self.tail().is_connected(cursor.location.worker);
                    return Err(missing_error(cursor, is_connected));
                }
                _ => {}
            }
            std::thread::sleep(ARRIVAL_POLL_INTERVAL);
        }
    }

    /// The next chunks of an attempt; empty if no more have arrived.
    fn next_page(&self, cursor: &mut Cursor) -> Result<Vec<OutputChunk>, Error> {
        // Read the tail before the history. A chunk that moves to the history between the two reads
        // is then seen twice, and the cursor skips the duplicate. In the other order it would be
        // missed.
        let unread = cursor.unread.clone();
        let newest = self
            .tail()
            .chunks_of(self.namespace(), &cursor.location, unread, PAGE_BYTES);
        let store_version = self.tail().store_version();

        // Earlier chunks may be in the history. Look there, unless the tail continues exactly at
        // the cursor, or the last look found nothing and no output has been stored since.
        let is_next = |chunk: &OutputChunk| chunk.start == cursor.unread.start;
        if !newest.first().is_some_and(is_next) && cursor.exhausted_at != Some(store_version) {
            let page = self.next_stored_page(cursor)?;
            if !page.is_empty() {
                return Ok(page);
            }
            cursor.exhausted_at = Some(store_version);
        }
        Ok(cursor.advance_over(&newest))
    }

    fn next_stored_page(&self, cursor: &mut Cursor) -> Result<Vec<OutputChunk>, Error> {
        let stored = self.stored()?;
        let mut page = Vec::new();
        while page.is_empty() {
            let blocks = cursor.next_blocks(&stored);
            if blocks.is_empty() {
                break;
            }
            let position = cursor.unread.start;
            if blocks
                .iter()
                .any(|block| stored.has_gap_before(&block.extent, position))
            {
                return Err(self.damage_error(&"lacks a part that the store has lost"));
            }
            // Load all of them before the cursor moves, so that a failed read can be repeated.
            for chunks in self.load_all(&blocks)? {
                let own = chunks_with(&chunks, cursor.location.fence);
                page.extend(cursor.advance_over(own));
            }
            cursor.mark_visited(&blocks);
        }
        Ok(page)
    }

    /// The run's entries, including all output that has left the tail by now.
    fn stored(&self) -> Result<Arc<StoredOutput>, Error> {
        let store_version = Some(self.tail().store_version());
        let mut listing = lock(&self.listing);
        if let Some(listing) = &*listing
            && listing.store_version == store_version
        {
            return Ok(listing.stored.clone());
        }
        self.history.index_committed()?;
        let stored = Arc::new(StoredOutput::of(self.history.index(), &self.run)?);
        *listing = Some(Listing {
            store_version,
            stored: stored.clone(),
        });
        Ok(stored)
    }

    /// Like [`stored`](Self::stored), but it never asks the store, so recent entries may be missing.
    fn stored_without_waiting(&self) -> Result<Arc<StoredOutput>, Error> {
        let mut listing = lock(&self.listing);
        if let Some(listing) = &*listing {
            return Ok(listing.stored.clone());
        }
        let stored = Arc::new(StoredOutput::of(self.history.index(), &self.run)?);
        *listing = Some(Listing {
            store_version: None,
            stored: stored.clone(),
        });
        Ok(stored)
    }

    fn load_all(&self, blocks: &[&StoredBlock]) -> Result<Vec<EntryChunks>, Error> {
        let load = |block: &&StoredBlock| self.load(block);
        let uncached = blocks
            .iter()
            .filter(|block| lock(&self.cache).get(&block.key).is_none());
        // Threads pay off only if there are requests to overlap.
        if uncached.count() > 1 {
            concurrently(blocks, CONCURRENCY, load)
                .into_iter()
                .collect()
        } else {
            blocks.iter().map(load).collect()
        }
    }

    fn load(&self, StoredBlock { key, extent }: &StoredBlock) -> Result<EntryChunks, Error> {
        if let Some(chunks) = lock(&self.cache).get(key) {
            return Ok(chunks);
        }
        let body = self.history.read_body(key)?;
        let body = body.ok_or_else(|| removed_error(&self.run))?;
        let decoded = block::decode(extent, &body);
        let chunks = EntryChunks::from(decoded.map_err(|error| self.report_damage(key, &error))?);
        // Cache only entries that several attempts share. The others are not read a second time.
        if chunks.iter().any(|chunk| chunk.fence != chunks[0].fence) {
            lock(&self.cache).insert(key, &chunks);
        }
        Ok(chunks)
    }

    /// Has the segment of an entry verified, and returns the error for the reader.
    fn report_damage(&self, key: &BodyKey, reason: &dyn std::fmt::Display) -> Error {
        if let Ok(Some(location)) = self.history.index().locate(key) {
            self.history.0.damaged.suspect(&location.segment);
        }
        self.damage_error(reason)
    }

    fn damage_error(&self, reason: &dyn std::fmt::Display) -> Error {
        Error::new(Code::Damaged, "cannot read the log of this step")
            .with_detail(format!("the archived output of {} {reason}", self.run))
            .with_help("dagmar doctor --on ADDRESS    names corrupt objects in the store")
    }

    fn namespace(&self) -> &Namespace {
        self.history.driver().namespace()
    }

    fn tail(&self) -> &OutputTail {
        &self.history.logs().tail
    }
}

impl Cursor {
    fn new(location: &LogRange) -> Cursor {
        Cursor {
            location: *location,
            unread: ChunkPosition::range_of(location),
            visited: HashSet::new(),
            exhausted_at: None,
            needs_only_metrics: false,
        }
    }

    /// Moves past chunks of the attempt, and returns those that were unread.
    fn advance_over(&mut self, chunks: &[OutputChunk]) -> Vec<OutputChunk> {
        let mut new = Vec::new();
        for chunk in chunks {
            if self.unread.contains(&chunk.start) {
                self.unread.start = chunk.end();
                new.push(chunk.clone());
            }
        }
        new
    }

    fn next_blocks<'a>(&self, stored: &'a StoredOutput) -> Vec<&'a StoredBlock> {
        let candidates = stored
            .blocks_of(self.location, self.unread.clone())
            .filter(|block| block.extent.has_metrics || !self.needs_only_metrics)
            .filter(|block| !self.visited.contains(&block.extent));
        let mut blocks = Vec::new();
        let mut bytes = 0;
        for block in candidates.take(CONCURRENCY) {
            blocks.push(block);
            bytes += block.extent.content_bytes;
            if bytes > PAGE_BYTES as u64 {
                break;
            }
        }
        blocks
    }

    fn mark_visited(&mut self, blocks: &[&StoredBlock]) {
        let extents = blocks.iter().map(|block| block.extent.clone());
        self.visited.extend(extents);
        self.visited
            .retain(|extent| positions(extent).end > self.unread.start);
    }
}

#[derive(Default)]
struct EntryCache {
    entries: HashMap<BodyKind, EntryChunks>,
    oldest_first: VecDeque<BodyKind>,
    bytes: usize,
}

impl EntryCache {
    fn get(&self, key: &BodyKey) -> Option<EntryChunks> {
        self.entries.get(&key.part).cloned()
    }

    fn insert(&mut self, key: &BodyKey, chunks: &EntryChunks) {
        let memory = |chunks: &[OutputChunk]| chunks.iter().map(OutputChunk::memory).sum::<usize>();
        while self.bytes > CACHE_BYTES_MAX
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.bytes -= self.entries.remove(&oldest).as_deref().map_or(0, memory);
        }
        self.bytes += memory(chunks);
        self.entries.insert(key.part.clone(), chunks.clone());
        self.oldest_first.push_back(key.part.clone());
    }
}

fn chunks_with(sorted: &[OutputChunk], fence: Fence) -> &[OutputChunk] {
    let start = sorted.partition_point(|chunk| chunk.fence < fence);
    let count = sorted[start..].partition_point(|chunk| chunk.fence == fence);
    &sorted[start..start + count]
}

/// Returns false as soon as `visit` does.
fn visit_records(chunks: &[OutputChunk], visit: &mut Visitor<'_>) -> Result<bool, Error> {
    for OutputChunk { bytes, .. } in chunks {
        let (_, mut records, _) = chunk::open_first(bytes)
            .map_err(|error| Error::new(Code::Internal, format!("a verified log chunk {error}")))?;
        if !records.all(&mut *visit) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn missing_error(cursor: &Cursor, is_worker_connected: bool) -> Error {
    // The range also has the chunks of other attempts, so it gives only an upper limit.
    let bytes = cursor.unread.end.offset - cursor.unread.start.offset;
    let message = format!("up to {bytes} bytes of output are unavailable");
    let error = Error::new(Code::Unreachable, message);
    if is_worker_connected {
        return error
            .with_detail("the worker is connected, but has not sent them")
            .with_help("try again; if that does not help, check the log of that worker");
    }
    error
        .with_detail("the worker disconnected before uploading them")
        .with_help("try again when the worker has reconnected")
}

fn over_budget_error() -> Error {
    Error::new(Code::Damaged, "the rest of this output was dropped")
        .with_detail("its worker sent more output for this run than the limits of its steps allow")
        .with_help("ask an admin to check that worker")
}

/// The cause is left out, because it may concern another namespace.
fn blocked_error() -> Error {
    let message = "the rest of this output waits on its worker until it can be stored";
    Error::new(Code::StoreUnavailable, message)
        .with_help("try again later; `dagmar doctor` shows the cause to an admin")
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
