//! Garbage collection of the blobs that nothing references: mark and sweep, with a grace period.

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
use crate::history::{IndexedHistory, UnreadableArchive};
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
        .filter(|period| period.seconds >= 0 && period.nanos >= 0);
    let grace = grace.ok_or_else(|| Error::new(Code::Usage, "a grace period is required"))?;
    backend.prepare_deletion()?;
    let now = clock::wall();

    // A submission that has used its blobs before now must be among the runs.
    backend.block_submissions(&mut |_| Ok(()))?;
    let runs = backend.live_outlines()?;
    if let Some(damage) = unreadable_runs(backend)?.into_iter().next() {
        return Err(unreadable_error(damage));
    }

    // A live run references a blob only after the step that stored it has ended. A step that reuses
    // a pack of another run renews it, like a blob that it stores again.
    let needed_since = minus(now, span(&grace)).min(oldest_live_submission(&runs).unwrap_or(now));
    let extra_grace = if backend.has_shared_store() && needed_since < now {
        Span::from(REUPLOAD_AFTER)
    } else {
        Span(0)
    };

    let cutoff = minus(needed_since, extra_grace);
    let old = backend.blobs_older_than(clock::system(cutoff))?;
    let mut garbage = unreferenced(backend, old.into_iter().collect(), &BTreeSet::new())?;

    // Only another coordinator may know which checkpoint of a step is the current one.
    if !garbage.is_empty() {
        let mut mark = |used: BlobUse| {
            for blob in used.candidates() {
                garbage.remove(&blob);
            }
        };
        let mut references = References::new(backend, &mut mark);
        backend
            .all_checkpoints()?
            .into_iter()
            .try_for_each(|checkpoint| references.tree(checkpoint))?;
    }

    let garbage = Vec::from_iter(garbage);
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
            backend
                .delete_unused(batch, cutoff)
                .map(|unused| deleted.extend(unused))
        })?;
    }
    backend.finish_collection(&deleted).map(|()| deleted)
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

    // Live runs first, so that one that ends in between is found twice rather than missed.
    let live = backend.live_outlines()?;
    let history = backend.history()?;
    let candidates = RefCell::new(candidates);
    let IndexedHistory { index, unreadable } = history.indexed()?;
    let is_removed = |archive: &UnreadableArchive| {
        archive
            .run
            .as_ref()
            .is_some_and(|run| removed.contains(run))
    };
    if let Some(archive) = unreadable.into_iter().find(|archive| !is_removed(archive)) {
        return Err(unreadable_error(archive.message));
    }

    let mut mark = |used: BlobUse| {
        for blob in used.candidates() {
            candidates.borrow_mut().remove(&blob);
        }
    };

    // One for all runs, which share most of their listings.
    let mut references = References::new(backend, &mut mark);
    references.collect_hash_only();
    let keep = |blobs: HashSet<Digest>| {
        for blob in blobs.iter() {
            candidates.borrow_mut().remove(blob);
        }
    };

    let live = live.into_iter().map(|run| (Ok(run.run_id), true));
    for (run, is_live) in live.chain(index.all_ids().map(|run| (run, false))) {
        let run = run?;
        if candidates.borrow().is_empty() {
            return Ok(HashSet::new());
        }
        if removed.contains(&run) {
            continue;
        }

        let mut follow = || {
            if is_live {
                let current = backend.with_run(&run, |access| access.run_log(&run))?;
                return blobs::follow_run(&mut references, current);
            }
            let archives = Archive::all_generations(&*history, &run)?;
            archives
                .iter()
                .try_for_each(|archive| blobs::follow_run(&mut references, archive.run_log()?))
        };

        // A run that another process has removed in the meantime needs nothing.
        if let Err(error) = follow()
            && backend.contains(&run)?
        {
            return Err(error);
        }
        keep(references.take_hash_only());
    }

    backend.follow_roots(removed, &mut references)?;
    keep(references.take_hash_only());
    Ok(candidates.take())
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
