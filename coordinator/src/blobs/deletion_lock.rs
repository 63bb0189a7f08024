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

/// How long deletions and renewals are remembered. This must exceed both the time from a client's
/// query for missing blobs to its submission, and the duration of a scan for garbage.
const RECENT_REMOVAL_WINDOW: Duration = Duration::from_secs(3 * 3600);

#[derive(Default)]
pub struct DeletionLock {
    /// Starting runs share this lock, and a deletion holds it exclusively. It is fair, so a run
    /// waits for at most one batch of deletions.
    ///
    /// The counter tells a deletion whether any run has started since it scanned for references. It
    /// is atomic because runs increment it under the shared lock.
    started_runs: RwLock<AtomicU64>,
    removed: Mutex<Vec<Removal>>,
    /// When a submission last relied on each blob of a shared store. The local store records the
    /// last use of a blob itself, but a shared store cannot.
    renewed: Mutex<HashMap<Digest, WallTime>>,
}

/// Blobs that were deleted together.
struct Removal {
    at: Instant,
    blobs: Vec<Digest>,
}

/// Held while a run starts. No `rm` deletes a blob meanwhile.
pub type RunStartGuard<'a> = RwLockReadGuard<'a, AtomicU64>;

impl ClusterBlobs {
    /// Blocks deletions while a run starts or is scheduled. Fails if its data is not stored, or if its
    /// code snapshot has lost files since the upload. Call it outside the async runtime.
    pub fn lock_for_run_start(&self, submission: &Submission) -> Result<RunStartGuard<'_>, Error> {
        let guard = self.deletion_lock.started_runs.blocking_read();
        guard.fetch_add(1, Ordering::Relaxed);
        data_parameters::check(submission, self, &|blobs| {
            self.renew_and_find_missing(blobs)
        })?;
        if self.has_recent_removals() {
            self.check_none_removed(submission)?;
        }
        Ok(guard)
    }

    /// Fails if the submission needs a blob that was deleted recently. Walks its code snapshot.
    fn check_none_removed(&self, submission: &Submission) -> Result<(), Error> {
        let mut uses = BlobUses::collect(self, |uses| blobs::follow_submission(uses, submission))?;
        let referenced: HashSet<Digest> = uses.whole().chain(uses.packs()).collect();
        let mut maybe_removed: HashSet<Digest> = HashSet::new();
        for removal in self.recently_removed().iter() {
            let blobs = removal.blobs.iter().copied();
            maybe_removed.extend(blobs.filter(|blob| referenced.contains(blob)));
        }

        // The client may have uploaded the deleted blobs again, so ask the store about those.
        uses.retain(|blob| maybe_removed.contains(&blob));
        if uses
            .unsatisfied(&|blobs| self.find_missing(blobs))?
            .is_empty()
        {
            return Ok(());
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

    /// Marks the stored blobs as just used, which keeps garbage collection from deleting them.
    /// Returns the blobs that are not stored.
    pub(super) fn renew_and_find_missing(&self, blobs: &[Digest]) -> Result<Vec<Digest>, Error> {
        if !self.is_shared() {
            return Ok(self.renew_and_find_missing_locally(blobs));
        }

        let stored = self.find_stored(blobs)?;
        let now = clock::wall();
        let mut renewed = self.renewed();
        renewed.retain(|_, at| u128::from(now.since(*at).0) < RECENT_REMOVAL_WINDOW.as_micros());
        renewed.extend(stored.iter().map(|blob| (*blob, now)));
        let mut missing = blobs.to_vec();
        missing.retain(|blob| !stored.contains(blob));
        Ok(missing)
    }

    /// Like `renew_and_find_missing`, but looks only in this coordinator's own directory.
    pub(crate) fn renew_and_find_missing_locally(&self, blobs: &[Digest]) -> Vec<Digest> {
        let mut missing = Vec::new();
        for &blob in blobs {
            let exists = self.local.renew(blob);
            if !exists {
                missing.push(blob);
            }
        }
        missing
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

    pub(super) fn record_removal(&self, blobs: &[Digest]) {
        self.recently_removed().push(Removal {
            at: Instant::now(),
            blobs: blobs.to_vec(),
        });
    }

    pub(crate) fn has_recent_removals(&self) -> bool {
        !self.recently_removed().is_empty()
    }

    /// The deletions that a client may not know about yet. Older ones are forgotten here.
    fn recently_removed(&self) -> MutexGuard<'_, Vec<Removal>> {
        let mut removed = self
            .deletion_lock
            .removed
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        removed.retain(|removal| {
            !removal.blobs.is_empty() && removal.at.elapsed() < RECENT_REMOVAL_WINDOW
        });
        removed
    }
}
