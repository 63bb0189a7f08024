//! Writes step output to the history, from the tail of it that a coordinator has in memory.
//!
//! When a run ends with only a little output left in the tail, the archiver writes that output into
//! the same object as the run's archive, which saves a request to the store. All other output is
//! written by the leader's output writer, while the run is live or after its end.
//!
//! Readers rely on two rules. The chunks that a generation of a run has in a worker's log segment
//! are stored in order. And a block that has any chunk of an attempt has all of that attempt's
//! chunks within its range of offsets. A chunk may be stored more than once.
//!
//! The worker's log segments consist of chunks, each from one attempt. Chunks are compressed into
//! blocks, which go into the segments of the history in the store.

mod block;
mod reader;
mod stored;

use std::time::{Duration, Instant};

use dagmar_daemon::budgets::free_space;
use dagmar_daemon::clock;
use dagmar_daemon::panics::isolated;
use dagmar_results::BuildId;
use dagmar_run_log::{AttemptRecord, RunLogEntry, unfold};
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Fence, HistoryPosition, RunId};
use dagmar_types::lease::LogRange;
use dagmar_types::time::Span;
pub(super) use reader::RunOutputReader;

use self::stored::StoredOutput;
use super::{ClusterHistory, SEGMENT_BYTES};
use crate::cluster::worker_logs::tail::{ChunkPosition, OutputChunk};
use crate::store::RunHistory;
use crate::store::segment::{EntryKind, HistorySegmentWriter};

/// How long after the end of a run its missing output is still accepted.
pub const OUTPUT_GRACE_PERIOD: Span = Span::from_secs(30 * 86_400);
/// An attempt's outcome can arrive before its last output. The archiver waits this long for such
/// output, once for a whole batch of runs.
pub(super) const ARRIVAL_WAIT: Duration = Duration::from_millis(300);
/// This much of a log segment is sorted by attempt at a time.
const WINDOW_BYTES: usize = 4 << 20;
/// Attempts share a block up to this size. That keeps the index small, and limits what a reader of
/// one attempt loads in vain.
const SHARED_BLOCK_BYTES: usize = 256 << 10;

type Locations = SortedMap<Fence, LogRange>;

pub type OutputByRun = SortedMap<BuildId, Vec<OutputChunk>>;

/// Finds, in the entries of a run log, where each attempt's output is on its worker. Attempts that
/// are known to have printed nothing are left out.
pub(super) fn locations(
    entries: impl Iterator<Item = Result<RunLogEntry, Error>>,
) -> Result<Locations, Error> {
    let mut locations = SortedMap::new();
    for entry in entries {
        unfold::<Error>(entry?, &mut |entry| {
            if let RunLogEntry::Node(node) = entry {
                let logs = node
                    .attempts
                    .iter()
                    .flat_map(AttemptRecord::logs)
                    .filter(|log| log.length > 0 || log.is_truncated());
                locations.extend(logs.map(|log| (log.fence, log)));
            }
            Ok(())
        })?;
    }
    Ok(locations)
}

/// Adds the rest of an ended run's output to the segment with its archive, if it is small and
/// arrives by `deadline`. Returns whether the output of the run is then complete.
///
/// The chunks stay in the tail, because a new leader may not see this segment until it is committed.
pub(super) fn add_to_archive(
    history: &ClusterHistory,
    writer: &mut HistorySegmentWriter,
    owner: &BuildId,
    mut locations: Locations,
    deadline: Instant,
) -> Result<bool, Error> {
    if locations.is_empty() {
        return Ok(true);
    }
    let tail = &history.logs().tail;
    let namespace = history.driver().namespace();
    remove_stored(history, owner, &mut locations)?;
    // A lost attempt has no known end, so its worker may always come back with more.
    let has_lost_attempts = locations.values().any(LogRange::is_truncated);
    locations.retain(|_, location| !location.is_truncated());

    let mut groups = Vec::new();
    let mut whole_attempts = Vec::new();
    let mut bytes = 0;
    for location in locations.values() {
        let timeout = deadline.saturating_duration_since(Instant::now());
        if !tail.wait_for_end(namespace, location, timeout) {
            return Ok(false);
        }
        let range = ChunkPosition::range_of(location);
        let rest = tail.chunks_of(namespace, location, range, WINDOW_BYTES);
        bytes += rest.iter().map(OutputChunk::memory).sum::<usize>();
        if bytes > WINDOW_BYTES {
            return Ok(false);
        }
        // An attempt whose beginning is stored already cannot share a block, whose range of offsets
        // could then include chunks of this attempt that the block lacks.
        if rest.first().map(|chunk| chunk.start.offset) == Some(location.offset) {
            whole_attempts.extend(rest);
        } else {
            groups.push(rest);
        }
    }
    groups.push(whole_attempts);
    // Without a shared store, the history is on this disk. If the disk is nearly full, leave the
    // remaining space to archives and the Raft log.
    if bytes > 0 && free_space::check_room(history.data_dir(), bytes as u64).is_err() {
        return Ok(false);
    }

    let stored = StoredOutput::of(history.index(), &owner.run)?;
    // If earlier output was dropped, storing its end would make the log seem complete.
    let over_budget = stored.workers_over_budget();
    if locations
        .values()
        .any(|location| over_budget.contains(&location.worker))
    {
        return Ok(false);
    }
    for group in groups {
        for window in split_into_windows(group, &stored) {
            add_window(writer, owner, window)?;
        }
    }
    Ok(!has_lost_attempts)
}

/// Leaves only the attempts whose output the history lacks.
fn remove_stored(
    history: &ClusterHistory,
    owner: &BuildId,
    locations: &mut Locations,
) -> Result<(), Error> {
    if !locations.is_empty() {
        let stored = StoredOutput::of(history.index(), &owner.run)?;
        locations.retain(|_, location| !stored.has_all_of(location, owner.generation));
    }
    Ok(())
}

/// Consecutive chunks of a run in one log segment, which go into one object.
struct Window {
    chunks: Vec<OutputChunk>,
    /// Where the run's preceding window in that segment ends; 0 if there is none.
    previous_end: u64,
}

fn split_into_windows(mut chunks: Vec<OutputChunk>, stored: &StoredOutput) -> Vec<Window> {
    let source = |chunk: &OutputChunk| (chunk.worker, chunk.start.segment);
    chunks.sort_by_key(|chunk| (chunk.worker, chunk.start));
    let mut windows = Vec::new();
    for segment in chunks.chunk_by(|left, right| source(left) == source(right)) {
        let mut previous_end = stored.end_before(segment[0].worker, segment[0].start);
        let mut bytes = 0;
        let is_last_of_window = |chunk: &OutputChunk| {
            bytes += chunk.memory();
            let is_full = bytes >= WINDOW_BYTES;
            if is_full {
                bytes = 0;
            }
            is_full
        };
        for part in segment.split_inclusive(is_last_of_window) {
            windows.push(Window {
                chunks: part.to_vec(),
                previous_end,
            });
            previous_end = part[part.len() - 1].end().offset;
        }
    }
    windows
}

/// Adds the blocks of a window. No attempt is split between them.
fn add_window(
    writer: &mut HistorySegmentWriter,
    owner: &BuildId,
    window: Window,
) -> Result<(), Error> {
    let Window {
        mut chunks,
        previous_end,
    } = window;
    chunks.sort_by_key(|chunk| (chunk.fence, chunk.start));
    let mut block = Vec::new();
    let mut block_bytes = 0;
    for attempt in chunks.chunk_by(|left, right| left.fence == right.fence) {
        let bytes: usize = attempt.iter().map(|chunk| chunk.bytes.len()).sum();
        if !block.is_empty() && block_bytes + bytes > SHARED_BLOCK_BYTES {
            add_block(writer, owner, &block, previous_end)?;
            block.clear();
            block_bytes = 0;
        }
        block.extend_from_slice(attempt);
        block_bytes += bytes;
    }
    add_block(writer, owner, &block, previous_end)
}

fn add_block(
    writer: &mut HistorySegmentWriter,
    owner: &BuildId,
    chunks: &[OutputChunk],
    previous_end: u64,
) -> Result<(), Error> {
    let block = block::encode(chunks, previous_end, clock::wall())
        .map_err(|error| Error::wrap(Code::Internal, "cannot compress logs", error))?;
    let kind = EntryKind::OutputBlock(block.extent);
    writer.add(&owner.run, owner.generation, kind, &block.body)
}

impl ClusterHistory {
    /// Makes the index have all committed segments. It sends no request if it has them already.
    pub fn index_committed(&self) -> Result<(), Error> {
        if self.is_current()? {
            return Ok(());
        }
        self.refresh()
    }

    /// Moves chunks from the tail to the store. It also records that the archives of `completed`
    /// lack no output any more.
    pub fn store_output(&self, output: OutputByRun, completed: &[BuildId]) -> Result<(), Error> {
        self.index_committed()?;
        let mut writer = self.writer()?;
        for BuildId { run, generation } in completed {
            writer.add(run, *generation, EntryKind::OutputComplete, &[])?;
        }
        let mut added = Vec::new();
        for (owner, chunks) in output {
            let stored = StoredOutput::of(self.index(), &owner.run)?;
            let over_budget = stored.workers_over_budget();
            let (dropped, kept): (Vec<_>, Vec<_>) = chunks
                .into_iter()
                .partition(|chunk| over_budget.contains(&chunk.worker));
            self.logs().tail.release(&dropped);
            for window in split_into_windows(kept, &stored) {
                if writer.bytes() >= SEGMENT_BYTES {
                    self.commit_output(writer, &std::mem::take(&mut added))?;
                    writer = self.writer()?;
                }
                added.extend_from_slice(&window.chunks);
                add_window(&mut writer, &owner, window)?;
            }
        }
        if added.is_empty() && completed.is_empty() {
            return Ok(());
        }
        self.commit_output(writer, &added)
    }

    fn commit_output(
        &self,
        writer: HistorySegmentWriter,
        chunks: &[OutputChunk],
    ) -> Result<(), Error> {
        // A restore does not need a segment that has only output, so it gets the lowest position.
        self.append(writer, HistoryPosition::default())?;
        // Release the chunks only after the commit, which makes any later leader index the segment.
        // Workers delete their copies of released chunks.
        self.commit(Vec::new())?;
        self.logs().tail.release(chunks);
        Ok(())
    }
}

/// The attempts of archived runs whose output the history still lacks. This is a cache, which
/// saves reading the same archives again and again.
#[derive(Default)]
pub struct AwaitedOutput {
    by_run: SortedMap<BuildId, Locations>,
}

impl AwaitedOutput {
    /// Adds the archives that are new in the index, and drops those that have left it.
    pub fn update(&mut self, history: &ClusterHistory) -> Result<(), Error> {
        let since = clock::wall().minus(OUTPUT_GRACE_PERIOD);
        let lacking = history.index().lacking_output(since)?;
        self.by_run
            .retain(|owner, _| lacking.contains(&(owner.run.clone(), owner.generation)));

        for (run, generation) in lacking {
            let owner = BuildId { run, generation };
            if self.by_run.contains_key(&owner) || history.driver().is_quarantined(&owner.run) {
                continue;
            }
            match isolated(|| locations(history.open(&owner.run, generation)?.entries())) {
                Ok(mut locations) => {
                    remove_stored(history, &owner, &mut locations)?;
                    self.by_run.insert(owner, locations);
                }
                // Nobody can read the logs of a corrupt or removed run. Waiting for it would fill
                // the tail, and stop the logs of all other runs.
                Err(error) if matches!(error.code, Code::Damaged | Code::NotFound) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Drops the attempts of a run that have been stored since its archive was read.
    pub fn remove_stored(&mut self, history: &ClusterHistory, run: &RunId) -> Result<(), Error> {
        for (owner, locations) in &mut self.by_run {
            if owner.run == *run {
                remove_stored(history, owner, locations)?;
            }
        }
        Ok(())
    }

    /// An attempt that a retry has kept is listed for each generation, the earliest first.
    pub fn attempts(&self) -> impl Iterator<Item = (&BuildId, &LogRange)> {
        self.by_run
            .iter()
            .flat_map(|(owner, locations)| locations.values().map(move |log| (owner, log)))
    }

    /// The archives that lack nothing any more, although the history still says so.
    pub fn completed(&self) -> Vec<BuildId> {
        let completed = self.by_run.iter().filter(|(_, awaited)| awaited.is_empty());
        completed.map(|(owner, _)| owner.clone()).collect()
    }
}
