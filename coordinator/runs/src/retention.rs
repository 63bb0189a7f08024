//! The interface through which runs and blobs are deleted from a cluster or a project directory.
//!
//! The `remove` and `gc` modules decide what to delete, and a `Retention` does it. A removal calls
//! `prepare_deletion`, `begin_removal`, `begin_sweep` and `finish_removal`, in that order.

use std::any::Any;
use std::collections::HashSet;
use std::time::SystemTime;

use dagmar_api::steps::for_each_step;
use dagmar_api::{RunLog, RunLogEntries};
use dagmar_history::blobs;
use dagmar_history::sweep::{Sweep, UnloggedTree};
use dagmar_run_log::AttemptRecord;
use dagmar_storage::BlobSource;
use dagmar_storage::references::{BlobUses, References};
use dagmar_storage::transfer::ChunkList;
use dagmar_types::collections::SortedSet;
use dagmar_types::error::Error;
use dagmar_types::ids::{Digest, Fence, RunId};
use dagmar_types::time::WallTime;

/// The data that a backend keeps about runs besides their archives, and how it is deleted.
pub trait Retention {
    /// The sizes of blobs. Missing blobs are left out.
    fn blob_sizes(&self, blobs: &[Digest]) -> Result<Vec<(Digest, u64)>, Error>;

    /// Brings the archives up to date. Called first by every removal and collection.
    fn prepare_deletion(&self) -> Result<(), Error>;

    /// Describes the live runs that exist but are not listed because they cannot be read.
    fn unreadable_live_runs(&self) -> Result<Vec<String>, Error> {
        Ok(Vec::new())
    }

    /// Waits for the archive of a run that has just ended, and fails if the run has not ended.
    /// Returns false if the run has ended but will never be archived.
    fn await_archive(&self, run: &RunId) -> Result<bool, Error>;

    /// The checkpoints of all runs, and the files of their failed attempts.
    fn unlogged_trees(&self) -> Result<Vec<UnloggedTree>, Error>;

    /// Follows the blobs to keep although no run log references them: the inputs of schedules,
    /// and the current checkpoints of all runs except the `removed` ones.
    fn follow_roots(
        &self,
        removed: &SortedSet<RunId>,
        references: &mut References<'_>,
    ) -> Result<(), Error>;

    /// Whether the blobs are in a shared store, where each question costs a request.
    fn has_shared_store(&self) -> bool;

    /// The blobs that were stored before `time`. A project leaves out those that it has used since.
    fn blobs_older_than(&self, time: SystemTime) -> Result<Vec<Digest>, Error>;

    /// The large files that are stored as lists of chunks.
    fn chunked_files(&self) -> Result<Vec<Digest>, Error> {
        Ok(Vec::new())
    }

    /// Visits the lists of those of the files that have one.
    fn visit_chunk_lists(
        &self,
        _files: &[Digest],
        _visit: &mut dyn FnMut(&ChunkList),
    ) -> Result<(), Error> {
        Ok(())
    }

    /// Call it before the search for references. A blob that a run starts to use later is then
    /// either kept, or found missing by that run.
    fn begin_sweep(&self) -> Result<Box<dyn Sweep + '_>, Error>;

    /// Arranges for [`crate::gc::delete_deferred`] to get these blobs of removed runs. Returns false
    /// if the backend does nothing in the background.
    fn delete_later(&self, _blobs: &[Digest]) -> Result<bool, Error> {
        Ok(false)
    }

    /// Keeps all blobs until the result is dropped. Hold it from the check that the files of an
    /// earlier run exist until the run that reuses them has started.
    fn pause_deletions(&self) -> Result<Box<dyn Any>, Error> {
        Ok(Box::new(()))
    }

    /// Called before anything is deleted. Adds what only the backend knows to the footprint.
    fn begin_removal(
        &self,
        runs: &SortedSet<RunId>,
        footprint: &mut RunFootprint,
    ) -> Result<(), Error>;

    /// Deletes the archives, output, cache entries and checkpoints, and their copies elsewhere.
    fn finish_removal(
        &self,
        runs: &SortedSet<RunId>,
        footprint: RunFootprint,
        deleted: &[Digest],
    ) -> Result<(), Error>;

    /// Deletes other copies of blobs that garbage collection has deleted.
    fn finish_collection(&self, deleted: &[Digest]) -> Result<(), Error>;
}

/// Returns the blobs that a backend does not have.
pub(crate) fn missing_blobs(
    backend: &impl Retention,
    blobs: &[Digest],
) -> Result<HashSet<Digest>, Error> {
    let mut missing: HashSet<Digest> = blobs.iter().copied().collect();
    for (blob, _) in backend.blob_sizes(blobs)? {
        missing.remove(&blob);
    }
    Ok(missing)
}

/// Everything that a set of runs has stored besides their archives, in all generations.
#[derive(Debug, Default)]
pub struct RunFootprint {
    pub blobs: HashSet<Digest>,
    /// The attempts that have written output.
    pub attempts: SortedSet<Fence>,
    pub(crate) output_bytes: u64,
    /// From the first submission to the last end.
    pub period: Option<(WallTime, WallTime)>,
}

impl RunFootprint {
    /// Adds one generation of a run. `entries` is a second stream of the entries of `run_log`.
    pub fn add(
        &mut self,
        run_log: RunLog,
        entries: RunLogEntries,
        backend: &(impl BlobSource + Retention),
    ) -> Result<(), Error> {
        let start = run_log.record.submitted_at;
        let end = run_log.record.ended_at.unwrap_or(start);
        let (first, last) = self.period.unwrap_or((start, end));
        self.period = Some((first.min(start), last.max(end)));

        self.add_run_blobs(run_log, backend)?;
        self.add_output(entries)
    }

    fn add_run_blobs(
        &mut self,
        run_log: RunLog,
        backend: &(impl BlobSource + Retention),
    ) -> Result<(), Error> {
        let mut possible_blobs = Vec::new();
        self.add_blobs(backend, |references| {
            // Files that are recorded by hash have blobs only after an import. Do not look for them
            // in a shared store, where each would cost a request.
            if !backend.has_shared_store() {
                references.collect_hash_only();
            }
            references.collect_value_copies();
            references.defer_reads();
            let followed = blobs::follow_run(references, run_log);
            references.finish()?;
            followed?;
            possible_blobs.extend(references.take_hash_only());
            possible_blobs.extend(references.take_value_copies());
            Ok(())
        })?;
        let existing = backend.blob_sizes(&possible_blobs)?;
        self.blobs
            .extend(existing.into_iter().map(|(blob, _)| blob));
        Ok(())
    }

    fn add_output(&mut self, entries: RunLogEntries) -> Result<(), Error> {
        for_each_step(entries, |step| {
            for log in step.attempts.iter().flat_map(AttemptRecord::logs) {
                if self.attempts.insert(log.fence) {
                    self.output_bytes += log.length;
                }
            }
            Ok(())
        })
    }

    pub fn add_trees(
        &mut self,
        roots: impl IntoIterator<Item = Digest>,
        backend: &(impl BlobSource + Retention),
    ) -> Result<(), Error> {
        self.add_blobs(backend, |references| {
            for root in roots {
                references.tree(root)?;
            }
            Ok(())
        })
    }

    /// Adds the blobs that `follow` reaches, even if it then fails: damaged runs are removed too.
    fn add_blobs(
        &mut self,
        backend: &(impl BlobSource + Retention),
        follow: impl FnOnce(&mut References<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut uses = BlobUses::default();
        let followed = follow(&mut References::new(backend, &mut |used| uses.insert(used)));
        self.blobs
            .extend(uses.footprint(&|digests| missing_blobs(backend, digests))?);
        followed
    }
}
