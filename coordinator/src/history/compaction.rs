//! Rewriting segments, to merge small ones and to drop the bytes of removed runs.

use std::collections::{BTreeSet, HashSet};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

use dagmar_common::error::{Code, Error};
use dagmar_common::time::WallTime;
use dagmar_runs::history::segment::EntryKind;
use dagmar_runs::history::segment_index::StoredSegment;

use super::store::position_of;
use super::{ClusterHistory, SEGMENT_BYTES};

/// Segments are merged when this many have a similar size, so a run is rewritten at most 3 times.
const FAN_IN: u64 = 16;
const SOURCES_MAX: usize = 256;
/// The size of one read from a segment that is being copied.
const READ_AHEAD_BYTES: u64 = 8 << 20;

/// The small segments to merge next; empty if there are too few.
fn plan_merge<'a>(segments: impl Iterator<Item = &'a StoredSegment> + Clone) -> Vec<StoredSegment> {
    let mut smallest = 0;
    for largest in [SEGMENT_BYTES / FAN_IN / FAN_IN, SEGMENT_BYTES / FAN_IN, SEGMENT_BYTES] {
        let sizes = std::mem::replace(&mut smallest, largest)..largest;
        let similar = segments.clone().filter(|segment| sizes.contains(&segment.bytes));
        if similar.clone().count() as u64 >= FAN_IN {
            let mut bytes = 0;
            let is_needed = |segment: &&StoredSegment| {
                bytes += segment.bytes;
                bytes - segment.bytes < SEGMENT_BYTES
            };
            return similar.take(SOURCES_MAX).take_while(is_needed).cloned().collect();
        }
    }
    Vec::new()
}

/// The leader's background compaction.
#[derive(Default)]
pub(super) struct Compactor {
    /// Segments that cannot be copied, and must not hold up the others.
    corrupt: BTreeSet<StoredSegment>,
}

impl Compactor {
    /// Writes at most one segment. Returns whether more may be due.
    pub fn compact(&mut self, history: &ClusterHistory) -> Result<bool, Error> {
        let _guard = history.lock_segments();
        let stale = history.index().segments_with_removed_runs()?;
        let sources = match stale.difference(&self.corrupt).next() {
            Some(segment) => vec![segment.clone()],
            None => plan_merge(history.index().segments()?.difference(&self.corrupt)),
        };
        if sources.is_empty() {
            return Ok(false);
        }
        let rewritten = rewrite(history, &sources, None, &mut self.corrupt);
        rewritten.map(|()| true)
    }
}

impl ClusterHistory {
    /// Deletes the bytes of all removed runs from the store and the cache.
    pub fn erase_removed_runs(&self) -> Result<(), Error> {
        self.rewrite_each(None, || self.index().segments_with_removed_runs())
    }

    /// Forgets the runs that were removed before a time, whose ids are then free.
    pub fn forget_removals(&self, before: WallTime) -> Result<(), Error> {
        // Otherwise such a run would come back.
        self.erase_removed_runs()?;
        self.rewrite_each(Some(before), || self.index().segments_with_removals_before(before))
    }

    /// Rewrites the selected segments, one at a time so that the index can catch up in between.
    fn rewrite_each(
        &self,
        forget_before: Option<WallTime>,
        select: impl Fn() -> Result<BTreeSet<StoredSegment>, Error>,
    ) -> Result<(), Error> {
        let (mut corrupt, mut result) = (BTreeSet::new(), Ok(()));
        loop {
            let _guard = self.lock_segments();
            let Some(segment) = select()?.difference(&corrupt).next().cloned() else {
                return result;
            };
            match rewrite(self, &[segment], forget_before, &mut corrupt) {
                Err(error) if error.code == Code::Damaged => result = Err(error),
                rewritten => rewritten?,
            }
        }
    }
}

/// Replaces segments by one that has their entries, except those of removed runs. A source that is
/// corrupt is added to `corrupt`.
fn rewrite(
    history: &ClusterHistory,
    sources: &[StoredSegment],
    forget_before: Option<WallTime>,
    corrupt: &mut BTreeSet<StoredSegment>,
) -> Result<(), Error> {
    let (mut writer, mut copied) = (history.writer()?, HashSet::new());
    for source in sources {
        let window = Mutex::new((0..0, Vec::new()));
        let read = |range: Range<u64>| {
            let (covered, bytes) = &mut *window.lock().unwrap_or_else(PoisonError::into_inner);
            if range.start < covered.start || range.end > covered.end {
                let ahead = source.bytes.min(range.start + READ_AHEAD_BYTES);
                let wanted = range.start..range.end.max(ahead);
                *bytes = history.store().read(source, wanted.clone())?;
                *covered = wanted;
            }
            let offset = (range.start - covered.start) as usize;
            Ok(bytes[offset..][..(range.end - range.start) as usize].to_vec())
        };
        let mut copy = || {
            for entry in history.index().without_removed(history.store().contents(source)?)? {
                let is_forgotten =
                    matches!(entry.kind, EntryKind::Removal(time) if Some(time) < forget_before);
                let kind = std::mem::discriminant(&entry.kind);
                let identity = (entry.run.clone(), entry.generation, kind, entry.checksum);
                if !is_forgotten && copied.insert(identity) {
                    writer.copy(entry, &read)?;
                }
            }
            Ok::<(), Error>(())
        };
        if let Err(error) = copy() {
            corrupt.extend((error.code == Code::Damaged).then(|| source.clone()));
            return Err(error.at(history.store().describe(source)));
        }
    }
    let position = sources.iter().filter_map(position_of).max().unwrap_or_default();
    history.replace(sources, writer, position)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_year_of_small_segments_stays_few_and_is_rewritten_rarely() {
        let (mut segments, mut written, mut rewritten) = (BTreeSet::new(), 0, 0);
        for number in 0..20_000_u64 {
            let bytes = 1_000 + number % 7 * 3_000;
            segments.insert(StoredSegment { name: format!("{number:09}"), bytes });
            written += bytes;
            while let sources @ [.., last] = &plan_merge(segments.iter())[..] {
                let bytes = sources.iter().map(|source| source.bytes).sum();
                segments.retain(|segment| !sources.contains(segment));
                segments.insert(StoredSegment { name: last.name.clone(), bytes });
                rewritten += bytes;
            }
            assert!(segments.len() as u64 <= written / SEGMENT_BYTES + 3 * FAN_IN);
        }
        assert!(rewritten <= 3 * written, "{rewritten} of {written}");
    }
}
