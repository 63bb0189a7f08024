//! Garbage collection of the blobs that nothing references: mark and sweep, with a grace period.
//!
//! The candidates are the blobs that have not been used since a cutoff time. Marking drops those
//! that a live run, an archive or another root of the backend references. Runs can be submitted
//! meanwhile, so the sweep checks the time of last use again, while it blocks submissions.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashSet};

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::record::RunSummary;
use dagmar_common::time::{Span, WallTime};
use dagmar_daemon::clock;
use dagmar_proto::convert::{duration, span};
use dagmar_proto::v1;
use dagmar_storage::REUPLOAD_AFTER;
use dagmar_storage::references::{BlobUse, References};

use crate::archive::Archive;
use crate::history::{IndexedHistory, RunHistory};
use crate::{RunBackend, blobs};

/// Blobs that are deleted at a time, while submissions wait.
pub(crate) const BATCH_BLOBS: usize = 128;

pub(crate) fn collect(
    backend: &impl RunBackend,
    request: &v1::CollectGarbageRequest,
) -> Result<v1::CollectGarbageResponse, Error> {
    // A default of zero would delete the uploads of runs that are about to be submitted.
    let grace = request
        .grace_period
        .filter(|period| period.seconds >= 0 && period.nanos >= 0)
        .ok_or_else(|| Error::new(Code::Usage, "a grace period is required"))?;
    backend.prepare_deletion()?;
    let now = clock::wall();

    // Wait for the submissions in progress by taking their lock once. Otherwise a run that has
    // uploaded its blobs could be missing from `runs`, and the blobs would look like garbage.
    backend.block_submissions(&mut |_| Ok(()))?;
    let runs = backend.live_outlines()?;
    if let Some(damage) = unreadable_runs(backend)?.into_iter().next() {
        return Err(unreadable_error(damage));
    }

    // A live run references a blob only after the step that stored it has ended, so every blob that
    // was used since the oldest live run was submitted must stay. Reusing a pack of another run
    // counts as a use.
    let needed_since = minus(now, span(&grace)).min(oldest_live_submission(&runs).unwrap_or(now));
    // A blob is not uploaded to a shared store again on every use, so its time there can lag by up
    // to `REUPLOAD_AFTER`.
    let extra_grace = if backend.has_shared_store() && needed_since < now {
        Span::from(REUPLOAD_AFTER)
    } else {
        Span(0)
    };

    let cutoff = minus(needed_since, extra_grace);
    let old = backend.blobs_older_than(clock::system(cutoff))?;
    let garbage = unreferenced(backend, old.into_iter().collect(), &BTreeSet::new())?;
    let garbage = Vec::from_iter(without_unlogged_trees(backend, garbage)?);

    let mut sizes = backend.blob_sizes(&garbage)?;
    if !request.dry_run {
        let deleted: HashSet<Digest> = sweep(backend, &garbage, cutoff)?.into_iter().collect();
        sizes.retain(|(blob, _)| deleted.contains(blob));
    }

    Ok(v1::CollectGarbageResponse {
        blob_count: sizes.len() as u64,
        size_bytes: sizes.iter().map(|(_, size)| size).sum(),
        added_grace_period: Some(duration(extra_grace)),
    })
}

/// Spares the blobs of the trees that are kept although no run log references them, such as the
/// files of failed attempts.
fn without_unlogged_trees(
    backend: &impl RunBackend,
    mut garbage: HashSet<Digest>,
) -> Result<HashSet<Digest>, Error> {
    if !garbage.is_empty() {
        let mut mark = |used: BlobUse| {
            for blob in used.candidates() {
                garbage.remove(&blob);
            }
        };
        let mut references = References::new(backend, &mut mark);
        for tree in backend.unlogged_trees()? {
            references.tree(tree.root)?;
        }
    }
    Ok(garbage)
}

/// Describes the runs that exist but are not listed because they cannot be read.
pub fn unreadable_runs(backend: &impl RunBackend) -> Result<Vec<String>, Error> {
    let archives = backend
        .history()?
        .indexed()?
        .unreadable
        .into_iter()
        .map(|archive| archive.message);
    Ok(archives.chain(backend.unreadable_live_runs()?).collect())
}

fn unreadable_error(damage: String) -> Error {
    Error::new(Code::Damaged, "nothing was removed: a run cannot be read")
        .with_detail(damage)
        .with_detail("its files would appear to be unreferenced")
        .with_help("dagmar ls --all    lists the runs that cannot be read")
}

/// Deletes the garbage that has not been used since `cutoff`, and returns it. A submission that
/// came during the scan has either used its blobs by now, or will find them missing.
pub fn sweep(
    backend: &impl RunBackend,
    garbage: &[Digest],
    cutoff: WallTime,
) -> Result<Vec<Digest>, Error> {
    let mut deleted = Vec::new();
    for batch in garbage.chunks(BATCH_BLOBS) {
        backend.block_submissions(&mut |_| {
            deleted.extend(backend.delete_unused(batch, cutoff)?);
            Ok(())
        })?;
    }
    backend.finish_collection(&deleted)?;
    Ok(deleted)
}

/// The candidates that nothing references, apart from the `removed` runs. Fails if any other
/// run cannot be read.
pub fn unreferenced(
    backend: &impl RunBackend,
    candidates: HashSet<Digest>,
    removed: &BTreeSet<RunId>,
) -> Result<HashSet<Digest>, Error> {
    if candidates.is_empty() {
        return Ok(candidates);
    }

    // Live runs first, so that a run that ends in between is found twice rather than missed.
    let live = backend.live_outlines()?;
    let history = backend.history()?;
    let IndexedHistory { index, unreadable } = history.indexed()?;
    for archive in unreadable {
        let is_removed = archive.run.is_some_and(|run| removed.contains(&run));
        if !is_removed {
            return Err(unreadable_error(archive.message));
        }
    }

    let unmarked = UnmarkedBlobs(RefCell::new(candidates));
    let mut mark = |used: BlobUse| unmarked.mark(used.candidates());
    // Runs share most of their listings, and a single `References` reads each listing only once.
    let mut references = References::new(backend, &mut mark);
    // Snapshots and traces record some files only by hash, and `mark` is not called for those. An
    // import may have stored them nevertheless, so they are collected and marked separately.
    references.collect_hash_only();

    let live_runs = live.into_iter().map(|run| Ok(RootRun::Live(run.run_id)));
    let archived_runs = index.all_ids().map(|run| run.map(RootRun::Archived));
    for run in live_runs.chain(archived_runs) {
        let run = run?;
        if unmarked.is_empty() {
            return Ok(HashSet::new());
        }
        if removed.contains(run.id()) {
            continue;
        }

        // An error is harmless if another process has removed the run in the meantime.
        if let Err(error) = run.follow(backend, &*history, &mut references)
            && backend.contains(run.id())?
        {
            return Err(error);
        }
        unmarked.mark(references.take_hash_only());
    }

    backend.follow_roots(removed, &mut references)?;
    unmarked.mark(references.take_hash_only());
    Ok(unmarked.take())
}

/// The blobs to which no reference has been found yet. The scan and its callback share the set.
struct UnmarkedBlobs(RefCell<HashSet<Digest>>);

impl UnmarkedBlobs {
    fn mark(&self, referenced: impl IntoIterator<Item = Digest>) {
        for blob in referenced {
            self.0.borrow_mut().remove(&blob);
        }
    }

    fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    fn take(&self) -> HashSet<Digest> {
        self.0.take()
    }
}

/// A run whose references keep blobs alive.
enum RootRun {
    Live(RunId),
    Archived(RunId),
}

impl RootRun {
    fn id(&self) -> &RunId {
        match self {
            RootRun::Live(run) | RootRun::Archived(run) => run,
        }
    }

    fn follow(
        &self,
        backend: &impl RunBackend,
        history: &dyn RunHistory,
        references: &mut References<'_>,
    ) -> Result<(), Error> {
        match self {
            RootRun::Live(run) => {
                let run_log = backend.with_run(run, |access| access.run_log(run))?;
                blobs::follow_run(references, run_log)
            }
            RootRun::Archived(run) => {
                for archive in Archive::all_generations(history, run)? {
                    blobs::follow_run(references, archive.run_log()?)?;
                }
                Ok(())
            }
        }
    }
}

/// When the oldest run that has not ended was submitted.
pub(crate) fn oldest_live_submission(runs: &[RunSummary]) -> Option<WallTime> {
    runs.iter()
        .filter(|run| run.ended_at.is_none())
        .map(|run| run.submitted_at)
        .min()
}

fn minus(time: WallTime, span: Span) -> WallTime {
    WallTime(time.0.saturating_sub_unsigned(span.0).max(0))
}
