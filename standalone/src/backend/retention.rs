//! The catalog of a directory, and deletion of runs and blobs.
//!
//! The catalog is the project's blob store, which several processes use at once. A submission holds
//! a shared lock on its directory from the upload until the run has started, and a deletion takes
//! the lock exclusively.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use dagmar_cache::ResultCache;
use dagmar_daemon::clock;
use dagmar_files::spare_inputs_dir;
use dagmar_history::blobs;
use dagmar_history::sweep::{Sweep, UnloggedTree};
use dagmar_runs::remove::not_ended_error;
use dagmar_runs::{Retention, RunFootprint};
use dagmar_storage::references::References;
use dagmar_storage::{BLOB_RETENTION, BlobSource, BlobStore, checkpoint};
use dagmar_types::collections::SortedSet;
use dagmar_types::context::RunContext;
use dagmar_types::error::Error;
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::time::WallTime;

use super::{StandaloneBackend, not_found};
use crate::live_directory::{self, RunPresence};
use crate::{archiving, checkpoints, recorded_code};

/// File times lag behind the clock by up to one tick of the kernel.
const CLOCK_TICK: Duration = Duration::from_millis(20);

impl StandaloneBackend {
    /// Opens the catalog, and creates it if necessary.
    pub fn catalog(&self) -> Result<&BlobStore, Error> {
        if let Some(store) = self.catalog.get() {
            return Ok(store);
        }
        self.project.prepare()?;
        let store = BlobStore::open(&self.project.catalog())?;
        Ok(self.catalog.get_or_init(|| store))
    }

    /// Keeps deletions waiting, since no run refers to the blobs of an upload yet.
    pub(super) fn begin_submission(&self) -> Result<(), Error> {
        let lock = lock_catalog(self.catalog()?, File::lock_shared)?;
        *self.submission_lock.lock() = Some(lock);
        Ok(())
    }

    /// Takes the lock that [`Self::begin_submission`] has acquired. Dropping it lets deletions go
    /// on.
    pub(crate) fn take_submission_lock(&self) -> Option<File> {
        self.submission_lock.lock().take()
    }

    /// Removes files that may stem from deleted blobs: the unpacked inputs that are kept for reuse,
    /// and the cache entries whose traces are gone.
    fn remove_derived_files(&self) -> Result<(), Error> {
        let _ = std::fs::remove_dir_all(spare_inputs_dir(&self.project.catalog()));
        let Some(store) = self.existing_catalog()? else {
            return Ok(());
        };
        ResultCache::next_to(store.root()).prune(|trace| store.contains(trace))
    }

    fn existing_catalog(&self) -> Result<Option<&BlobStore>, Error> {
        if !self.project.catalog().is_dir() {
            return Ok(None);
        }
        self.catalog().map(Some)
    }
}

fn lock_catalog(store: &BlobStore, lock: fn(&File) -> io::Result<()>) -> Result<File, Error> {
    let to_error = |error| Error::storage("lock", store.root(), &error);
    let file = File::open(store.root()).map_err(to_error)?;
    lock(&file).map_err(to_error)?;
    Ok(file)
}

impl BlobSource for StandaloneBackend {
    fn open_blob(&self, blob: Digest) -> Result<File, Error> {
        self.catalog()?.read(blob)
    }

    fn read_part(&self, blob: Digest, range: Range<u64>) -> Result<Vec<u8>, Error> {
        self.catalog()?.read_part(blob, range)
    }
}

/// Deletes from a project's catalog, which records when each blob was last used.
struct CatalogSweep<'a>(&'a StandaloneBackend);

impl CatalogSweep<'_> {
    fn block_submissions(&self) -> Result<Option<File>, Error> {
        // Release our own shared lock, or the exclusive one would wait forever. It can only be left
        // over from a submission that failed.
        drop(self.0.take_submission_lock());
        self.0
            .existing_catalog()?
            .map(|store| lock_catalog(store, File::lock))
            .transpose()
    }
}

impl Sweep for CatalogSweep<'_> {
    fn unused(&self, blobs: &[Digest], since: WallTime) -> Result<Vec<Digest>, Error> {
        let Some(store) = self.0.existing_catalog()? else {
            return Ok(Vec::new());
        };
        let is_unused = |blob: &Digest| {
            store
                .last_used(*blob)
                .is_some_and(|at| at < clock::system(since))
        };
        Ok(blobs.iter().copied().filter(is_unused).collect())
    }

    fn delete_unused(&self, blobs: &[Digest], since: WallTime) -> Result<Vec<Digest>, Error> {
        let _lock = self.block_submissions()?;
        let unused = self.unused(blobs, since)?;
        if let Some(store) = self.0.existing_catalog()? {
            store.remove(&unused)?;
        }
        Ok(unused)
    }
}

impl Retention for StandaloneBackend {
    fn blob_sizes(&self, blobs: &[Digest]) -> Result<Vec<(Digest, u64)>, Error> {
        Ok(self
            .existing_catalog()?
            .map(|store| store.sizes(blobs))
            .unwrap_or_default())
    }

    fn prepare_deletion(&self) -> Result<(), Error> {
        // A run that has just ended is listed as live until its process has archived it.
        for (run, presence) in live_directory::list(&self.project)? {
            if matches!(presence, Ok(RunPresence::Owned(_))) {
                self.settled_presence(&run)?;
            }
        }
        archiving::clean_up(&self.project)
    }

    fn unreadable_live_runs(&self) -> Result<Vec<String>, Error> {
        let runs = self.unarchived()?.into_iter();
        Ok(runs
            .filter_map(|(_, presence)| Some(presence.err()?.message))
            .collect())
    }

    fn await_archive(&self, run: &RunId) -> Result<bool, Error> {
        match self.settled_presence(run)? {
            Some(RunPresence::Ended) => Ok(true),
            Some(_) if self.is_archived(run) => Ok(true),
            Some(_) => Err(not_ended_error(run)),
            None => Err(not_found(run)),
        }
    }

    fn unlogged_trees(&self) -> Result<Vec<UnloggedTree>, Error> {
        let markers = checkpoints::list(&self.project)?;
        Ok(markers.iter().map(UnloggedTree::from).collect())
    }

    fn follow_roots(
        &self,
        removed: &SortedSet<RunId>,
        references: &mut References<'_>,
    ) -> Result<(), Error> {
        checkpoint::follow(&checkpoints::list(&self.project)?, removed, references)?;

        // Code snapshots that were taken after a run was submitted, such as on a resume, are named
        // only in its live directory, and not in its log.
        for (run, _) in live_directory::list(&self.project)? {
            let mut context = RunContext::default();
            recorded_code::apply(&self.project.live_dir(&run), &mut context)?;
            blobs::follow_context(references, &context)?;
        }
        Ok(())
    }

    fn has_shared_store(&self) -> bool {
        false
    }

    fn blobs_older_than(&self, time: SystemTime) -> Result<Vec<Digest>, Error> {
        self.existing_catalog()?
            .map_or(Ok(Vec::new()), |store| store.older_than(time))
    }

    fn begin_sweep(&self) -> Result<Box<dyn Sweep + '_>, Error> {
        let sweep = CatalogSweep(self);
        // Wait for the submissions in progress by taking their lock once. Otherwise a run that has
        // stored its blobs might not be listed yet, and the blobs would look like garbage.
        drop(sweep.block_submissions()?);
        Ok(Box::new(sweep))
    }

    fn begin_removal(
        &self,
        _: &SortedSet<RunId>,
        footprint: &mut RunFootprint,
    ) -> Result<(), Error> {
        let Some(store) = self.existing_catalog()? else {
            footprint.blobs.clear();
            return Ok(());
        };
        footprint.blobs.retain(|blob| store.contains(*blob));

        // A directory has no background thread for garbage collection, so each removal also
        // considers all old blobs.
        footprint
            .blobs
            .extend(store.older_than(SystemTime::now() - BLOB_RETENTION)?);

        // Failed attempts have stored files that no run log references, so every blob that was last
        // used during the removed runs is a candidate too.
        if let Some((start, end)) = footprint.period {
            let earlier: HashSet<Digest> = store
                .older_than(clock::system(start) - CLOCK_TICK)?
                .into_iter()
                .collect();
            let until_end = store.older_than(clock::system(end) + CLOCK_TICK)?;
            footprint
                .blobs
                .extend(until_end.into_iter().filter(|blob| !earlier.contains(blob)));
        }
        Ok(())
    }

    fn finish_removal(
        &self,
        runs: &SortedSet<RunId>,
        _footprint: RunFootprint,
        _deleted: &[Digest],
    ) -> Result<(), Error> {
        checkpoints::forget(&self.project, runs)?;
        self.remove_derived_files()?;
        // The archives go last: after a crash they still say what else has to be deleted.
        self.project.history().remove(runs)
    }

    fn finish_collection(&self, _deleted: &[Digest]) -> Result<(), Error> {
        self.remove_derived_files()
    }
}
