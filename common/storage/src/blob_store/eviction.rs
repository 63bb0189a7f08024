//! Eviction from a blob cache: the least recently used blobs go first, and pinned blobs stay.
//!
//! A cache is a [`BlobStore`] whose blobs can be fetched again from another store. It has no index:
//! eviction scans the directory and sorts by modification time. Scans run only after enough bytes
//! have been added, so the size limit is approximate.

use std::collections::HashMap;
use std::fs;
use std::ops::Deref;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use dagmar_types::error::Error;
use dagmar_types::ids::Digest;

use super::BlobStore;

/// A cache is scanned each time that it has grown by its limit divided by this number.
const SCANS_PER_FILL: u64 = 16;
/// Blobs used more recently than this may exceed the limit of a cache, while its disk has room.
const MIN_CACHE_AGE: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub(super) struct CacheLimit {
    bytes_max: AtomicU64,
    /// Bytes added since the last scan.
    added_bytes: AtomicU64,
}

/// A blob that may be evicted. The order of the fields sorts the least recently used first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    used_at: SystemTime,
    size: u64,
    blob: Digest,
}

/// How many bytes to evict.
#[derive(Clone, Copy)]
enum Goal {
    /// Whatever exceeds this size.
    FitInto(u64),
    /// This many, or as many as possible.
    Free(u64),
    /// This many, or none if the blobs add up to less.
    FreeAllOrNothing(u64),
}

/// Blobs that a cache does not evict, because it may have the only copy, or a reader waits.
#[derive(Debug)]
pub struct PinnedBlobs<'a> {
    store: &'a BlobStore,
    blobs: Vec<Digest>,
}

impl Deref for PinnedBlobs<'_> {
    type Target = [Digest];

    fn deref(&self) -> &[Digest] {
        &self.blobs
    }
}

impl Drop for PinnedBlobs<'_> {
    fn drop(&mut self) {
        let mut pinned = self.store.pinned();
        for blob in &self.blobs {
            // The entry is put back only if somebody else still pins the blob.
            if let Some(count @ 2..) = pinned.remove(blob) {
                pinned.insert(*blob, count - 1);
            }
        }
    }
}

impl BlobStore {
    /// Opens a cache, which evicts the least recently used blobs beyond `bytes_max`.
    pub fn open_cache(root: &Path, bytes_max: u64) -> Result<BlobStore, Error> {
        let cache = Some(CacheLimit {
            bytes_max: bytes_max.into(),
            added_bytes: AtomicU64::new(0),
        });
        Ok(BlobStore {
            cache,
            ..BlobStore::open(root)?
        })
    }

    /// Marks a blob as recently used, which delays its eviction from a cache.
    pub(super) fn touch(&self, blob: Digest) {
        if self.is_cache() {
            self.renew(blob);
        }
    }

    /// Keeps this process from evicting blobs, also those that it has yet to commit.
    pub fn pin(&self, blobs: Vec<Digest>) -> PinnedBlobs<'_> {
        let mut pinned = self.pinned();
        for blob in blobs.iter() {
            *pinned.entry(*blob).or_default() += 1;
        }
        PinnedBlobs { store: self, blobs }
    }

    fn pinned(&self) -> MutexGuard<'_, HashMap<Digest, usize>> {
        self.pinned.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns false if the blob is pinned.
    fn evict_blob(&self, blob: Digest) -> Result<bool, Error> {
        // Hold the lock during the removal, so that nobody pins the blob after the check.
        let pinned = self.pinned();
        if pinned.contains_key(&blob) {
            return Ok(false);
        }
        self.remove(&[blob])?;
        Ok(true)
    }

    /// Counts the bytes of a commit, and enforces the limit of a cache when a scan is due.
    pub(super) fn record_growth(&self, bytes: u64) {
        let Some(cache) = &self.cache else { return };
        let bytes_max = cache.bytes_max.load(Ordering::Relaxed);
        if cache.added_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes
            > bytes_max / SCANS_PER_FILL
        {
            cache.added_bytes.store(0, Ordering::Relaxed);
            let goal = Goal::FitInto(bytes_max);
            // The blobs are committed already, so a failed eviction must not fail the commit.
            if let Err(error) = self.shrink(goal, MIN_CACHE_AGE, &HashMap::new()) {
                tracing::warn!("cannot evict files: {error}");
            }
        }
    }

    /// Changes the limit of a cache, and evicts what exceeds it.
    pub fn resize(&self, bytes_max: u64) -> Result<(), Error> {
        if let Some(cache) = &self.cache {
            cache.bytes_max.store(bytes_max, Ordering::Relaxed);
        }
        self.shrink(Goal::FitInto(bytes_max), Duration::ZERO, &HashMap::new())
    }

    /// Evicts up to `bytes` from a cache, least recently used first. This is for a full disk, so
    /// only pinned blobs stay. Readers of the others fetch them again.
    pub fn evict(&self, bytes: u64) -> Result<(), Error> {
        self.shrink(Goal::Free(bytes), Duration::ZERO, &HashMap::new())
    }

    /// Evicts `bytes`, but not the `needed` blobs, and nothing if the others add up to less.
    /// Recently used blobs go too: their readers fetch them again.
    pub fn make_room(&self, bytes: u64, needed: &HashMap<Digest, u64>) -> Result<(), Error> {
        self.shrink(Goal::FreeAllOrNothing(bytes), Duration::ZERO, needed)
    }

    /// Evicts blobs until the goal is reached. Those that are pinned, `needed`, or were used within
    /// `min_age` stay.
    fn shrink(
        &self,
        goal: Goal,
        min_age: Duration,
        needed: &HashMap<Digest, u64>,
    ) -> Result<(), Error> {
        if !self.is_cache() {
            return Ok(());
        }

        let mut blobs = Vec::new();
        let mut total: u64 = 0;
        for blob in self.list()? {
            if needed.contains_key(&blob) {
                continue;
            }
            // Another thread may have evicted it.
            if let Ok(metadata) = fs::metadata(self.path(blob))
                && let Ok(used_at) = metadata.modified()
            {
                total += metadata.len();
                blobs.push(Candidate {
                    used_at,
                    size: metadata.len(),
                    blob,
                });
            }
        }

        blobs.sort();

        let mut excess = match goal {
            Goal::FitInto(bytes_max) => total.saturating_sub(bytes_max),
            Goal::FreeAllOrNothing(bytes) if total < bytes => 0,
            Goal::Free(bytes) | Goal::FreeAllOrNothing(bytes) => bytes,
        };
        for candidate in blobs {
            // The oldest blobs come first: once one is too young to evict, so are the rest.
            if excess == 0 || candidate.used_at.elapsed().is_ok_and(|age| age < min_age) {
                break;
            }
            if self.evict_blob(candidate.blob)? {
                excess = excess.saturating_sub(candidate.size);
            }
        }
        Ok(())
    }

    /// Removes cached blobs, except recently used ones, which a step may be about to read. Returns
    /// whether all were removed.
    pub fn remove_unused(&self, blobs: &[Digest]) -> Result<bool, Error> {
        let mut are_all_removed = true;
        for blob in blobs {
            if self.is_recently_used(*blob) || !self.evict_blob(*blob)? {
                are_all_removed = false;
            }
        }
        Ok(are_all_removed)
    }

    fn is_recently_used(&self, blob: Digest) -> bool {
        self.last_used(blob)
            .is_some_and(|at| at.elapsed().map_or(true, |age| age < MIN_CACHE_AGE))
    }
}
