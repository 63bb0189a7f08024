//! The output of ended runs in the history.
//!
//! An attempt is identified here by its *fence*, the fencing token of its lease. One entry of a
//! segment has the output of a run's attempts in a range of fences.
//!
//! The archiver adds the output that the leader has. Some may be missing, because a worker was late
//! or has sent it to another coordinator. So every coordinator adds missing output once it has it.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::{Range, RangeInclusive};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Fence, HistoryPosition, RunId, WorkerId};
use dagmar_common::lease::LogRange;
use dagmar_common::record::{RunLogEntry, RunRecord, unfold};
use dagmar_common::time::Span;
use dagmar_daemon::clock;
use dagmar_daemon::panics::isolated;
use dagmar_runs::RunHistory;
use dagmar_runs::history::segment::{EntryKind, HistorySegmentWriter};
use dagmar_runs::history::segment_index::{BodyKey, BodyKind};
use dagmar_runs::logs::{LiveOutput, LogReader};
use dagmar_storage::log_segments::chunk::{self, ChunkBuilder};
use dagmar_storage::log_segments::{LogText, complete_chunks};

use super::{ClusterHistory, SEGMENT_BYTES};

/// How long after the end of a run its missing output is still accepted. Coordinators and workers
/// keep their own copies of output for this long.
pub const OUTPUT_GRACE_PERIOD: Span = Span::from_secs(7 * 86_400);
/// Entries and chunks are closed when they reach these sizes.
const ENTRY_BYTES: usize = 8 << 20;
const CHUNK_BYTES: usize = 64 << 10;
/// The size of one reader's cache of entries. The oldest is evicted first.
const READER_CACHE_BYTES_MAX: usize = 64 << 20;
/// The wait before the next look at a run whose output is incomplete. It doubles each time.
const BACKOFF_INITIAL: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(3_600);

type Locations = BTreeMap<Fence, LogRange>;

/// The attempts that have output, or may have some.
pub(super) fn locations(
    entries: impl Iterator<Item = Result<RunLogEntry, Error>>,
) -> Result<Locations, Error> {
    let mut locations = BTreeMap::new();
    for entry in entries {
        unfold::<Error>(entry?, &mut |entry| {
            if let RunLogEntry::Node(node) = entry {
                let logs = node
                    .attempts
                    .iter()
                    .filter_map(|attempt| attempt.log)
                    .filter(|log| log.length > 0 || log.is_truncated());
                locations.extend(logs.map(|log| (log.fence, log)));
            }
            Ok(())
        })?;
    }
    Ok(locations)
}

/// Adds the output that this coordinator has and the history lacks. Returns whether the output of
/// the run is then complete.
pub(super) fn add(
    history: &ClusterHistory,
    writer: &mut HistorySegmentWriter,
    record: &RunRecord,
    locations: Locations,
) -> Result<bool, Error> {
    if locations.is_empty() {
        return Ok(true);
    }
    let stored = history.index().output_of(&record.run_id)?;
    let mut is_complete = true;
    let mut pending = PendingEntry::default();
    for (fence, location) in locations {
        let is_stored = stored.iter().any(|key| has_fence(key, fence));
        // An entry claims every attempt in its range of fences, so it ends before a skipped attempt.
        if is_stored {
            pending.flush(writer, record)?;
        } else if append_attempt(history, &location, &mut pending.bytes) {
            pending.extend_to(fence);
            if pending.bytes.len() >= ENTRY_BYTES {
                pending.flush(writer, record)?;
            }
        } else {
            is_complete = false;
            pending.flush(writer, record)?;
        }
    }
    pending.flush(writer, record)?;
    Ok(is_complete)
}

/// The output of consecutive attempts, which will become one entry of a segment.
#[derive(Default)]
struct PendingEntry {
    /// None while the entry has no attempt.
    fences: Option<RangeInclusive<Fence>>,
    bytes: Vec<u8>,
}

impl PendingEntry {
    fn extend_to(&mut self, last: Fence) {
        let first = self.fences.as_ref().map_or(last, |fences| *fences.start());
        self.fences = Some(first..=last);
    }

    /// Writes the entry unless it is empty, and starts the next one.
    fn flush(
        &mut self,
        writer: &mut HistorySegmentWriter,
        record: &RunRecord,
    ) -> Result<(), Error> {
        let Some(fences) = self.fences.take() else {
            return Ok(());
        };
        let bytes = std::mem::take(&mut self.bytes);
        let kind = EntryKind::Output(fences);
        writer.add(&record.run_id, record.generation, kind, &bytes)
    }
}

/// Appends an attempt's output to `bytes`, as chunks. Returns false and appends nothing if this
/// coordinator has no intact copy. That is no error, because the run must be archived all the same.
fn append_attempt(history: &ClusterHistory, location: &LogRange, bytes: &mut Vec<u8>) -> bool {
    let mut body = ChunkBuilder::new(location.fence);
    let original_length = bytes.len();
    let read = history.logs().read_if_available(location, &mut |text| {
        if body.len() >= CHUNK_BYTES {
            body.seal_into(bytes);
        }
        body.push(text);
    });
    let is_read = read
        .inspect_err(|error| tracing::warn!("{error}"))
        .unwrap_or(false);
    if is_read {
        body.seal_into(bytes);
    } else {
        bytes.truncate(original_length);
    }
    is_read
}

fn has_fence(key: &BodyKey, fence: Fence) -> bool {
    matches!(&key.part, BodyKind::Output(fences) if fences.contains(&fence))
}

/// Adds the output that archives lack, as it arrives.
#[derive(Default)]
pub(super) struct OutputCompleter {
    /// By run and generation.
    backoffs: HashMap<(RunId, u32), Backoff>,
}

struct Backoff {
    /// When to look for the missing output again.
    due: Instant,
    /// The wait after that.
    delay: Duration,
}

impl OutputCompleter {
    /// Writes at most one segment.
    pub fn complete(&mut self, history: &ClusterHistory) -> Result<(), Error> {
        let lacking = history
            .index()
            .lacking_output(clock::wall().minus(OUTPUT_GRACE_PERIOD))?;
        self.backoffs.retain(|key, _| lacking.contains_key(key));
        let now = Instant::now();
        let mut due = Vec::new();
        for key in lacking.into_keys() {
            let (run, _) = &key;
            let is_due = self
                .backoffs
                .get(&key)
                .is_none_or(|backoff| backoff.due <= now);
            if is_due && !history.driver().is_quarantined(run) {
                due.push(key);
            }
        }
        if due.is_empty() {
            return Ok(());
        }

        let mut writer = history.writer()?;
        for (run, generation) in due {
            self.postpone(&run, generation, now);
            let added = isolated(|| add_missing(history, &mut writer, &run, generation));
            if let Err(error) = added {
                tracing::warn!(%run, "cannot archive step logs, will retry: {error}");
            }
            if writer.bytes() >= SEGMENT_BYTES {
                break;
            }
        }

        if writer.is_empty() {
            return Ok(());
        }
        // A restore does not need a segment that has only output, so it gets the lowest position.
        history.append(writer, HistoryPosition::default())
    }

    /// Schedules the next look at a generation, in case its output stays incomplete.
    fn postpone(&mut self, run: &RunId, generation: u32, now: Instant) {
        let key = (run.clone(), generation);
        let backoff = self.backoffs.entry(key).or_insert(Backoff {
            due: now,
            delay: BACKOFF_INITIAL,
        });
        backoff.due = now + backoff.delay;
        backoff.delay = BACKOFF_MAX.min(backoff.delay * 2);
    }
}

/// Adds the output that an archived generation lacks, and records if it is complete now.
fn add_missing(
    history: &ClusterHistory,
    writer: &mut HistorySegmentWriter,
    run: &RunId,
    generation: u32,
) -> Result<(), Error> {
    let archive = history.open(run, generation)?;
    let locations = locations(archive.entries())?;
    let is_complete = add(history, writer, &archive.manifest.record, locations)?;
    if is_complete {
        writer.add(run, generation, EntryKind::OutputComplete, &[])?;
    }
    Ok(())
}

/// Reads one run's output for one call, from the local disk or else from the history.
pub(super) struct RunOutputReader {
    history: ClusterHistory,
    run: RunId,
    /// The output entries of the run, looked up at the first use.
    stored: OnceLock<Result<Vec<BodyKey>, Error>>,
    cache: Mutex<VecDeque<Arc<OutputEntry>>>,
}

struct OutputEntry {
    key: BodyKey,
    bytes: Vec<u8>,
    /// Sorted by fence.
    chunks: Vec<(Fence, Range<usize>)>,
}

impl LogReader for RunOutputReader {
    fn read(
        &self,
        location: &LogRange,
        consume: &mut dyn FnMut(LogText<&[u8]>) -> bool,
    ) -> Result<(), Error> {
        let logs = self.history.logs();
        let mut wants_more = true;
        let visit = &mut |text: LogText<&[u8]>| {
            if wants_more {
                wants_more = consume(text);
            }
        };
        if logs.read_if_available(location, visit)? {
            return Ok(());
        }
        let Some(entry) = self.entry_with(location.fence)? else {
            // The history lacks the output too. Try the slow local read, which may wait for it.
            return logs.read(location, consume);
        };

        let first = entry
            .chunks
            .partition_point(|(fence, _)| *fence < location.fence);
        for (fence, range) in &entry.chunks[first..] {
            if *fence != location.fence {
                break;
            }
            let opened = chunk::open_first(&entry.bytes[range.clone()]);
            let (_, records, _) = opened.map_err(|error| self.report_damage(&entry.key, &error))?;
            for record in records {
                visit(record);
            }
        }
        Ok(())
    }

    fn read_running(
        &self,
        location: &LogRange,
        visit: &mut dyn FnMut(LogText<&[u8]>),
    ) -> Result<(), Error> {
        self.history.logs().read_running(location, visit)
    }

    fn live(&self, location: &LogRange, from: u64) -> Result<Option<LiveOutput>, Error> {
        self.history.logs().live(location, from)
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
            stored: OnceLock::new(),
            cache: Mutex::default(),
        }
    }

    fn entry_with(&self, fence: Fence) -> Result<Option<Arc<OutputEntry>>, Error> {
        let stored = self
            .stored
            .get_or_init(|| self.history.index().output_of(&self.run))
            .as_ref()
            .map_err(Error::clone)?;
        let Some(key) = stored.iter().find(|key| has_fence(key, fence)) else {
            return Ok(None);
        };

        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(entry) = cache.iter().find(|entry| entry.key == *key) {
            return Ok(Some(entry.clone()));
        }
        while cache.iter().map(|entry| entry.bytes.len()).sum::<usize>() > READER_CACHE_BYTES_MAX {
            cache.pop_front();
        }

        let Some(bytes) = self.history.read_body(key)? else {
            return Ok(None);
        };
        let chunks = complete_chunks(&bytes).map_err(|error| self.report_damage(key, &error))?;
        if chunks
            .last()
            .is_none_or(|(_, range)| range.end != bytes.len())
        {
            return Err(self.report_damage(key, &"is truncated"));
        }

        cache.push_back(Arc::new(OutputEntry {
            key: key.clone(),
            bytes,
            chunks,
        }));
        Ok(cache.back().cloned())
    }

    /// Has the segment of an entry verified, and returns the error for the reader.
    fn report_damage(&self, key: &BodyKey, reason: &dyn std::fmt::Display) -> Error {
        if let Ok(Some(location)) = self.history.index().locate(key) {
            self.history.0.damaged.suspect(&location.segment);
        }
        Error::new(Code::Damaged, "cannot read the log of this step")
            .with_detail(format!("the archived output of {} {reason}", self.run))
    }
}
