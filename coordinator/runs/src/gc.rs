//! Garbage collection of the blobs that nothing references: mark and sweep, with a grace period.
//!
//! The candidates are the blobs that are older than a cutoff time. Marking drops those
//! that a live run, an archive or another root of the backend references. Runs go on meanwhile, so
//! the backend's [`Sweep`] also spares the blobs that they have started to use.

use std::cell::RefCell;
use std::collections::HashSet;
use std::thread;

use dagmar_daemon::clock;
use dagmar_daemon::panics::isolated;
use dagmar_history::store::{IndexedHistory, RunHistory};
use dagmar_history::sweep::Sweep;
use dagmar_history::{Archive, blobs};
use dagmar_proto::convert::span;
use dagmar_proto::v1;
use dagmar_run_log::RunSummary;
use dagmar_storage::checkpoint::run_hash;
use dagmar_storage::references::{BlobUse, References};
use dagmar_types::collections::SortedSet;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::time::{Span, WallTime};

use crate::RunBackend;
use crate::blob_deletion::{Garbage, add_chunks};

/// The archives that are fetched from a shared store at a time.
const CONCURRENT_ARCHIVES: usize = 16;
/// Larger archives are read one by one, which bounds the memory.
const PREFETCHED_ARCHIVE_BYTES_MAX: u64 = 1 << 20;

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

    let sweep = backend.begin_sweep()?;
    let runs = backend.live_outlines()?;
    if let Some(damage) = unreadable_runs(backend)?.into_iter().next() {
        return Err(unreadable_error(damage));
    }

    // A live run references a blob only after the step that stored it has ended, so every blob that
    // was used since the oldest live run was submitted must stay. Reusing a pack of another run
    // counts as a use.
    let cutoff = minus(now, span(&grace)).min(oldest_live_submission(&runs).unwrap_or(now));
    let old = backend.blobs_older_than(clock::system(cutoff))?;
    let blobs = unreferenced(backend, old.into_iter().collect(), &SortedSet::new())?;
    let blobs = without_unlogged_trees(backend, blobs, &SortedSet::new())?;
    let mut garbage = Garbage::new(backend, blobs)?;

    let mut sizes = backend.blob_sizes(&garbage.contents())?;
    if request.dry_run {
        garbage.delete(&|blobs| sweep.unused(blobs, cutoff))?;
    } else {
        delete(backend, &*sweep, &mut garbage, cutoff)?;
    }
    sizes.retain(|(blob, _)| garbage.deleted.contains(blob));

    let mut warnings = Vec::new();
    if garbage.remaining_file_count() > 0
        && let Some(obstacle) = sweep.obstacle()
    {
        warnings.push(format!("files were kept: {obstacle}; try again later"));
    }
    Ok(v1::CollectGarbageResponse {
        blob_count: garbage.deleted_files().len() as u64,
        size_bytes: sizes.iter().map(|(_, size)| size).sum(),
        warnings,
    })
}

/// Deletes the unreferenced blobs from before `cutoff`, and returns their number. Unlike a
/// collection on request, this includes the files of failed attempts.
pub fn expire(backend: &impl RunBackend, cutoff: WallTime) -> Result<usize, Error> {
    let old = backend.blobs_older_than(clock::system(cutoff))?;
    if old.is_empty() {
        return Ok(0);
    }
    let sweep = backend.begin_sweep()?;
    if let Some(obstacle) = sweep.obstacle() {
        return Err(Error::new(Code::Busy, obstacle));
    }

    let blobs = unreferenced(backend, old.into_iter().collect(), &SortedSet::new())?;
    let mut garbage = Garbage::new(backend, blobs)?;
    delete(backend, &*sweep, &mut garbage, cutoff)?;
    Ok(garbage.deleted_files().len())
}

/// Tries again to delete blobs of removed runs. Returns those that are still in use although
/// nothing references them.
pub fn delete_deferred(backend: &impl RunBackend, blobs: &[Digest]) -> Result<Vec<Digest>, Error> {
    let now = clock::wall();
    let sweep = backend.begin_sweep()?;
    // Searching for references reads all runs, so skip it while none of the blobs can be deleted.
    if sweep.unused(blobs, now)?.is_empty() {
        return Ok(blobs.to_vec());
    }

    backend.prepare_deletion()?;
    let deferred: HashSet<Digest> = blobs.iter().copied().collect();
    let mut candidates = deferred.clone();
    add_chunks(backend, &mut candidates)?;
    let blobs = unreferenced(backend, candidates, &SortedSet::new())?;
    let blobs = without_unlogged_trees(backend, blobs, &SortedSet::new())?;
    let mut garbage = Garbage::new(backend, blobs)?;
    if let Err(error) = delete(backend, &*sweep, &mut garbage, now) {
        // This attempt may have deleted the chunk list of a large file, but not yet its chunks.
        // Record the chunks themselves, because the next attempt cannot find them without the list.
        let mut chunks = garbage.unfinished();
        chunks.retain(|blob| !deferred.contains(blob));
        if !chunks.is_empty() {
            backend.delete_later(&chunks)?;
        }
        return Err(error);
    }
    Ok(garbage.remaining())
}

fn delete(
    backend: &impl RunBackend,
    sweep: &dyn Sweep,
    garbage: &mut Garbage,
    unused_since: WallTime,
) -> Result<(), Error> {
    let result = garbage.delete(&|blobs| sweep.delete_unused(blobs, unused_since));
    // This is needed even after an error, since no later collection finds the deleted blobs.
    let finished = backend.finish_collection(&Vec::from_iter(garbage.deleted.iter().copied()));
    result.and(finished)
}

/// Spares the blobs of the trees that are kept although no run log references them, such as the
/// files of failed attempts. The trees of the `removed` runs do not count.
pub(crate) fn without_unlogged_trees(
    backend: &impl RunBackend,
    mut garbage: HashSet<Digest>,
    removed: &SortedSet<RunId>,
) -> Result<HashSet<Digest>, Error> {
    if !garbage.is_empty() {
        let mut mark = |used: BlobUse| remove_all(&mut garbage, used.candidates());
        let mut references = References::new(backend, &mut mark);
        references.defer_reads();
        let removed: HashSet<Digest> = removed.iter().map(run_hash).collect();
        for tree in backend.unlogged_trees()? {
            if !removed.contains(&tree.run) {
                references.tree(tree.root)?;
            }
        }
        references.finish()?;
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

/// The candidates that nothing references, apart from the `removed` runs. Fails if any other
/// run cannot be read.
pub fn unreferenced(
    backend: &impl RunBackend,
    candidates: HashSet<Digest>,
    removed: &SortedSet<RunId>,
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

    // The blobs to which no reference has been found yet.
    let unmarked = RefCell::new(candidates);
    let mut mark = |used: BlobUse| remove_all(&mut unmarked.borrow_mut(), used.candidates());
    // Runs share most of their listings, and a single `References` reads each listing only once.
    let mut references = References::new(backend, &mut mark);
    // Snapshots and traces record some files only by hash, and `mark` is not called for those. An
    // import may have stored them nevertheless, so they are collected and marked separately.
    references.collect_hash_only();
    references.defer_reads();

    let live_runs = live.into_iter().map(|run| Ok(RootRun::Live(run.run_id)));
    let archived_runs = index.all_ids().map(|run| run.map(RootRun::Archived));
    let mut runs = live_runs.chain(archived_runs).peekable();
    while runs.peek().is_some() {
        if unmarked.borrow().is_empty() {
            return Ok(HashSet::new());
        }
        let group = runs.by_ref().take(CONCURRENT_ARCHIVES);
        let mut group = group.collect::<Result<Vec<_>, Error>>()?;
        group.retain(|run| !removed.contains(run.id()));
        if backend.has_shared_store() {
            prefetch_archives(&*history, &group);
        }

        for run in group {
            // An error is harmless if another process has removed the run in the meantime.
            if let Err(error) = run.follow(backend, &*history, &mut references)
                && backend.contains(run.id())?
            {
                return Err(error);
            }
            remove_all(&mut unmarked.borrow_mut(), references.take_hash_only());
        }
    }

    backend.follow_roots(removed, &mut references)?;
    references.finish()?;
    remove_all(&mut unmarked.borrow_mut(), references.take_hash_only());
    Ok(unmarked.take())
}

/// Reads archives side by side, which leaves them in the history's cache. Errors are left to the
/// read that follows.
fn prefetch_archives(history: &dyn RunHistory, runs: &[RootRun]) {
    thread::scope(|scope| {
        for run in runs {
            let bytes = history.bytes_of(run.id()).unwrap_or_default();
            if bytes > PREFETCHED_ARCHIVE_BYTES_MAX {
                continue;
            }
            let read = || drop(isolated(|| Archive::all_generations(history, run.id())));
            let _ = thread::Builder::new().spawn_scoped(scope, read);
        }
    });
}

fn remove_all(blobs: &mut HashSet<Digest>, referenced: impl IntoIterator<Item = Digest>) {
    for blob in referenced {
        blobs.remove(&blob);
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
