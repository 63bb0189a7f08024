//! Mutual exclusion between deleting blobs and starting runs, so that no run starts without its
//! files.
//!
//! A client asks which blobs are missing, uploads only those, and then submits. In between, `dagmar
//! rm` may delete a blob that the client has skipped. So recent deletions are remembered, and each
//! submission is checked against them while further deletions are blocked.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use dagmar_common::record::Submission;
use dagmar_common::time::WallTime;
use dagmar_daemon::clock;
use dagmar_runs::{blobs, data_parameters};
use dagmar_storage::references::BlobUses;
use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::ClusterBlobs;

/// Longer than a client takes between querying for missing blobs and submitting, and than a scan
/// for garbage.
const RECENT_REMOVAL_WINDOW: Duration = Duration::from_secs(3 * 3600);

#[derive(Default)]
pub struct DeletionLock {
    /// Counts started runs. The lock is fair: a run waits for at most one batch of deletions.
    started_runs: RwLock<AtomicU64>,
    removed: Mutex<Vec<(Instant, Vec<Digest>)>>,
    /// When submissions last relied on blobs of a shared store, which cannot renew them.
    renewed: Mutex<HashMap<Digest, WallTime>>,
}

/// Held while a run starts. No `rm` deletes a blob meanwhile.
pub type RunStartGuard<'a> = RwLockReadGuard<'a, AtomicU64>;

impl ClusterBlobs {
    /// Blocks deletions while a run starts or is scheduled. Fails if its data is not stored, or if its
    /// code snapshot has lost files since the upload. Call it outside the async runtime.
    pub fn lock_for_run_start(&self, submission: &Submission) -> Result<RunStartGuard<'_>, Error> {
        let guard = self.deletion_lock.started_runs.blocking_read();
        guard.fetch_add(1, Ordering::Relaxed);
        data_parameters::check(submission, self, &|blobs| self.renew_or_miss(blobs))?;
        // Without recent deletions, there is no need to walk the code snapshot.
        if self.recently_removed().is_empty() {
            return Ok(guard);
        }

        let mut uses = BlobUses::collect(self, |uses| blobs::follow_submission(uses, submission))?;
        let mut referenced: HashSet<Digest> = uses.whole().chain(uses.packs()).collect();
        let mut maybe_removed = HashSet::new();
        for (_, blobs) in self.recently_removed().iter() {
            maybe_removed.extend(blobs.iter().filter_map(|blob| referenced.take(blob)));
        }

        // The client may have uploaded the deleted blobs again, so ask the store about those.
        uses.retain(|blob| maybe_removed.contains(&blob));
        if uses
            .unsatisfied(&|blobs| self.find_missing(blobs))?
            .is_empty()
        {
            return Ok(guard);
        }
        Err(Error::new(
            Code::FilesMissing,
            "files of this project were deleted during the upload",
        )
        .with_detail("a removed run had the same files")
        .with_help("submit again to upload the files again"))
    }

    fn find_missing(&self, blobs: &[Digest]) -> Result<HashSet<Digest>, Error> {
        let stored = self.find_stored(blobs)?;
        Ok(blobs
            .iter()
            .copied()
            .filter(|blob| !stored.contains(blob))
            .collect())
    }

    fn find_stored(&self, blobs: &[Digest]) -> Result<HashSet<Digest>, Error> {
        let sizes = self.sizes(blobs)?;
        Ok(sizes.into_iter().map(|(blob, _)| blob).collect())
    }

    /// Returns the blobs that are not stored. The others count as just used.
    pub(super) fn renew_or_miss(&self, blobs: &[Digest]) -> Result<Vec<Digest>, Error> {
        let mut missing = blobs.to_vec();
        if !self.is_shared() {
            missing.retain(|blob| !self.store.renew(*blob));
            return Ok(missing);
        }

        let stored = self.find_stored(blobs)?;
        let now = clock::wall();
        let mut renewed = self.renewed();
        renewed.retain(|_, at| u128::from(now.since(*at).0) < RECENT_REMOVAL_WINDOW.as_micros());
        renewed.extend(stored.iter().map(|blob| (*blob, now)));
        missing.retain(|blob| !stored.contains(blob));
        Ok(missing)
    }

    pub(super) fn renewed(&self) -> MutexGuard<'_, HashMap<Digest, WallTime>> {
        self.deletion_lock
            .renewed
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Blocks runs from starting, and returns how many have started so far. Call it outside the
    /// async runtime.
    pub fn lock_for_deletion(&self) -> (RwLockWriteGuard<'_, AtomicU64>, u64) {
        let guard = self.deletion_lock.started_runs.blocking_write();
        let started_runs = guard.load(Ordering::Relaxed);
        (guard, started_runs)
    }

    /// Recently deleted blobs that a client may still believe to exist, with their deletion times.
    pub(crate) fn recently_removed(&self) -> MutexGuard<'_, Vec<(Instant, Vec<Digest>)>> {
        let mut removed = self
            .deletion_lock
            .removed
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        removed.retain(|(at, blobs)| !blobs.is_empty() && at.elapsed() < RECENT_REMOVAL_WINDOW);
        removed
    }
}
