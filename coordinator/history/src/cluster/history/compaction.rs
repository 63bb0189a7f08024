//! Rewrites the segments of the history, which are immutable, to merge small ones and to drop the
//! bytes of removed runs.
//!
//! Merging is size-tiered, as in an LSM tree: segments under 32 KiB, under 512 KiB and under 8 MiB
//! form three classes, and a class is merged once it has 16 segments. The result is uploaded before
//! its sources are deleted, so a crash leaves duplicates but loses nothing.

use std::collections::HashSet;
use std::mem::{Discriminant, discriminant};

use dagmar_types::collections::SortedSet;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::RunId;
use dagmar_types::time::WallTime;
use parking_lot::MutexGuard;

use super::store::position_of;
use super::{ClusterHistory, SEGMENT_BYTES};
use crate::store::segment::{BlockExtent, EntryKind, HistoryEntry};
use crate::store::segment_index::StoredSegment;

/// Segments are merged when this many have a similar size, so a run is rewritten at most 3 times.
const FAN_IN: u64 = 16;
const SOURCES_MAX: usize = 256;

/// The small segments to merge next; empty if there are too few.
fn plan_merge<'a>(segments: impl Iterator<Item = &'a StoredSegment> + Clone) -> Vec<StoredSegment> {
    let medium_max = SEGMENT_BYTES / FAN_IN;
    let small_max = medium_max / FAN_IN;
    let size_classes = [
        0..small_max,
        small_max..medium_max,
        medium_max..SEGMENT_BYTES,
    ];
    for sizes in size_classes {
        let similar = segments
            .clone()
            .filter(|segment| sizes.contains(&segment.bytes));
        if similar.clone().count() as u64 >= FAN_IN {
            return take_until_full(similar);
        }
    }
    Vec::new()
}

/// The first segments that together fill a merged segment.
fn take_until_full<'a>(segments: impl Iterator<Item = &'a StoredSegment>) -> Vec<StoredSegment> {
    let mut sources = Vec::new();
    let mut bytes = 0;
    for segment in segments.take(SOURCES_MAX) {
        if bytes >= SEGMENT_BYTES {
            break;
        }
        bytes += segment.bytes;
        sources.push(segment.clone());
    }
    sources
}

/// What a rewrite leaves out, besides the archives and output of removed runs.
#[derive(Clone, Copy)]
enum Forget<'a> {
    Nothing,
    /// The entries that record removals from before this time.
    RemovalsBefore(WallTime),
    /// The output of a run that was stored before this time.
    OutputBefore(&'a RunId, WallTime),
}

impl Forget<'_> {
    fn covers(self, entry: &HistoryEntry) -> bool {
        match (self, &entry.kind) {
            (Forget::RemovalsBefore(cutoff), EntryKind::Removal(time)) => *time < cutoff,
            (Forget::OutputBefore(run, cutoff), EntryKind::OutputBlock(extent)) => {
                entry.run == *run && extent.stored_at < cutoff
            }
            _ => false,
        }
    }
}

/// What duplicate entries have in common.
#[derive(PartialEq, Eq, Hash)]
struct EntryIdentity {
    run: RunId,
    generation: u32,
    kind: Discriminant<EntryKind>,
    checksum: u32,
    /// A run can have so many blocks of output that two have the same checksum.
    extent: Option<BlockExtent>,
}

impl EntryIdentity {
    fn of(entry: &HistoryEntry) -> EntryIdentity {
        EntryIdentity {
            run: entry.run.clone(),
            generation: entry.generation,
            kind: discriminant(&entry.kind),
            checksum: entry.checksum,
            extent: entry.kind.block_extent().cloned(),
        }
    }
}

impl ClusterHistory {
    /// One step of the leader's background compaction. Returns whether more may be due.
    pub(super) fn compact(&self) -> Result<bool, Error> {
        let mut rewriter = Rewriter::new(self)?;
        // A corrupt segment must not hold up the others.
        let damaged = self.0.damaged.segments();
        let stale = self.index().segments_with_removed_runs()?;
        let sources = match stale.difference(&damaged).next() {
            Some(segment) => vec![segment.clone()],
            None => plan_merge(self.index().segments()?.difference(&damaged)),
        };
        if sources.is_empty() {
            return Ok(false);
        }
        rewriter.rewrite(&sources, Forget::Nothing)?;
        Ok(true)
    }

    /// Deletes the bytes of some removed runs from the store and the cache. A damaged segment is
    /// reported only after all other segments have been rewritten.
    pub fn erase(&self, removed: &SortedSet<RunId>) -> Result<(), Error> {
        let mut result = Ok(());
        for run in removed {
            let erased = self.rewrite_each(Forget::Nothing, || {
                let of_run = self.index().segments_of(run)?;
                let stale = self.index().segments_with_removed_runs()?;
                Ok(of_run.intersection(&stale).cloned().collect())
            });
            match erased {
                Err(error) if error.code == Code::Damaged => result = Err(error),
                erased => erased?,
            }
        }
        result
    }

    /// Forgets the runs that were removed before a time, whose ids are then free.
    pub fn forget_removals(&self, before: WallTime) -> Result<(), Error> {
        // Drop the archives first: without its removal entry, an archived run would reappear.
        self.rewrite_each(Forget::Nothing, || {
            self.index().segments_with_removed_runs()
        })?;
        self.rewrite_each(Forget::RemovalsBefore(before), || {
            self.index().segments_with_removals_before(before)
        })
    }

    /// Deletes output that was stored before a time, and whose run is neither live nor archived. A
    /// restore leaves such output behind if a run is newer than the backup.
    pub fn forget_orphaned_output(&self, before: WallTime) -> Result<(), Error> {
        for run in self.index().runs_with_only_output(before)? {
            // Live runs first, so that one that ends in between is found twice rather than missed.
            let id = run.clone();
            if self
                .driver()
                .read(move |state| state.find_run(&id).is_some())?
            {
                continue;
            }
            self.refresh()?;
            // The archive may be in a segment that cannot be read.
            if self.health_error().is_none() && self.index().generations(&run)?.is_empty() {
                self.rewrite_each(Forget::OutputBefore(&run, before), || {
                    self.index().segments_with_output_before(&run, before)
                })?;
            }
        }
        Ok(())
    }

    /// Rewrites the selected segments, one at a time so that the index can catch up in between.
    ///
    /// `select` is called again after each rewrite, and must not select the result of one. Damaged
    /// segments are skipped, and the error of the last one is returned at the end.
    fn rewrite_each(
        &self,
        forget: Forget<'_>,
        select: impl Fn() -> Result<SortedSet<StoredSegment>, Error>,
    ) -> Result<(), Error> {
        let mut corrupt = SortedSet::new();
        let mut result = Ok(());
        loop {
            let mut rewriter = Rewriter::new(self)?;
            let Some(segment) = select()?.difference(&corrupt).next().cloned() else {
                return result;
            };
            match rewriter.rewrite(std::slice::from_ref(&segment), forget) {
                Err(error) if error.code == Code::Damaged => {
                    corrupt.insert(segment);
                    result = Err(error);
                }
                rewritten => rewritten?,
            }
        }
    }
}

/// The exclusive right to replace segments.
struct Rewriter<'a> {
    history: &'a ClusterHistory,
    /// The sources of the last rewrite, if the store has failed to delete them.
    undeleted: MutexGuard<'a, Vec<StoredSegment>>,
}

impl<'a> Rewriter<'a> {
    /// Fails until the sources of the last rewrite are deleted: a store that denies deletions
    /// would otherwise get another copy of them in each round.
    fn new(history: &'a ClusterHistory) -> Result<Self, Error> {
        let mut rewriter = Rewriter {
            history,
            undeleted: history.lock_segments(),
        };
        if !rewriter.undeleted.is_empty() {
            history.store().delete(&rewriter.undeleted)?;
            // A sync may have listed the leftovers and indexed them again in the meantime.
            history.replace_in_index(&rewriter.undeleted, None)?;
            rewriter.undeleted.clear();
        }
        Ok(rewriter)
    }

    /// Replaces segments by one that has their entries, except those of removed runs.
    fn rewrite(&mut self, sources: &[StoredSegment], forget: Forget<'_>) -> Result<(), Error> {
        let history = self.history;
        let store = self.history.store();
        let mut writer = history.writer()?;
        let mut copied = HashSet::new();
        for source in sources {
            let read = store.sequential_reader(source);
            let mut copy = || {
                for entry in history.index().without_removed(store.contents(source)?)? {
                    // A change of leader or an interrupted merge can leave duplicate entries.
                    if !forget.covers(&entry) && copied.insert(EntryIdentity::of(&entry)) {
                        writer.copy(entry, &read)?;
                    }
                }
                Ok(())
            };

            copy().map_err(|error| {
                history
                    .suspect_if_damaged(source, error)
                    .at(store.describe(source))
            })?;
        }

        // A restore reads only the segments at or after the position of its backup. With the highest
        // position of the sources, the result is read whenever one of them would have been.
        let position = sources
            .iter()
            .filter_map(position_of)
            .max()
            .unwrap_or_default();
        let merged = history.upload(writer, position)?;
        history.replace_in_index(sources, merged)?;
        let deleted = store.delete(sources);
        if deleted.is_err() {
            *self.undeleted = sources.to_vec();
        }
        deleted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_year_of_small_segments_stays_few_and_is_rewritten_rarely() {
        let mut segments = SortedSet::new();
        let mut written = 0;
        let mut rewritten = 0;
        for number in 0..20_000_u64 {
            let bytes = 1_000 + number % 7 * 3_000;
            segments.insert(StoredSegment {
                name: format!("{number:09}"),
                bytes,
            });
            written += bytes;
            while let sources @ [.., last] = &plan_merge(segments.iter())[..] {
                let bytes = sources.iter().map(|source| source.bytes).sum();
                segments.retain(|segment| !sources.contains(segment));
                segments.insert(StoredSegment {
                    name: last.name.clone(),
                    bytes,
                });
                rewritten += bytes;
            }
            assert!(segments.len() as u64 <= written / SEGMENT_BYTES + 3 * FAN_IN);
        }
        assert!(rewritten <= 3 * written, "{rewritten} of {written}");
    }
}
