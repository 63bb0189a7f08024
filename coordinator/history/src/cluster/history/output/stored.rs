//! Which entries of the history may have the output of an attempt, according to the index.
//!
//! For each block of output, the index has the worker's log segment that it came from, its range of
//! offsets there, and its range of fences. So readers and writers can select blocks without loading
//! them.

use std::ops::Range;

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::Error;
use dagmar_types::ids::{Fence, RunId, ShortWorkerId};
use dagmar_types::lease::LogRange;
use dagmar_types::limits::{LOG_BYTES_MAX, METRICS_BYTES_MAX};

use crate::cluster::worker_logs::tail::ChunkPosition;
use crate::store::segment::BlockExtent;
use crate::store::segment_index::{BodyKey, BodyKind, SegmentIndex};

/// What a worker may store for each attempt. It is four times what an honest one keeps of stdout,
/// stderr and metrics, which leaves room for headers and for chunks that are stored twice.
const ATTEMPT_BUDGET_BYTES: u64 = 4 * (2 * LOG_BYTES_MAX + METRICS_BYTES_MAX);
/// A smaller block counts as this size, so that the budget also limits the rows of the index.
const BLOCK_COST_BYTES_MIN: u64 = 1 << 10;

/// The output entries of one run, in all of its generations.
#[derive(Default)]
pub struct StoredOutput {
    /// By worker and log segment, and sorted by their first offset.
    blocks: SortedMap<(ShortWorkerId, u32), Vec<StoredBlock>>,
    /// The ends of blocks that other blocks follow, and that are not in the store any more.
    gaps: SortedSet<(ShortWorkerId, ChunkPosition)>,
}

pub struct StoredBlock {
    pub(crate) key: BodyKey,
    pub(crate) extent: BlockExtent,
}

impl StoredOutput {
    pub fn of(index: &SegmentIndex, run: &RunId) -> Result<StoredOutput, Error> {
        let mut stored = StoredOutput::default();
        for (generation, extent) in index.output_of(run)? {
            let key = BodyKey {
                run: run.clone(),
                generation,
                part: BodyKind::OutputBlock(extent.clone()),
            };
            let source = (extent.worker, extent.segment);
            let blocks = stored.blocks.entry(source).or_default();
            blocks.push(StoredBlock { key, extent });
        }
        for (&(worker, segment), blocks) in &mut stored.blocks {
            blocks.sort_by_key(|block| block.extent.offsets.start);
            // Each block records where the run's preceding output ended (0 if there was none). If
            // no block ends at that offset, the store has lost one.
            let ends = SortedSet::from_iter(blocks.iter().map(|block| block.extent.offsets.end));
            for block in blocks {
                let offset = block.extent.previous_end;
                if offset > 0 && !ends.contains(&offset) {
                    stored
                        .gaps
                        .insert((worker, ChunkPosition { segment, offset }));
                }
            }
        }
        Ok(stored)
    }

    /// The blocks that may have chunks of an attempt within `range`, in the order for reading.
    pub fn blocks_of(
        &self,
        location: LogRange,
        range: Range<ChunkPosition>,
    ) -> impl Iterator<Item = &StoredBlock> {
        let sources = (location.worker, range.start.segment)..=(location.worker, range.end.segment);
        let blocks = self.blocks.range(sources).flat_map(|(_, blocks)| blocks);
        blocks.filter(move |block| {
            let covered = positions(&block.extent);
            block.extent.fences.contains(&location.fence)
                && covered.start < range.end
                && range.start < covered.end
        })
    }

    /// The workers whose further output for this run is dropped. The attempts of a worker share
    /// their budgets, because the index does not say how much of a block belongs to each.
    pub fn workers_over_budget(&self) -> SortedSet<ShortWorkerId> {
        #[derive(Default)]
        struct Usage {
            bytes: u64,
            attempts: SortedSet<Fence>,
        }

        let mut by_worker = SortedMap::<ShortWorkerId, Usage>::new();
        for StoredBlock { extent, .. } in self.blocks.values().flatten() {
            let usage = by_worker.entry(extent.worker).or_default();
            usage.bytes += extent.content_bytes.max(BLOCK_COST_BYTES_MIN);
            usage.attempts.insert(*extent.fences.start());
            usage.attempts.insert(*extent.fences.end());
        }
        by_worker
            .retain(|_, usage| usage.bytes > usage.attempts.len() as u64 * ATTEMPT_BUDGET_BYTES);
        by_worker.into_keys().collect()
    }

    /// The end of the last block that lies before a position in the same log segment, or 0.
    pub fn end_before(&self, worker: ShortWorkerId, position: ChunkPosition) -> u64 {
        let blocks = self.blocks.get(&(worker, position.segment));
        let ends = blocks
            .into_iter()
            .flatten()
            .map(|block| block.extent.offsets.end);
        ends.filter(|end| *end <= position.offset)
            .max()
            .unwrap_or(0)
    }

    /// Whether the store has lost output of the run between a position and a block.
    pub fn has_gap_before(&self, extent: &BlockExtent, position: ChunkPosition) -> bool {
        let block_start = positions(extent).start;
        let segment_start = ChunkPosition {
            offset: 0,
            ..block_start
        };
        self.gaps
            .range((extent.worker, segment_start)..=(extent.worker, block_start))
            .any(|(_, gap_end)| *gap_end > position)
    }

    /// Whether the output of an attempt in the archive of `generation` is stored to its end. That
    /// is never known of a lost attempt.
    ///
    /// The chunks that a generation has in a log segment are stored in order. So a block that
    /// reaches the attempt's end proves it, unless the block is from a later generation.
    pub fn has_all_of(&self, location: &LogRange, generation: u32) -> bool {
        let range = ChunkPosition::range_of(location);
        let end = range.end;
        let reaches_end = |block: &StoredBlock| {
            block.key.generation <= generation && positions(&block.extent).end >= end
        };
        self.blocks_of(*location, range).any(reaches_end)
    }
}

/// From the start of the first chunk of a block to the end of its last.
pub fn positions(extent: &BlockExtent) -> Range<ChunkPosition> {
    let at = |offset| ChunkPosition {
        segment: extent.segment,
        offset,
    };
    at(extent.offsets.start)..at(extent.offsets.end)
}
